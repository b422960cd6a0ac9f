"""From the clients' replies to updates of the server's model."""
