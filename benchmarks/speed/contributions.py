"""`python -m benchmarks.speed.contributions`: the time that `contributions=True` adds to a round of `RobustServer`."""

import argparse
from collections.abc import Sequence
from functools import partial

import torch

import byzflow
from benchmarks.speed.rule_cost import measure_least_seconds
from byzflow.benchmark.tables import format_table

SHAPES = (
    (10, 4, 1_000, 0),
    (10, 48, 6_000, 0),
    (100, 48, 6_000, 0),
    (10, 48, 6_000, 100),
    (10, 20, 50_000, 0),
    (50, 20, 50_000, 0),
    (10, 20, 250_000, 0),
    (10, 20, 500_000, 0),
)
"""The clients, the trained arrays, the numbers in each, and the frozen arrays of that size."""


def measure_round(clients: int, trained: int, size: int, frozen: int, repeats: int) -> list[float]:
    """Return the least processor time of a round without contributions, and with them."""
    start = {f"layer{index}.weight": torch.randn(size) for index in range(trained + frozen)}
    changed = list(start)[:trained]
    models = {
        client: start | {name: start[name] + 0.1 + 0.1 * torch.randn(size) for name in changed}
        for client in range(clients)
    }
    servers = [byzflow.RobustServer(contributions=is_on) for is_on in (False, True)]
    calls = [partial(server.aggregate, models, start=start) for server in servers]
    measure_least_seconds(calls, 2)  # the first rounds allocate the sums
    return measure_least_seconds(calls, repeats)


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.speed.contributions", description=__doc__)
    parser.add_argument(
        "--repeats", type=int, choices=range(1, 101), default=15, metavar="N", help="rounds of each kind"
    )
    options = parser.parse_args(arguments)
    torch.set_num_threads(1)
    rows = []
    for clients, trained, size, frozen in SHAPES:
        without, booked = measure_round(clients, trained, size, frozen, options.repeats)
        numbers = f"{trained * size:,}", f"{frozen * size:,}"
        times = f"{1000 * without:.1f}", f"{1000 * booked:.1f}"
        rows.append([str(clients), *numbers, *times, f"{booked / without - 1:.0%}"])
    print(format_table(["clients", "trained numbers", "frozen", "round, ms", "with contributions", "overhead"], rows))


if __name__ == "__main__":
    main()
