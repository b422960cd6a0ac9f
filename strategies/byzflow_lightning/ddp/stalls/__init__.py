"""Names the rank for which the others wait, or which slows them. `watch` connects it to a Trainer."""
