"""Attacks on a real Lightning job, to test it with and without protection."""
