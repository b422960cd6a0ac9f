"""The validation loss: its samples, its batches, and the tests of a user's function."""
