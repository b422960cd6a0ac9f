"""The same replies give the same record in Flower, in `RobustServer` and in a `Federation`."""

import asyncio

import numpy as np
import pytest
import torch
from flwr.app import Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAvg

import byzflow
from byzflow.aggregation.round.receiver import Receiver
from byzflow.federation import HonestNode
from byzflow_flower import LocalGrid, Robust
from tests.flower.federation import to_record

pytestmark = pytest.mark.medium
NODES = range(10, 19)
ROUNDS = 9
TARGET = np.linspace(-1, 1, 300)


def make_update(node, number):
    """Node 10 reverses its update. Round 3 lacks most nodes, round 4 has NaN, and in round 6, all fail."""
    if number == 3 and node > 13:
        raise ConnectionError("the site is down")
    update = 0.1 * (TARGET + np.random.default_rng([node, number]).normal(0, 0.3, len(TARGET)))
    if number == 6 or (number == 4 and node == 11):
        return np.nan * update
    return -4 * update if node == 10 else update


def run_flower(options):
    app = ClientApp()

    @app.train()
    def train(message, context):
        update = make_update(context.node_id, message.content["config"]["server-round"])
        arrays = to_record({"w": message.content["arrays"]["w"].numpy() + update})
        return Message(RecordDict({"arrays": arrays, "metrics": MetricRecord({"num-examples": 1})}), reply_to=message)

    strategy = Robust(FedAvg(fraction_evaluate=0.0), **options)
    strategy.start(LocalGrid(dict.fromkeys(NODES, app)), to_record({"w": 0 * TARGET}), ROUNDS)


def run_server(options):
    server = byzflow.RobustServer(**options)
    model = 0 * TARGET
    for number in range(1, ROUNDS + 1):
        replies = dict.fromkeys(NODES)
        for node in NODES[:4] if number == 3 else NODES:
            replies[node] = model + make_update(node, number)
        model = server.aggregate(replies, start=model).value


class Node(HonestNode):
    next_batch = honest_gradient = apply_server_gradient = None

    def __init__(self, id):
        self.id = id
        self.number = 0
        self.model = torch.zeros(len(TARGET), dtype=torch.float64)

    def get_parameters(self):
        return self.model

    def set_parameters(self, model):
        self.model = model

    def local_update(self):
        self.number += 1
        return torch.from_numpy(make_update(self.id, self.number))


def run_federation(options):
    async def run_rounds():
        async with byzflow.Federation(
            {node: Node(node) for node in NODES}, exchange="updates", **options
        ) as federation:
            for _ in range(ROUNDS):
                await federation.round()

    asyncio.run(run_rounds())


def describe_record(record):
    """Each host words its own rejections, and names itself."""
    basis = {name: fact for name, fact in record.basis.items() if name != "host"}
    nodes = sorted(record.connected), sorted(record.rejected), sorted(record.missing)
    findings = record.excluded, record.suspects, record.unusual, record.trusted, record.validation
    return record.round, record.operator, record.votes, bool(record.problem), basis, nodes, findings


@pytest.mark.parametrize(
    "options", [{"f": 2}, {"f": 2, "trusted_nodes": [12]}, {"aggregator": "geometric_median", "f": 2}], ids=str
)
def test_three_hosts_get_the_same_records(options, monkeypatch):
    run_round = Receiver.run_round
    runs = []

    def keep_record(receiver, *arguments):
        step, record = run_round(receiver, *arguments)
        runs[-1].append((describe_record(record), record.weights))
        return step, record

    monkeypatch.setattr(Receiver, "run_round", keep_record)
    for run in run_flower, run_server, run_federation:
        runs.append([])
        run(options)
    assert len(runs[0]) == ROUNDS
    for records in runs[1:]:
        for (facts, weights), (expected_facts, expected_weights) in zip(records, runs[0], strict=True):
            assert facts == expected_facts
            assert weights == pytest.approx(expected_weights)
