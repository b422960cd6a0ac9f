"""The file readers of 0.1, and the converters for pickled learners."""
