"""The contributions in a server's state and pickle, and in the folder of a Flower run."""

import pickle
from pathlib import Path

import numpy as np
import torch
from flwr.serverapp.strategy import FedAvg
from safetensors.numpy import load_file

import byzflow
from byzflow.contributions import load_contributions, remove_from_checkpoint
from byzflow_flower import Robust

from . import flower_tools
from .tools import program

UPDATES = torch.from_numpy(1 + np.random.RandomState(0).randn(2, 5, 6))


def make_strategy(**options):
    return Robust(FedAvg(fraction_evaluate=0.0), f=1, node_names={2: "Leeds"}, **options)


def store():
    server = byzflow.RobustServer(contributions=True)
    model = torch.zeros(6, dtype=torch.float64)
    for updates in UPDATES:
        model = server.aggregate(dict(zip([0, 1, 2, "York", "Leeds"], model + updates, strict=True)), start=model).value
    torch.save({"server": server.state_dict(), "model": model}, "server.pt")
    Path("server.pickle").write_bytes(pickle.dumps(server))
    flower_tools.start(make_strategy(checkpoint="run", contributions=True), rounds=3)
    for file in Path().rglob("*.previous"):  # so that damage is an error, and not repaired by the checkpoint before
        file.unlink()


@program
def stored_server_removes_a_sender():
    saved = torch.load("server.pt", weights_only=True)
    server = byzflow.RobustServer(contributions=True)
    server.load_state_dict(saved["server"])
    servers = {"state": server, "pickle": pickle.loads(Path("server.pickle").read_bytes())}
    return {name: server.contributions.remove(saved["model"], [1, "Leeds"]) for name, server in servers.items()}


@program
def stored_run_traces_and_removes_a_site():
    contributions = load_contributions("run")
    model = load_file("run/global_model.safetensors")
    result = contributions.trace(lambda arrays, x: -x @ arrays["w"], model, np.ones((5, 2)), np.zeros((100, 2)))
    arguments = remove_from_checkpoint("run", ["Leeds"], "cleaned")
    resumed = flower_tools.start(make_strategy(**arguments), rounds=4)
    return {
        "pushes": result.pushes,
        "cleaned": contributions.remove(model, ["Leeds"])["w"],
        "resumed": resumed.arrays["w"].numpy(),
    }
