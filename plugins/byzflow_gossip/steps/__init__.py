"""The steps of a peer's rules, each with its state. They adapt those of `byzflow_aggregators.auto.steps`."""
