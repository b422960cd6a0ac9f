"""The CPU time that protection adds at each interface, and how it grows."""
