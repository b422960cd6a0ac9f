"""A trained model in a file or in a checkpoint."""
