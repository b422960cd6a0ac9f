"""Text for terminals, logs and JSON."""
