"""Tests of reading users' input files."""
