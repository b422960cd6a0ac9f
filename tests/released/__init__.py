"""Backward compatibility: programs and stored files of earlier releases work with this version."""
