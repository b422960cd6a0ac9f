"""A running federation in one process: its members, their supervision, reports and checkpoints."""
