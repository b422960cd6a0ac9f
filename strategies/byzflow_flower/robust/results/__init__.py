"""From a round's result to the wrapped strategy, and the reported scores."""
