"""Data files as training and test sets."""
