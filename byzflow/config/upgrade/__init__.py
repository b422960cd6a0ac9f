"""Resumes the configured runs that earlier releases have begun."""
