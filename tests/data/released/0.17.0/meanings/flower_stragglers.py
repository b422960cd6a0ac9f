"""Flower with a hung or a slow client, on a simulated clock."""

import math
from unittest import mock

import numpy as np
from flwr.serverapp import Grid
from flwr.serverapp.strategy import FedAvg, strategy_utils

from byzflow_flower import Robust

from .flower_tools import make_arrays, make_grid
from .tools import program

TIMEOUT = 100


class SlowGrid(Grid):
    """Node 1 needs `seconds` for a message, and the others 10."""

    run = set_run = create_message = None

    def __init__(self, seconds):
        self.clients, self.seconds, self.now, self.due = make_grid(), seconds, 0.0, {}

    def sleep(self, seconds):
        self.now += seconds

    def get_node_ids(self):
        return self.clients.get_node_ids()

    def push_messages(self, messages):
        ids = self.clients.push_messages(messages)
        for key, message in zip(ids, messages, strict=True):
            self.due[key] = self.now + (self.seconds if message.metadata.dst_node_id == 1 else 10)
        return ids

    def pull_messages(self, message_ids):
        return self.clients.pull_messages([key for key in message_ids if self.due[key] <= self.now])

    def send_and_receive(self, messages, *, timeout=None):
        ids = self.push_messages(messages)
        self.now = min(max((self.due[key] for key in ids), default=self.now), self.now + timeout)
        return self.pull_messages(ids)


def run(seconds, **options):
    grid = SlowGrid(seconds)
    strategy = Robust(FedAvg(fraction_evaluate=0.0), "median", f=1, **options)
    clock = {"monotonic": lambda: grid.now, "sleep": grid.sleep}
    with mock.patch.multiple("time", **clock), mock.patch.multiple(strategy_utils, create=True, **clock):
        result = strategy.start(grid, make_arrays(w=np.zeros(2)), num_rounds=4, timeout=TIMEOUT)
    missing = [[entry.node_id for entry in audit.rejected] for audit in strategy.audit]
    return {"w": result.arrays["w"].numpy(), "missing": missing, "timeouts": grid.now // TIMEOUT}


@program
def a_hung_client_costs_two_timeouts():
    return run(math.inf)


@program
def grace_leaves_a_slow_client_behind():
    return {"slow": run(90, grace=5), "in time": run(14, grace=5)}


@program
def hung_timeouts_sets_the_wait():
    return {str(count): run(math.inf, hung_timeouts=count) for count in (1, 3, None)}
