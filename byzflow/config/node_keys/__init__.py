"""The keys that refer to single nodes: which of them hold data, and which site each one is."""
