"""A federation whose clients send differences, and a strategy that adds them to the model."""

from collections.abc import Callable
from typing import Any

import numpy as np
from flwr.app import ArrayRecord
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAvg

from byzflow_flower import LocalGrid
from tests.flower.federation import make_reply, to_numpy, to_record

CLIENTS, F, ROUNDS = 7, 2, 12
RNG = np.random.default_rng(0)
INITIAL_WEIGHTS = RNG.normal(size=100).astype(np.float32)
TARGET_OFFSET = 0.3 * RNG.normal(size=100).astype(np.float32)
NOISE = 0.03 * RNG.normal(size=(CLIENTS, 100)).astype(np.float32)
Arrays = dict[str, np.ndarray]
Fit = Callable[[int, Arrays], Arrays]


def make_client_step(first: np.ndarray, factor: float = -4) -> Callable[[int, np.ndarray], np.ndarray]:
    """Return the step of a node towards `first + TARGET_OFFSET`. The first F nodes multiply theirs by `factor`."""
    return lambda node, w: (factor if node < F else 1) * 0.3 * (first + TARGET_OFFSET + NOISE[node] - w)


def make_grid_from_fit(fit: Fit) -> LocalGrid:
    app = ClientApp()

    @app.train()
    def handle_train(message: Any, context: Any) -> Any:
        return make_reply(message, fit(context.node_id, to_numpy(message.content["arrays"])), {"num-examples": 1})

    return LocalGrid(dict.fromkeys(range(CLIENTS), app))


def train_model(strategy: Any, fit: Fit, model: Arrays, rounds: int = ROUNDS) -> Arrays:
    return to_numpy(strategy.start(make_grid_from_fit(fit), to_record(model), num_rounds=rounds).arrays)


def measure_remaining_distance(w: np.ndarray, first: np.ndarray = INITIAL_WEIGHTS) -> float:
    return float(np.linalg.norm(w - first - TARGET_OFFSET) / np.linalg.norm(TARGET_OFFSET))


class DifferenceAddingFedAvg(FedAvg):
    """Adds a multiple of the average to the arrays whose names do not begin with "plain"."""

    def __init__(self, factor: float = 1) -> None:
        super().__init__(fraction_evaluate=0.0)
        self.factor = factor

    def configure_train(self, server_round: int, arrays: ArrayRecord, config: Any, grid: Any) -> Any:
        self.sent = to_numpy(arrays)
        return super().configure_train(server_round, arrays, config, grid)

    def aggregate_train(self, server_round: int, replies: Any) -> Any:
        average, metrics = super().aggregate_train(server_round, replies)
        arrays = to_numpy(average)
        added = {k: self.sent[k] + self.factor * v for k, v in arrays.items() if not k.startswith("plain")}
        return to_record(arrays | added), metrics
