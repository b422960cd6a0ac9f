"""Simulation of n workers and their attackers in one process."""
