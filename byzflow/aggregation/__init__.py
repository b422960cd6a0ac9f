"""Aggregation over many rounds: who takes part, which f holds, the state between rounds, and proven bounds."""
