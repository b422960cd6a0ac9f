"""A batch, a step or a backward pass that fails on one rank."""
