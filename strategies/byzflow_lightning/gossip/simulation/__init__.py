"""`GossipTraining`, which simulates all peers, each with a Trainer of its own."""
