"""Readers that turn a user's tables, arrays and image folders into raw samples."""
