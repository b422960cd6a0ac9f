"""One batch through a user's module: its device, its loss and its metrics."""
