"""Messages between nodes, within one process and over TCP."""
