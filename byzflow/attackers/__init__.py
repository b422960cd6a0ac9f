"""Attacks on a user's own training."""
