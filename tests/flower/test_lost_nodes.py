"""No way to wait outlasts a node that has left, or the timeout of a node whose message is lost."""

import math
import os
import uuid
from itertools import pairwise

import numpy as np
import pytest
from flwr.app import ArrayRecord, ConfigRecord, Context, Message, RecordDict
from flwr.client import NumPyClient
from flwr.clientapp import ClientApp
from flwr.common import ndarrays_to_parameters
from flwr.common.constant import NOOP_FLWR_AID
from flwr.server import Server, SimpleClientManager
from flwr.server.compat.grid_client_proxy import GridClientProxy
from flwr.server.strategy import FedAvg as OlderFedAvg
from flwr.server.superlink.linkstate import LinkStateFactory
from flwr.serverapp.strategy import FedAvg
from flwr.supercore import constant
from flwr.supercore.object_store import ObjectStoreFactory
from flwr.supercore.task_identity import TaskIdentity
from flwr.superlink.federation import NoOpFederationManager
from flwr.superlink.grid import InMemoryGrid

from benchmarks.accuracy.clock_grid import ClockGrid
from byzflow import make_verdict
from byzflow_flower import AttackedGrid, ClientLoss, GossipStrategy, Robust, legacy
from byzflow_flower.audit.round_audit import NO_REPLY
from byzflow_flower.internals import set_server_identity
from byzflow_flower.robust.waits.exchange import send_and_receive
from tests.flower.timed_runs import (
    TIMEOUT_S,
    USUAL_S,
    answer_honestly,
    count_updates,
    lose_until,
    make_clock_grid,
    run_on_clock,
)

pytestmark = pytest.mark.medium
HOUR_S = 3600
LEAVES_S = 10


class LeavingGrid(ClockGrid):
    def get_node_ids(self):
        return [node for node in super().get_node_ids() if node != 10 or self.now < LEAVES_S]


def answer_any_step(message):
    reply = answer_honestly(message)
    reply.content.setdefault("arrays", message.content["arrays"])
    return reply


def make_gossip_grid(kind):
    return kind(range(10, 15), lambda message, now: None if message.metadata.dst_node_id == 10 else 3, answer_any_step)


@pytest.mark.parametrize("is_attacked", [False, True])
def test_gossip_waits_for_no_node_that_has_left(is_attacked):
    grid = make_gossip_grid(LeavingGrid)
    strategy = GossipStrategy("complete", nodes=5)
    through = AttackedGrid(grid, "sign_flip", nodes=[11]) if is_attacked else None
    run_on_clock(strategy, grid, 3, through, timeout=HOUR_S)
    assert LEAVES_S <= grid.now < 4 * LEAVES_S
    assert [[(entry.node_id, entry.reason) for entry in audit.rejected] for audit in strategy.audit] == [
        [(10, NO_REPLY)]
    ] * 3
    assert "send_and_receive" not in vars(grid)


def test_gossip_waits_one_timeout_for_a_node_that_stays():
    grid = make_gossip_grid(ClockGrid)
    run_on_clock(GossipStrategy("complete", nodes=5), grid, 1)
    assert TIMEOUT_S < grid.now < TIMEOUT_S + LEAVES_S


def test_a_simulation_is_polled_as_often_as_by_flower():
    class SimulatedGrid(ClockGrid):
        pull_interval = 0.1  # as in InMemoryGrid

    grid = SimulatedGrid(range(10, 15), lambda message, now: 19, answer_any_step)
    with grid.share_clock():
        set_server_identity()
        content = RecordDict({"arrays": ArrayRecord([np.zeros(4)])})
        assert send_and_receive(grid, [Message(content, 10, "train")], HOUR_S)
    assert grid.now == pytest.approx(19, abs=0.2)


@pytest.mark.parametrize("grace", [None, 4])
def test_no_validation_waits_for_a_validator_that_has_left(grace):
    grid = make_clock_grid({10: lose_until(math.inf)}, kind=LeavingGrid)
    strategy = Robust(FedAvg(), "auto", f=1, server_loss=ClientLoss([10, 11]), grace=grace)
    run_on_clock(strategy, grid, 1, timeout=HOUR_S)
    assert grid.now < TIMEOUT_S
    assert "loss" in strategy.audit[0].basis


