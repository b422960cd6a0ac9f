"""Flower grids for simulations: clients in this process or on workers, and clients that attack together."""
