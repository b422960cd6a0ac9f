"""A server's declared heads and the evidence of its verdict, in its state and its pickle."""

import pickle
from pathlib import Path

import numpy as np
import torch

import byzflow

from .tools import program

OWNERS = ["lungs", "lungs", "lungs", "heart", "heart", "skin"]
UPDATES = torch.from_numpy(1 + np.random.RandomState(0).randn(9, len(OWNERS), 2, 40))


def make_server():
    return byzflow.RobustServer(f=1, heads=["outputs.*"])


def aggregate_round(server, updates, broken=None):
    """Each site changes the body, and only the head of its task. The broken one sends NaN."""
    sent = {
        site: {"body": body * (np.nan if site == broken else 1)}
        | {f"outputs.{task}": head * (task == OWNERS[site]) for task in sorted(set(OWNERS))}
        for site, (body, head) in enumerate(updates)
    }
    return {name: array.norm() for name, array in server.aggregate(sent, start=0).value.items()}


def list_findings(server):
    return sorted([finding.participant, finding.kind] for finding in byzflow.make_verdict(server).findings)


def store():
    server = make_server()
    for updates in UPDATES[:-1]:
        aggregate_round(server, updates, broken=0)
    torch.save(server.state_dict(), "server.pt")
    Path("server.pickle").write_bytes(pickle.dumps(server))


@program
def resumed_server_keeps_its_heads_and_its_evidence():
    server = make_server()
    server.load_state_dict(torch.load("server.pt", weights_only=True))
    servers = {"state": server, "pickle": pickle.loads(Path("server.pickle").read_bytes())}
    return {name: [aggregate_round(server, UPDATES[-1]), list_findings(server)] for name, server in servers.items()}
