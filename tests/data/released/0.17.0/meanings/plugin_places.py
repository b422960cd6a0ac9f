"""A named aggregator without f, state behind a shuffle, and the result of a Red node."""

import torch

import byzflow
from byzflow_compat.red import FederatedBase, FederatedNode, VirtualNode

from .tools import program


def run_rounds(spec, senders):
    server = byzflow.RobustServer(spec)
    updates = torch.arange(3.0 * senders * 2).view(3, senders, 2).sin()
    return [server.aggregate(dict(enumerate(rows)), start=0).value for rows in updates]


@program
def named_aggregators_tolerate_a_fifth():
    return {f"{spec}, {n}": run_rounds(spec, n) for spec in ("krum", "nnm | trimmed_mean") for n in (8, 11)}


@program
def state_follows_its_sender_through_a_shuffle():
    return run_rounds("bucketing(s=1) | momentum | median", 5)


@program
def any_result_of_a_red_node_arrives():
    class Node(FederatedNode):
        def train(self):
            if self.id:
                self.log_metrics({"loss": 2.0})
            return 0.75

    with FederatedBase([VirtualNode(Node, id) for id in range(2)], "full") as federation:
        return federation.train(blocking=True)
