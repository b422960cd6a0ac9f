"""Transport: links that pass frames between processes, over shared memory, sockets or TLS."""
