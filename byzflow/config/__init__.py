"""Configuration files: their keys, and the federation that they describe, in one process or in many."""
