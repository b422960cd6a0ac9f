"""The record of a round, and its lines in a file: one writer and one reader. Nothing here imports torch."""
