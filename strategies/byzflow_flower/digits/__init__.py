"""A complete Flower app for real handwritten digits: a model, a loader, a client and a server.
`byzflow demo` runs it on a `LocalGrid`, and `flwr run` on examples/flower_digits in Flower's simulation."""
