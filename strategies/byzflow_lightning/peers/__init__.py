"""Peers of `GossipTraining`, each of which trains its module with a Trainer of its own."""
