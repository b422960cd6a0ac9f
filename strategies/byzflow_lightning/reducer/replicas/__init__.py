"""Comparison of the replicas of a model, and healing of one that differs from the majority."""
