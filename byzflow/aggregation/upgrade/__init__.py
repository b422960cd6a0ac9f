"""Reads the rules, receivers and servers that earlier releases have stored."""
