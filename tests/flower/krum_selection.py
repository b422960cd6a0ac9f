"""Find the client that Flower's Krum selects, and the one that byzflow's selects."""

import numpy as np
from flwr.serverapp.strategy import FedAvg, Krum

from byzflow_flower import Robust
from tests.flower.federation import CLIENTS, make_grid, make_target_model, run_strategy, to_numpy


def select_with_flower_krum(hostile, arrays) -> int:
    """The place of the client whose reply Flower's Krum takes for the model, from its first layer."""
    bias = to_numpy(run_strategy(Krum(num_malicious_nodes=1), make_grid(hostile=hostile), 1, arrays).arrays)[
        "layer.bias"
    ]
    return int(np.argmin([np.abs(bias - make_target_model(place)["layer.bias"] / 2).max() for place in range(CLIENTS)]))


def select_with_byzflow_krum(hostile, arrays) -> int:
    robust = Robust(FedAvg(), "krum", f=1)
    run_strategy(robust, make_grid(hostile=hostile), 1, arrays)
    return max(robust.audit[0].weights, key=robust.audit[0].weights.__getitem__) - 100
