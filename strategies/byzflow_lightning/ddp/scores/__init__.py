"""Logged metrics on ranks: their plain values, and the trimmed estimates."""
