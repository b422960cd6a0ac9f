"""Plugins, their operators by name, and chains of operators as text."""
