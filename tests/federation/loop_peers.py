"""Several `GossipPeer` on loopback, each used by a thread of its own."""

from concurrent.futures import ThreadPoolExecutor

import torch
from torch import nn

from tests.ports import free_port

WAIT_S = 120


def make_addresses(count):
    return [f"127.0.0.1:{free_port()}" for _ in range(count)]


def make_models(count):
    """Return models with different parameters."""
    torch.manual_seed(0)
    return [nn.Sequential(nn.Linear(20, 20), nn.BatchNorm1d(20)) for _ in range(count)]


def run_sites(run_site, count):
    """Return `run_site(peers, index)` of each site."""
    with ThreadPoolExecutor(count) as pool:
        return list(pool.map(run_site, [make_addresses(count)] * count, range(count)))


@torch.no_grad()
def shift_model(model, step=1.0):
    for parameter in model.parameters():
        if parameter.requires_grad:
            parameter += step


def flatten_model(model):
    return torch.cat([array.cpu().double().flatten() for array in model.state_dict().values()])


def are_equal(models):
    return all(torch.equal(flatten_model(model), flatten_model(models[0])) for model in models)
