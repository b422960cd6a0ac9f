"""Six clients of a small Flower app in this process. One errs by far, and one sends a broken reply."""

import tomllib
from pathlib import Path
from typing import Any

import numpy as np
from flwr.app import Array, ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAdam

from byzflow_flower import LocalGrid, Robust

app = ClientApp()
CALLS: list[int] = []
"""The round of each training of a client."""


@app.train()
def train(message: Message, context: Context) -> Message:
    CALLS.append(int(message.content.config_records["config"]["server-round"]))
    model = message.content.array_records["arrays"]["weights"].numpy()
    place = int(context.node_config["partition-id"])
    wrong = {4: 50.0, 5: np.nan}.get(place, 0.01 * place)
    content = {
        "arrays": ArrayRecord({"weights": Array((model + (1 - model) / 2 + wrong).astype(model.dtype))}),
        "metrics": MetricRecord({"num-examples": 10, "loss": float(abs(1 - model).mean())}),
    }
    return Message(RecordDict(content), reply_to=message)


def robust(**changed: Any) -> Robust:
    """The strategy of run_config.toml, with its files in the current folder. It has FedAdam's moments to store."""
    settings = tomllib.loads(Path(__file__).with_name("run_config.toml").read_text())
    return Robust.from_run_config(FedAdam(fraction_evaluate=0.0, eta=0.1), settings | changed)


def run(strategy: Robust, rounds: int) -> dict[str, Any]:
    """The model after these rounds, and the loss of each round."""
    grid = LocalGrid(dict.fromkeys(range(100, 106), app))
    arrays = ArrayRecord({"weights": Array(np.linspace(-1, 0.5, 4, dtype=np.float32))})
    result = strategy.start(grid=grid, initial_arrays=arrays, num_rounds=rounds)
    return {
        "model": result.arrays["weights"].numpy().tolist(),
        "loss": {str(number): each["loss"] for number, each in result.train_metrics_clientapp.items()},
        "suspicion": {str(node): each for node, each in strategy.audit[-1].suspicion.items()},
    }
