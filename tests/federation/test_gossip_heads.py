"""A simulation and Flower's gossip refuse a head for each node, which "auto" would hardly learn."""

import re

import numpy as np
import pytest
import torch
from flwr.app import Array, ArrayRecord, Message, RecordDict
from flwr.clientapp import ClientApp
from torch import nn

from byzflow import Federation, LearnerNode
from byzflow.errors import ModelError
from byzflow.peers.lone_heads import HEAD_ROUNDS, LoneHeads
from byzflow_flower import GossipStrategy, LocalGrid, gossip_client

pytestmark = pytest.mark.medium
NODES = 5


class Site(nn.Module):
    def __init__(self, index):
        super().__init__()
        torch.manual_seed(0)
        self.index = index
        self.body = nn.Linear(4, 4)
        self.heads = nn.ModuleList(nn.Linear(4, 2) for _ in range(NODES))

    def forward(self, x):
        return self.heads[self.index](self.body(x))


def run_federation(rounds, **options):
    x = torch.randn(16, 4)
    nodes = [LearnerNode(Site(index), [(x, (x[:, 0] > 0).long())]) for index in range(NODES)]
    Federation(nodes, "complete", **options).train(rounds)


def run_flower(rounds, **options):
    app = ClientApp()

    @app.train()
    def train(message, context):
        trained = "body", f"heads.{context.node_config['partition-id']}"
        arrays = {name: Array(array.numpy() + (name in trained)) for name, array in message.content["arrays"].items()}
        return Message(RecordDict({"arrays": ArrayRecord(arrays)}), reply_to=message)

    gossip_client(app, **options)
    names = ["body", *(f"heads.{index}" for index in range(NODES))]
    model = ArrayRecord({name: Array(np.zeros(3)) for name in names})
    GossipStrategy("complete", NODES).start(LocalGrid(dict.fromkeys(range(1, NODES + 1), app)), model, rounds)


@pytest.mark.parametrize("run", [run_federation, run_flower])
def test_a_head_for_each_node_is_refused_with_arguments_that_work(run):
    with pytest.raises(ModelError, match=r'5 nodes.*\["heads.\*"\].*f=0') as raised:
        run(HEAD_ROUNDS)
    run(HEAD_ROUNDS, f=0)
    run(HEAD_ROUNDS, aggregator=re.search('aggregator="(.*?)"', str(raised.value))[1])


@pytest.mark.parametrize(
    "choose_head",
    [lambda node, round: (node + round // 2) % NODES, lambda node, round: min(node, 2)],
    ids=["sampled heads", "heads of a minority"],
)
def test_other_arrangements_run(choose_head):
    heads = LoneHeads()
    for round in range(HEAD_ROUNDS):
        for node in range(NODES):
            trained = dict(zip("abcde", np.eye(NODES)[choose_head(node, round)], strict=True))
            heads.add_update(node, trained, dict.fromkeys(trained, 0.0))
        heads.end_round(range(NODES), NODES, "")
