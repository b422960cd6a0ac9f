"""Checkpoints and pickles of a run."""
