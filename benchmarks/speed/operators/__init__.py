"""The aggregators beside ByzFL, ByzPy and Flower.

`contestants` prepares the `workloads` with `byzflow_calls`, `peers`, `flower_step` and the processor's `peak` rate.
`timing` and `memory` measure them in a `limited_process`. `report` prints the `figures` and `goals`, and `plot` draws.
"""