@pytest.mark.parametrize("timeout", [HOUR_S, math.inf])
def test_with_grace_a_site_that_has_lost_a_message_soon_counts_again(timeout):
    strategy = Robust(FedAvg(), grace=4)
    run_on_clock(strategy, make_clock_grid({10: lose_until(1)}), 6, timeout=timeout)
    assert count_updates(strategy)[0] == 4
    assert count_updates(strategy)[-2:] == [5, 5]


def test_with_grace_few_messages_queue_up_at_a_hung_site():
    grid = make_clock_grid({10: math.inf})
    run_on_clock(Robust(FedAvg(fraction_evaluate=0.0), grace=4), grid, 14, timeout=HOUR_S)
    pauses = [later - time for time, later in pairwise(time for time, node, _ in grid.sent if node == 10)]
    assert len(pauses) == 2
    assert pauses[0] >= 3 * USUAL_S["train"]
    assert pauses[1] >= 6 * USUAL_S["train"]


class AnsweringGrid(InMemoryGrid):
    """Flower's own grid and link state. The node `lost` never answers, and with `leaves` it disconnects."""

    leaves = True
    answer = staticmethod(answer_honestly)

    def push_messages(self, messages):
        messages = list(messages)
        ids = super().push_messages(messages)
        for message in messages:
            if message.metadata.dst_node_id != self.lost:
                reply = self.answer(message)
                vars(reply.metadata)["_message_id"] = str(uuid.uuid4())
                self.state.store_messages([reply])
            elif self.leaves:
                self.state.deactivate_node(self.lost)
        return ids


@pytest.fixture
def link_grid(monkeypatch):
    monkeypatch.setattr("byzflow_flower.robust.waits.exchange.ROLL_CALL_S", 0.1)
    factory = LinkStateFactory(constant.FLWR_IN_MEMORY_DB_NAME, NoOpFederationManager(), ObjectStoreFactory())
    grid = AnsweringGrid(factory)
    kind = constant.TaskType.SERVER_APP
    run_id = grid.state.create_run(None, None, None, {}, constant.NOOP_FEDERATION_ID, None, NOOP_FLWR_AID, kind)
    grid.set_run(grid.state.get_run(run_ids=[run_id])[0])
    for _ in range(5):
        grid.lost = grid.state.create_node(NOOP_FLWR_AID, "owner", os.urandom(32), HOUR_S)
        grid.state.activate_node(grid.lost, HOUR_S)
    set_server_identity()
    before, TaskIdentity.run_id = TaskIdentity.run_id, run_id
    yield grid
    TaskIdentity.run_id = before


def test_an_own_loop_waits_for_no_node_that_has_left(link_grid):
    class LinkLoop(FedAvg):
        def start(self, grid, arrays, timeout):
            messages = self.configure_train(1, arrays, ConfigRecord(), grid)
            self.aggregate_train(1, grid.send_and_receive(messages, timeout=timeout))

    strategy = Robust(LinkLoop())
    strategy.start(link_grid, ArrayRecord([np.zeros(4)]), HOUR_S)
    assert count_updates(strategy) == [4]
    assert "send_and_receive" not in vars(link_grid)


@pytest.mark.parametrize("leaves", [True, False])
def test_the_older_api_waits_until_a_node_has_left_or_for_its_round_timeout(link_grid, leaves):
    class Client(NumPyClient):
        def fit(self, parameters, config):
            return [array + 1 for array in parameters], 9, {}

    app = ClientApp(client_fn=lambda context: Client().to_client())
    link_grid.answer = lambda message: app(message, Context(1, 1, {}, RecordDict(), {}))
    link_grid.leaves = leaves
    clients = SimpleClientManager()
    for node in link_grid.get_node_ids():
        clients.register(GridClientProxy(node, link_grid, link_grid.run.run_id))
    first = ndarrays_to_parameters([np.zeros(4)])
    strategy = legacy.Robust(OlderFedAvg(fraction_evaluate=0.0, initial_parameters=first))
    Server(client_manager=clients, strategy=strategy).fit(1, timeout=None if leaves else 2)
    assert f"missing: node {link_grid.lost}: {NO_REPLY}" in str(make_verdict(strategy))
