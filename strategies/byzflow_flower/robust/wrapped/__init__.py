"""The user's strategy: which steps it overrides, how it is called, and its privacy wrappers."""
