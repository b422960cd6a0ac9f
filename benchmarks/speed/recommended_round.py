"""`python -m benchmarks.speed.recommended_round`: a Flower server's CPU time with "auto", beside `FedAvg`.

It times `aggregate_train`, from the encoded replies of ten healthy clients to the new model, without the time inside
the validation loss. The strategies take turns. The test of the loss ends within the warm-up rounds.
"""

from __future__ import annotations

import argparse
import json
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

import numpy as np
from flwr.app import ArrayRecord, ConfigRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAvg, Strategy
from numpy.typing import NDArray

from byzflow.benchmark.tables import format_table
from byzflow_flower import LocalGrid, Robust
from byzflow_flower.cli.runs import silence_flower_log, use_one_thread

CLIENTS = 10
ARRAYS = 8, 100
"""FedAvg spends much of its time on each array, so the ratios depend on their number."""
WARMUP_ROUNDS = 5
MEASURED_ROUNDS = 5


@dataclass
class TimedLoss:
    """The squared distance of a model's first array from ones, with the time and the number of its calls."""

    seconds: float = 0.0
    calls: int = 0

    def __call__(self, model: ArrayRecord) -> float:
        start = time.process_time()
        loss = float(np.square(model["0"].numpy() - 1).mean())
        self.seconds += time.process_time() - start
        self.calls += 1
        return loss


def time_rounds(strategy: Strategy, updates: NDArray[np.float32]) -> Iterator[float]:
    """Yield the CPU seconds of each round's aggregation. `updates` has the shape (clients, arrays, values)."""
    grid = LocalGrid(dict.fromkeys(range(CLIENTS), ClientApp()))
    model = ArrayRecord(list(np.zeros_like(updates[0])))
    for number in range(1, WARMUP_ROUNDS + MEASURED_ROUNDS + 1):
        sent = np.stack(model.to_numpy_ndarrays())
        replies = []
        for request in strategy.configure_train(number, model, ConfigRecord(), grid):
            arrays = ArrayRecord(list(sent + updates[(request.metadata.dst_node_id + number) % CLIENTS]))
            content = RecordDict({"arrays": arrays, "metrics": MetricRecord({"num-examples": 1})})
            replies.append(Message(content, reply_to=request))
        start = time.process_time()
        result, _ = strategy.aggregate_train(number, replies)
        yield time.process_time() - start
        assert result is not None
        model = result


def measure_round(parameters: int, arrays: int) -> dict[str, float]:
    """Return the mean milliseconds of a round with each strategy, and its mean number of losses."""
    updates = 0.02 * np.random.default_rng(0).random((CLIENTS, arrays, parameters // arrays), np.float32)
    loss = TimedLoss()
    strategies = FedAvg(), Robust(FedAvg(), "auto", f=2), Robust(FedAvg(), server_loss=loss)
    rounds = zip(*(time_rounds(strategy, updates) for strategy in strategies), strict=True)
    for _ in range(WARMUP_ROUNDS):
        next(rounds)
    loss.seconds = 0.0
    loss.calls = 0
    fedavg, auto, validated = np.mean(list(rounds), axis=0)
    return {
        "parameters": parameters,
        "arrays": arrays,
        "FedAvg": 1000 * fedavg,
        "auto": 1000 * auto,
        "auto with validation": 1000 * (validated - loss.seconds / MEASURED_ROUNDS),
        "loss calls": loss.calls / MEASURED_ROUNDS,
    }


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.speed.recommended_round", description=__doc__)
    parser.add_argument("--parameters", type=int, nargs="+", default=[100_000, 3_000_000, 25_000_000], metavar="N")
    parser.add_argument("--json", action="store_true", help="print the figures as JSON")
    options = parser.parse_args(arguments)
    if min(options.parameters) < max(ARRAYS):
        parser.error(f"--parameters must be at least {max(ARRAYS)}, got {min(options.parameters)}")
    with silence_flower_log(), use_one_thread():
        rows = [measure_round(parameters, arrays) for parameters in options.parameters for arrays in ARRAYS]
    cells = [[f"{value:,.0f}" for value in row.values()] for row in rows]
    print(json.dumps(rows) if options.json else format_table(list(rows[0]), cells))


if __name__ == "__main__":
    main()
