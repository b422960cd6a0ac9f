"""A few validated rounds of a `RobustServer`, whose results no pool may change."""

import os
import signal
from copy import deepcopy
from functools import cache

import torch
from torch import nn
from torch.nn.functional import cross_entropy

import byzflow

X = torch.randn(120, 6, generator=torch.Generator().manual_seed(0))
Y = (X[:, 0] > 0).long()
SITES = 5
REMOTE_LOSS = f"{__name__}:compute_remote_loss"


def make_net():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(6, 8), nn.BatchNorm1d(8), nn.Linear(8, 2))


def make_loss(**options):
    return byzflow.ValidationLoss(make_net(), (X, Y), cross_entropy, **options)


def compute_remote_loss(model):
    return make_loss()(model)


def train_site(start, site):
    """Return the model after one step. Site 0 has flipped labels."""
    net = make_net()
    net.load_state_dict(start)
    cross_entropy(net(X[site::SITES]), Y[site::SITES] if site else 1 - Y[site::SITES]).backward()
    torch.optim.SGD(net.parameters(), 0.3).step()
    return deepcopy(net.state_dict())


def kill_workers(pool):
    for worker in pool.workers.values():
        os.kill(worker.backend.pid, signal.SIGKILL)


def run_rounds(after_round=lambda number: None, **options):
    """Return the last model, the weights of all rounds, and the server's state, as plain data."""
    server = byzflow.RobustServer(**{"server_loss": make_loss()} | options)
    model = make_net().state_dict()
    weights = []
    for number in range(1, 5):
        outcome = server.aggregate({site: train_site(model, site) for site in range(SITES)}, start=model)
        model = outcome.value
        weights.append(outcome.weights)
        after_round(number)
    state = server.state_dict()
    tensors = {name: tensor.numpy().tobytes() for name, tensor in (model | state["tensors"]).items()}
    return tensors, weights, state["tree"]


run_without_pool = cache(run_rounds)
