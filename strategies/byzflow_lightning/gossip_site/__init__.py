"""The parts of `RobustGossip`."""
