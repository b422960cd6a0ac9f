"""A complete Flower app for real handwritten digits: a model, a loader, a client and a server.
`byzflow demo` runs it in one process, and `flwr run` on examples/flower_digits in Flower's simulation."""
