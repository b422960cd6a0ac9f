"""The steps of the server's rules, one section of the manual's page "Method" in each module, with its state."""
