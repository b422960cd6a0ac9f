"""The defaults of a server: per-site heads, f as a floor, a fifth for a named rule, and Flower's metrics."""

import pickle
from pathlib import Path

import numpy as np
import torch
from flwr.serverapp.strategy import FedAvg

import byzflow
from byzflow_flower import Robust

from .flower_tools import make_app, make_grid, start
from .tools import program

SITES = 5
UPDATES = torch.from_numpy(1 + np.random.RandomState(0).randn(4, SITES, 2, 40))


def aggregate_heads(server, updates):
    """Each site changes the body, and only its own head."""
    sent = {
        site: {"body": body} | {f"heads.{k}": head * (k == site) for k in range(SITES)}
        for site, (body, head) in enumerate(updates)
    }
    value = server.aggregate(sent, start=0).value
    return {name: array.norm() for name, array in value.items()}


def store():
    server = byzflow.RobustServer(f=1)
    for updates in UPDATES[:-1]:
        aggregate_heads(server, updates)
    torch.save(server.state_dict(), "server.pt")
    Path("server.pickle").write_bytes(pickle.dumps(server))


@program
def resumed_server_learns_the_heads():
    server = byzflow.RobustServer(f=1)
    server.load_state_dict(torch.load("server.pt", weights_only=True))
    unpickled = pickle.loads(Path("server.pickle").read_bytes())
    return {"state": aggregate_heads(server, UPDATES[-1]), "pickle": aggregate_heads(unpickled, UPDATES[-1])}


@program
def given_f_is_a_floor():
    updates = UPDATES[:2, :, 0].flatten(0, 1)
    outcome = byzflow.RobustServer(f=1).aggregate(dict(enumerate([*(-10 * updates[:3]), *updates[3:]])), start=0)
    return {"weights": outcome.weights, "mean": outcome.value.mean()}


@program
def named_rule_tolerates_a_fifth():
    updates = {site: torch.tensor([float(site**2)]) for site in range(10)}
    return {"value": byzflow.RobustServer("trimmed_mean").aggregate(updates).value}


@program
def the_twin_of_a_metric_is_a_clipped_weighted_mean():
    grid = make_grid(make_app(accuracies=[0.6, 0.7, 0.8, 0.9, -50.0]))
    return dict(start(Robust(FedAvg()), grid).evaluate_metrics_clientapp[1])
