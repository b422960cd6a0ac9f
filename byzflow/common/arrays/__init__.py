"""Tensors and arrays, and those of a user's module."""
