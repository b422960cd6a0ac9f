"""Flower grids for simulations: clients in this process, and clients that attack together."""
