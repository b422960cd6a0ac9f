"""Which aggregator and which f apply, and what an aggregator can do."""
