"""`RobustServer` with trust and validation data, its state and its audit."""

import torch

import byzflow

from .flower_tools import UPDATES
from .tools import program

ROUND = {f"site {number}": torch.tensor(update) for number, update in enumerate(UPDATES, 1)}


def make_server(**options):
    return byzflow.RobustServer(f=1, server_loss=lambda step: (step - 2).square().sum(), **options)


def store():
    server = make_server(audit_file="audit.jsonl")
    for _ in range(6):
        server.aggregate(ROUND, start=0)
    torch.save(server.state_dict(), "server.pt")


@program
def server_resumes_with_its_exclusion():
    server = make_server()
    server.load_state_dict(torch.load("server.pt", weights_only=True))
    outcome = server.aggregate(ROUND, start=0)
    return {"value": outcome.value, "weights": outcome.weights, "excluded": list(outcome.excluded)}


@program
def audit_has_the_suspect():
    return {"suspects": byzflow.make_verdict("audit.jsonl").suspects}


@program
def trusted_sender_counts_whole():
    return {"value": byzflow.RobustServer(f=1, trusted_nodes=["site 5"]).aggregate(ROUND, start=0).value}


@program
def whole_models_give_the_next_model():
    start = torch.ones_like(ROUND["site 1"])
    return {"value": byzflow.RobustServer(f=1).aggregate(ROUND, start=start).value}
