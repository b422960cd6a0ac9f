"""The state of a server with over 2,000 senders, of which it keeps less for the oldest ones."""

import numpy as np
import torch

import byzflow

from .tools import program

SENDERS = 2010
ROUND_SIZE = 201
REGULAR_SENDERS = range(7)


def make_updates(senders):
    """Sender 0 reverses its update. The others repeat seven updates, so that the file compresses well."""
    updates = torch.from_numpy(1 + 0.3 * np.random.RandomState(0).randn(7, 8)).float()
    return {sender: updates[sender % 7] if sender else -updates[0] for sender in senders}


def store():
    server = byzflow.RobustServer("auto", f=1)
    for _ in range(6):
        server.aggregate(make_updates(REGULAR_SENDERS), start=0)
    for first in range(0, SENDERS, ROUND_SIZE):
        server.aggregate(make_updates(range(first, first + ROUND_SIZE)), start=0)
    torch.save(server.state_dict(), "server.pt")


@program
def server_resumes_with_the_exclusion_of_an_absent_sender():
    server = byzflow.RobustServer("auto", f=1)
    server.load_state_dict(torch.load("server.pt", weights_only=True))
    updates = make_updates([*REGULAR_SENDERS, SENDERS - 3])
    updates[0] = -updates[0]  # now healthy, so only the stored evidence can exclude it
    outcome = server.aggregate(updates, start=0)
    return {"value": outcome.value, "weights": outcome.weights, "excluded": list(outcome.excluded)}
