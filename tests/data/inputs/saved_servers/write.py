"""Write the file of the installed release into the current folder."""

import pickle
from pathlib import Path

import numpy as np
from flwr.serverapp.strategy import FedAvg

import byzflow
from byzflow_flower import Robust


def train_with_filter():
    """Only the first site uses the last input, as with a backdoor's trigger."""
    server = byzflow.RobustServer("direction_filter | median", f=2)
    for number in range(6):
        updates = 1 + 0.3 * np.random.RandomState(number).randn(5, 2, 3)
        updates[1:, :, -1] = 0
        server.aggregate({f"site {node}": {"w": update} for node, update in enumerate(updates)})
    return server


def train_with_idle_site():
    server = byzflow.RobustServer("median", f=1)
    for number in range(4):
        updates = 1 + 0.3 * np.random.RandomState(number).randn(7, 6)
        updates[0] = 0
        server.aggregate(dict(enumerate(updates)))
    return server


if __name__ == "__main__":
    objects = {"filter": train_with_filter(), "idle site": train_with_idle_site(), "robust": Robust(FedAvg())}
    Path(f"{byzflow.__version__}.pickle").write_bytes(pickle.dumps(objects))
