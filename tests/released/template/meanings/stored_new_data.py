"""A site with new data: its trials, its restored share, the settings in the verdict, and trust up to a norm."""

import numpy as np
import torch

import byzflow

from .tools import program

STORED_ROUNDS = 2


def aggregate_rounds(server, numbers, usual=1e-3, noise=1e-4):
    """Return the weights of the last round. Site 6 has new data, and the others have converged."""
    for number in numbers:
        updates = np.repeat([usual, 0.0], 20) + np.random.RandomState(number).normal(0, noise, (7, 40))
        updates[6] = np.repeat([0.0, 1e-2], 20)
        outcome = server.aggregate(dict(enumerate(updates)), start=0)
    return outcome.weights


def make_validated_server():
    return byzflow.RobustServer(server_loss=lambda step: 1 - 5 * step[20:].mean())


def store():
    server = make_validated_server()
    aggregate_rounds(server, range(STORED_ROUNDS))
    torch.save(server.state_dict(), "server.pt")
    aggregate_rounds(byzflow.RobustServer(audit_file="server.jsonl"), range(4), usual=0.0, noise=1e-3)


@program
def server_resumes_with_its_passed_trials():
    server = make_validated_server()
    server.load_state_dict(torch.load("server.pt", weights_only=True))
    return {"weights": aggregate_rounds(server, [STORED_ROUNDS])}


@program
def audit_has_the_norm_of_the_clipped_site():
    verdict = byzflow.make_verdict("server.jsonl")
    return {"suspects": verdict.suspects, "is advised": "trusted_nodes={6: 0.0447}" in str(verdict)}


@program
def a_site_is_trusted_up_to_its_norm():
    return {"weights": aggregate_rounds(byzflow.RobustServer(trusted_nodes={6: 0.02}), [0])}
