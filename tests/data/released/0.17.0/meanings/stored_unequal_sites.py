"""Servers that began with "auto" on unequal sites with BatchNorm. They resume with all sites, or with a few."""

import json
from pathlib import Path

import numpy as np
import torch
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAvg

import byzflow
from byzflow_flower import LocalGrid, Robust

from .flower_tools import make_arrays, reply
from .tools import program

BATCHES = [1, 2, 3, 2, 1, 4, 20]  # of each site in a round
TARGETS = np.array([(2.0, 2.1), (2.2, 1.8), (1.7, 2.0), (2.1, 2.3), (2.3, 2.05), (1.8, 1.7), (1.9, 1.95)])
FIRST_MODEL = {
    "w": np.zeros(2),
    "norm.running_mean": np.zeros(2),
    "norm.running_var": np.ones(2),
    "norm.num_batches_tracked": np.array(0),
}
NODES = (1, 2, 3, 4, 5, 6, 7)
STORED_ROUNDS = 3


def train_site(site, model):
    rates = {"w": 0.01, "norm.running_mean": 0.1, "norm.running_var": 0.1}
    trained = {}
    for name, rate in rates.items():
        trained[name] = TARGETS[site] + (1 - rate) ** BATCHES[site] * (model[name] - TARGETS[site])
    return trained | {"norm.num_batches_tracked": np.asarray(model["norm.num_batches_tracked"] + BATCHES[site])}


def compute_loss(model):
    return 1 + sum(float(np.square(model[name].numpy() - 2).sum()) for name in ("w", "norm.running_mean"))


def train_in_flower(folder, nodes=NODES, rounds=STORED_ROUNDS + 2, examples=None, **options):
    """Each node is the site at its position. `examples` replaces the numbers that the sites report."""
    app = ClientApp()

    @app.train()
    def train_client(message, context):
        site = context.node_config["partition-id"]
        model = {name: array.numpy() for name, array in message.content["arrays"].items()}
        return reply(message, {"num-examples": examples or 10 * BATCHES[site]}, **train_site(site, model))

    files = {"checkpoint": folder, "audit_file": f"{folder}.jsonl"}
    strategy = Robust(FedAvg(fraction_evaluate=0.0), "auto", server_loss=compute_loss, **files, **options)
    result = strategy.start(LocalGrid(dict.fromkeys(nodes, app)), make_arrays(**FIRST_MODEL), rounds)
    model = {name: array.numpy() for name, array in result.arrays.items()}
    return {"model": model, "rule": str(strategy.operator), "weights": strategy.audit[-1].weights}


def convert_to_tensors(model):
    return {name: torch.tensor(array) for name, array in model.items()}


def train_in_own_loop(stored=None):
    server = byzflow.RobustServer("auto", server_loss=compute_loss)
    model = convert_to_tensors(FIRST_MODEL)
    if stored is not None:
        server.load_state_dict(stored["server"])
        model = stored["model"]
    for _ in range(STORED_ROUNDS):
        arrays = {name: tensor.numpy() for name, tensor in model.items()}
        models = {site: convert_to_tensors(train_site(site, arrays)) for site in range(len(BATCHES))}
        model = server.aggregate(models, start=model).value
    return {"model": model, "server": server.state_dict()}


def store():
    torch.save(train_in_own_loop(), "server.pt")
    train_in_flower("whole", rounds=STORED_ROUNDS)
    train_in_flower("departed", rounds=STORED_ROUNDS - 1)
    train_in_flower("departed", NODES[:3], STORED_ROUNDS)
    train_in_flower("reported", rounds=STORED_ROUNDS, sizes="reported")
    for file in Path().rglob("*.previous"):
        file.unlink()


@program
def flower_resumes_with_its_stretch_and_statistics():
    return train_in_flower("whole")


@program
def own_loop_resumes_with_its_stretch_and_statistics():
    return train_in_own_loop(torch.load("server.pt", weights_only=True))["model"]


@program
def given_f_and_median_turn_both_off():
    return train_in_flower("whole", f=1, buffers="median")


@program
def minority_steps_within_the_stored_limits():
    return train_in_flower("departed", NODES[:3])


@program
def restarted_sites_count_once():
    return train_in_flower("departed", (1, 2, 3, 14, 15, 16, 17))


@program
def exclusion_retires_departed_sites():
    return train_in_flower("departed", NODES[:3], exclude_nodes=NODES[3:])


@program
def first_reported_sizes_stay():
    return train_in_flower("reported", examples=1, sizes="reported")


@program
def audit_has_the_round_without_a_majority():
    basis = json.loads(Path("departed.jsonl").read_text().splitlines()[-1])["basis"]
    is_reported = "few replies" in byzflow.make_verdict("departed.jsonl").training
    return {"updates": basis["updates"], "votes": basis["votes"], "is reported": is_reported}
