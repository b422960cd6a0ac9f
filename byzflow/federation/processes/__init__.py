"""One node of a federation whose other nodes are processes, on this machine or on others."""
