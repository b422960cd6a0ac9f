"""Aggregation over many rounds: the participants that count, their f, the state between rounds, and proven bounds."""
