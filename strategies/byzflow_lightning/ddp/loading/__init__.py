"""The user's data loaders: their batches, workers and positions."""
