"""Clients of Flower whose replies are known in advance."""

import numpy as np
from flwr.app import Array, ArrayRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp

from byzflow_flower import LocalGrid

UPDATES = [(1.0, 0.5), (1.4, 0.1), (0.7, 0.9), (1.1, 0.2), (-30.0, 20.0)]
"""The update of each client in each round. The last client is malicious."""
EXAMPLES = [10, 20, 30, 40, 25]
ACCURACIES = [0.6, 0.7, 0.8, 0.9, 0.65]


def make_arrays(**values):
    return ArrayRecord({name: Array(np.asarray(value)) for name, value in values.items()})


def reply(message, metrics, **arrays):
    records = {"arrays": make_arrays(**arrays)} if arrays else {}
    return Message(RecordDict(records | {"metrics": MetricRecord(metrics)}), reply_to=message)


def make_app(updates=UPDATES, examples=EXAMPLES, accuracies=ACCURACIES):
    """Return an app whose client k adds `updates[k]` to the model. With None, the client fails."""
    app = ClientApp()

    @app.train()
    def train(message, context):
        k = context.node_config["partition-id"]
        if updates[k] is None:
            raise RuntimeError("this client fails")
        model = message.content["arrays"]["w"].numpy() + updates[k]
        return reply(message, {"num-examples": examples[k], "loss": 1 - accuracies[k]}, w=model)

    @app.evaluate()
    def evaluate(message, context):
        k = context.node_config["partition-id"]
        return reply(message, {"num-examples": examples[k], "accuracy": accuracies[k]})

    return app


def make_grid(app=None, clients=5):
    """Return a grid with the nodes 1, 2, ..., whose partitions are 0, 1, ..."""
    return LocalGrid(dict.fromkeys(range(1, clients + 1), app or make_app()))


def start(strategy, grid=None, rounds=1):
    return strategy.start(grid=grid or make_grid(), initial_arrays=make_arrays(w=np.zeros(2)), num_rounds=rounds)


def train(strategy, grid=None, rounds=1):
    """Return the model after these rounds, from (0, 0)."""
    return start(strategy, grid, rounds).arrays["w"].numpy()
