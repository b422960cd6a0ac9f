"""Waiting for nodes and replies: stragglers, hung nodes and `grace`."""
