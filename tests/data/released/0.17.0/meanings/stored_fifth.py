"""`adaptive_mean` raises its f and stretches its step, also after a resume."""

import numpy as np
import torch

import byzflow

from .tools import program

UPDATES = torch.from_numpy(1 + np.random.RandomState(0).randn(5, 10, 100))


def aggregate_rounds(server, rounds):
    for updates in UPDATES[:rounds]:
        outcome = server.aggregate(dict(enumerate([*(-10 * updates[:3]), *updates[3:]])), start=0)
    return {"weights": outcome.weights, "suspects": sorted(outcome.suspects)}


def store():
    server = byzflow.RobustServer(audit_file="server.jsonl")
    aggregate_rounds(server, 5)
    torch.save(server.state_dict(), "server.pt")
    sampled = byzflow.RobustServer("auto", f=1, audit_file="sampled.jsonl")
    for group in range(60):  # with over 50 absent suspects, the lines are shortened
        for updates in UPDATES[:3]:
            sampled.aggregate({0: updates[0], 1: updates[1], 10 + group: -50 * updates[2]}, start=0)


@program
def server_resumes_with_its_rule():
    server = byzflow.RobustServer()
    server.load_state_dict(torch.load("server.pt", weights_only=True))
    return aggregate_rounds(server, 1)


@program
def audits_have_all_suspects():
    return {file: len(byzflow.make_verdict(file).suspects) for file in ("server.jsonl", "sampled.jsonl")}


@program
def unequal_examples_stretch_the_step():
    rule = byzflow.parse("adaptive_mean", f=2)
    examples = torch.tensor([1.0] * 9 + [8.0])
    state = {}
    for updates in UPDATES:
        result = rule.explain(examples[:, None] * updates, reported_examples=examples, **state)
        state = result.state
    return {"weights": result.weights}
