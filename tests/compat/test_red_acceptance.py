"""Red's acceptance list, a test an item. Items 7 and 8 are in test_resources, 9 in test_supervision."""

import asyncio
import threading
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import networkx as nx
import numpy as np
import pytest
import torch
from torch import nn

from byzflow.errors import ByzflowError, FederationError, MailboxFull, NotANeighbour, SpecError, Stopped
from byzflow.federation.clusters import Clusters
from byzflow.federation.federation import Federation
from byzflow.federation.nodes import AttackNode, LearnerNode
from byzflow.federation.round_report import Reports
from byzflow.federation.rounds.schedule import Rounds
from byzflow.learning import datasets
from byzflow.learning.datasets import Split
from byzflow.learning.models import make_model
from byzflow.learning.partitions import partition
from byzflow.peers.network.local import MAX_QUEUED_PER_SENDER
from byzflow_compat.red import (
    FederatedBase,
    FederatedNode,
    Message,
    RingFederatedLearningSchema,
    VirtualNode,
)
from tests.federation.stub_nodes import FixedGradientNode, FixedModelNode
from tests.tiers import weekly_except

TIMEOUT_S = 300
NODE_COUNTS = (2, 3, 10, 100)


@pytest.fixture(scope="module")
def digits() -> Split:
    return datasets.load("digits")


def make_learner_nodes(split: Split, n: int, **settings: Any) -> list[LearnerNode]:
    parts = partition("iid", split.train_y, n)
    options: dict[str, Any] = {"lr": 1.0, "batch_size": 32, "test": split} | settings
    return [
        LearnerNode(
            make_model("softmax", split.shape, split.classes),
            (split.train_x[part], split.train_y[part]),
            seed=k,
            **options,
        )
        for k, part in enumerate(parts)
    ]


def make_ring_graph(n: int) -> nx.Graph:
    return nx.cycle_graph(n) if n > 2 else nx.path_graph(n)


TOPOLOGIES: dict[str, Any] = {
    "star": lambda n: "star",
    "ring": lambda n: "ring",
    "mesh": lambda n: "mesh",
    "k_regular": lambda n: "k_regular",
    "cluster": lambda n: "cluster",
    "ndarray": lambda n: nx.to_numpy_array(make_ring_graph(n)),
    "networkx": make_ring_graph,
    "callable": lambda n: lambda t: "ring" if t % 2 else nx.star_graph(n - 1),
}


@pytest.mark.slow
@pytest.mark.parametrize("n", weekly_except(NODE_COUNTS, [3]))
@pytest.mark.parametrize("name", TOPOLOGIES)
def test_every_topology_trains_at_every_size(name: str, n: int, digits: Split) -> None:
    """1. Federation(topology=...) trains to a stated accuracy, 0.8 in the median, at n in {2, 3, 10, 100}."""
    rounds, steps = (20, 1) if n < 100 else (5, 8) if name in ("star", "mesh") else (12, 4)
    nodes = make_learner_nodes(digits, n, local_steps=steps)
    federation = Federation(
        nodes, TOPOLOGIES[name](n), exchange="updates" if n == 100 and name == "star" else "gradients",
        reports=Reports(evaluate_every=rounds), f=0,
    )  # fmt: skip
    history = federation.train(rounds)
    assert len(history) == rounds
    assert history[-1].connected == tuple(range(n))
    assert history[-1].metrics["accuracy"] >= 0.8


class BuildRecordingNode(FederatedNode):
    built_ids: list[Any]

    def build(self, **kwargs: Any) -> None:
        type(self).built_ids.append(self.id)

    def train(self, **kwargs: Any) -> None:
        pass


@pytest.mark.medium
def test_virtual_nodes_cost_little_until_they_are_used() -> None:
    """2. Of 10 000 VirtualNodes none is built until its first use; build is called exactly once."""
    BuildRecordingNode.built_ids = []
    nodes = [VirtualNode(BuildRecordingNode, k, "train") for k in range(10_000)]
    assert not any(node.built for node in nodes)
    assert not BuildRecordingNode.built_ids
    with FederatedBase(nodes[:3], "mesh") as federation:
        federation.train(blocking=True)
        federation.train(blocking=True)
        federation.test("eval")
    assert sorted(BuildRecordingNode.built_ids) == [0, 1, 2]
    assert not nodes[3].built


class CallbackNode(FederatedNode):
    """Calls `program(self)` as its training."""

    def train(self, program: Any, **kwargs: Any) -> Any:
        return program(self)


def make_thread_federation(n: int, topology: Any = "ring", names: Sequence[str] = "abcdefghij") -> FederatedBase:
    return FederatedBase([VirtualNode(CallbackNode, name) for name in names[:n]], topology)


def test_edges_are_enforced_at_both_ends_and_a_supervisor_reaches_all() -> None:
    """3. send to a non-neighbour raises at the sender and is dropped and counted at the receiver; a supervisor's
    message reaches every node."""
    barrier = threading.Barrier(5)

    def send_to_non_neighbour(node: FederatedNode) -> dict[str, Any]:
        if node.id == "a":
            with pytest.raises(NotANeighbour, match=r"a may not.* c;.*b, d"):
                node.send("x", 1, to="c")
            with pytest.raises(NotANeighbour):
                node.send("x", 1, to=["b", "c"])  # and nothing of it goes to b
        if node.id == "c":  # as if a had skipped its check
            assert not node.enqueue(Message("x", "a", 1))
            assert node.enqueue(Message("x", "b", 1))
        barrier.wait(TIMEOUT_S)
        order = node.receive(block=True, timeout=TIMEOUT_S, type="order")
        assert order is not None
        assert order.sender_id == "supervisor"
        assert order.timestamp.tzinfo is not None
        return {"order": order.body, "left": node.receive()}

    with make_thread_federation(4) as federation:
        federation.train(program=send_to_non_neighbour)
        barrier.wait(TIMEOUT_S)
        federation.send("order", {"lr": 0.1})
        results = federation.wait(TIMEOUT_S)
        manager = federation.tp_manager
        assert manager is not None
        assert manager.network.mailbox("c").refused == {"a": {"not a neighbour": 1}}
        assert [result["order"] for result in results] == [{"lr": 0.1}] * 4
        assert [result["left"] is not None for result in results] == [False, False, True, False]
        with pytest.raises(FederationError, match="node 'z'"):
            federation.send("order", {}, to="z")


def test_a_multicast_is_prepared_once() -> None:
    """4. send to k neighbours serialises once (counter = 1)."""

    def multicast_tensor(node: FederatedNode) -> dict[str, Any]:
        x = torch.zeros(3)
        if node.id == "a":
            node.send("x", {"x": x})
            x += 1  # what was sent stays as it was
            return {}
        message = node.receive(block=True, timeout=TIMEOUT_S)
        assert message is not None
        return {"address": message.body["x"].data_ptr(), "sum": float(message.body["x"].sum())}

    with make_thread_federation(6, "star") as federation:
        results = federation.train(program=multicast_tensor, blocking=True)[1:]
        assert len({result["address"] for result in results}) == 1
        assert {result["sum"] for result in results} == {0.0}
        stats = federation.collect_federation_metrics()["message_throughput"]
        assert (stats["serialised"], stats["delivered"]) == (1, 5)


@pytest.mark.medium
def test_receive_takes_what_was_asked_for_and_nothing_else() -> None:
    """5. receive(type=, round=, timeout=) never consumes other types; STOP pre-empts; a bounded queue pushes back; no
    busy loop."""
    blocked, cpu_seconds = threading.Event(), []

    def receive_by_type_and_round(node: FederatedNode) -> dict[str, Any] | None:
        if node.id == "a":
            for t in (0, 1):
                node.send("x", t, round=t)
                node.send("y", t, round=t)
            return None
        assert node.receive(type="z") is None
        assert node.receive(block=True, timeout=0.01, type="x", round=7) is None
        messages = [
            node.receive(True, TIMEOUT_S, type=type, round=t) for type, t in (("y", 1), ("x", 1), ("x", 0), ("y", 0))
        ]
        node.log_metrics({"received": [(message.header, message.body) for message in messages if message is not None]})
        blocked.set()
        start_time = time.thread_time()
        try:
            node.receive(block=True)
        finally:
            cpu_seconds.append(time.thread_time() - start_time)
        return {"never": True}

    with make_thread_federation(2) as federation:
        federation.train(program=receive_by_type_and_round)
        assert blocked.wait(TIMEOUT_S)
        time.sleep(0.3)
        assert federation.running
        federation.send("STOP")
        results = federation.wait(TIMEOUT_S)
    assert results[1] == {"received": [("y", 1), ("x", 1), ("x", 0), ("y", 0)]}
    assert cpu_seconds[0] < 0.1

    def overfill_mailbox(node: FederatedNode) -> dict[str, Any]:
        if node.id == "a":
            for k in range(MAX_QUEUED_PER_SENDER):
                node.send("x", k, to="b")
            with pytest.raises(MailboxFull, match=f"{MAX_QUEUED_PER_SENDER} messages of a wait"):
                node.send("x", MAX_QUEUED_PER_SENDER, to="b", timeout=0.02)
            node.send("go", to="c")
            node.send("x", MAX_QUEUED_PER_SENDER, to="b")  # waits until b takes one
            return {}
        if node.id == "c":
            node.receive(block=True, timeout=TIMEOUT_S, type="go")
            node.send("go", to="b")
            return {}
        node.receive(block=True, timeout=TIMEOUT_S, type="go")
        return {
            "all": [
                message.body
                for _ in range(MAX_QUEUED_PER_SENDER + 1)
                if (message := node.receive(True, TIMEOUT_S, type="x"))
            ]
        }

    with make_thread_federation(3) as federation:
        assert federation.train(program=overfill_mailbox, blocking=True)[1]["all"] == list(
            range(MAX_QUEUED_PER_SENDER + 1)
        )
        assert federation.tp_manager is not None
        assert federation.tp_manager.network.mailbox("b").refused == {}


def test_versions_are_read_as_often_as_one_likes() -> None:
    """6. pull_version(ids, timeout) returns values, non-consuming, in order, bounded memory."""
    may_finish = threading.Event()

    def publish_versions(node: FederatedNode) -> None:
        weights = {"w": torch.zeros(2)}
        for _ in range(10):
            weights["w"] += 1
            node.update_version(weights=weights)
        if node.id == "b":
            may_finish.wait(TIMEOUT_S)

    with make_thread_federation(3) as federation:
        assert federation.pull_version("a") is None
        federation.train(program=publish_versions)
        versions = federation.pull_version(["c", "a"], timeout=TIMEOUT_S)
        assert [version["id"] for version in versions] == ["c", "a"]
        may_finish.set()
        federation.wait(TIMEOUT_S)
        for _ in range(2):
            versions = federation.pull_version(["c", "a"])
            assert [(version["n_version"], version["model"]["weights"]["w"].tolist()) for version in versions] == [
                (10, [10.0, 10.0])
            ] * 2
        history = federation["a"].handle.versions
        assert [history.pull(number)["model"]["weights"]["w"][0] for number in range(7, 11)] == [7, 8, 9, 10]
        with pytest.raises(FederationError, match="is gone"):
            history.pull(6)
        assert federation["a"].handle.version == 10


@pytest.mark.medium
def test_roles_are_honoured(digits: Split) -> None:
    """10. Role combinations are honoured, incl. eval-only nodes that receive and never contribute."""
    for topology in ("star", "mesh", "cluster:2"):
        nodes = {
            name: FixedGradientNode([1.0, 0.0]) if topology == "star" else FixedModelNode(k)
            for k, name in enumerate("abcdef")
        }
        roles = {"a": "train", "b": "train-eval", "c": "eval", "d": "train-test", "e": "train-eval-test", "f": "train"}
        history = Federation(nodes, topology, roles=roles, begin="own", f=0).train(2)
        assert topology != "star" or "c" not in history[-1].weights  # in gossip its own model counts for itself
        assert set("abdef") <= set(history[-1].weights)
        assert nodes["c"].asked == 0
        assert not history[-1].missing
        assert not torch.equal(nodes["c"].x, torch.tensor([2.0, 2.0])), "it receives"
    federation = FederatedBase(
        [VirtualNode(CallbackNode, role, role) for role in ("train", "eval-test", "aggregate")], "mesh"
    )
    trained_ids: list[Any] = []
    federation.train(program=lambda node: trained_ids.append(node.id), blocking=True)
    assert sorted(trained_ids) == ["aggregate", "train"]
    node = federation["eval-test"].handle
    assert (node.is_train_node, node.is_eval_node, node.is_test_node) == (False, True, True)
    federation.stop()


def test_the_state_is_right_at_any_time() -> None:
    """11. running, num_nodes, node_ids, resources, federation[id], idempotent stop(): right in every state, also
    before train()."""
    federation = make_thread_federation(3)

    def assert_nodes_and_resources() -> None:
        assert (federation.num_nodes, federation.node_ids) == (3, ["a", "b", "c"])
        assert set(federation.resources) == {"a", "b", "c"}
        assert all(bundle["CPU"] > 0 for bundle in federation.resources.values())
        assert federation["b"].id == "b"
        with pytest.raises(FederationError, match=r"node 'z'.*a, b, c"):
            federation["z"]

    assert_nodes_and_resources()
    assert (federation.running, federation.state) == (False, "IDLE")
    federation.stop()
    federation.stop()
    assert federation.state == "STOPPED"
    assert_nodes_and_resources()
    for _ in range(2):
        federation.train(program=lambda node: node.receive(block=True))
        assert (federation.running, federation.state) == (True, "RUNNING")
        assert_nodes_and_resources()
        with pytest.raises(FederationError, match="are training"):
            federation.train(program=None)
        with pytest.raises(TimeoutError):
            federation.wait(0.01)
        federation.stop()
        federation.wait(TIMEOUT_S)
        assert (federation.running, federation.state) == (False, "STOPPED")
        federation.stop()
        assert_nodes_and_resources()


def test_an_error_of_one_node_ends_the_run_and_is_raised() -> None:
    def raise_in_node_b(node: FederatedNode) -> None:
        if node.id == "b":
            raise KeyError("mine")
        node.receive(block=True)

    with make_thread_federation(3) as federation, pytest.raises(KeyError, match="mine"):
        federation.train(program=raise_in_node_b, blocking=True)


def test_schemas_of_user_code_are_registered() -> None:
    """12. schema.register(...) from user code; the overview's MyCustomNode and MyCustomFederation run (see
    test_red_samples); entry points are in test_schemas."""
    from byzflow.config.schemas import schema, schema_factory

    schema_factory.register("RedAcceptanceSchema", lambda config, log: "trained")
    assert schema.find("RedAcceptanceSchema") is not None
    with pytest.raises(ByzflowError, match="did you mean"):
        schema.find("StarFederatedLearnin")


@pytest.mark.medium
def test_the_topology_changes_in_the_middle_of_a_run() -> None:
    """13. Topology changed mid-run: neighbour caches invalidated, no message lost or misrouted."""
    changed, waiting = threading.Event(), threading.Barrier(5)

    def send_before_and_after_change(node: FederatedNode) -> dict[str, Any]:
        before = node.neighbors
        node.send("x", (node.id, "ring"))
        waiting.wait(TIMEOUT_S)
        assert changed.wait(TIMEOUT_S)
        after = node.neighbors
        node.send("x", (node.id, "star"))
        expected = len(before) + len(after)
        messages = [node.receive(block=True, timeout=TIMEOUT_S) for _ in range(expected)]
        return {
            "before": before,
            "after": after,
            "received": sorted(message.body for message in messages if message),
            "more": node.receive(),
        }

    with make_thread_federation(4) as federation:
        federation.train(program=send_before_and_after_change)
        waiting.wait(TIMEOUT_S)
        manager = federation.tp_manager
        assert manager is not None
        manager.update_topology("star")
        changed.set()
        results = federation.wait(TIMEOUT_S)
    assert [result["before"] for result in results] == [["b", "d"], ["a", "c"], ["b", "d"], ["a", "c"]]
    assert [result["after"] for result in results] == [["b", "c", "d"], ["a"], ["a"], ["a"]]
    for result in results:
        assert result["received"] == sorted(
            [(n, "ring") for n in result["before"]] + [(n, "star") for n in result["after"]]
        )
        assert result["more"] is None

    async def change_topology_each_round() -> None:
        nodes = [FixedModelNode(k) for k in range(6)]
        async with Federation(nodes, "ring", f=0, begin="own") as federation:
            for shape in ("full", "star", "ring", "full"):
                await federation.round()
                graph = (
                    nx.complete_graph(6)
                    if shape == "full"
                    else nx.cycle_graph(6)
                    if shape == "ring"
                    else nx.star_graph(5)
                )
                federation.topology = federation.topology.with_edges(graph.edges)  # type: ignore[union-attr]
            history = await federation.run(1)
        assert not any(report.missing or report.rejected for report in history)
        assert sum(sum(box.refused.values(), start=0) for m in range(6)
                   for box in [federation.network.mailbox(m)] if box.refused) == 0  # fmt: skip

    asyncio.run(change_topology_each_round())


def test_one_wrong_key_is_named(tmp_path: Path) -> None:
    """14. Config: one wrong key gives an error with path and suggestion; a sweep over 20 configs is in
    test_run_command."""
    from byzflow.config.config import load

    file = tmp_path / "wrong.toml"
    file.write_text('[federation]\ntopolgy = "ring"\n')
    with pytest.raises(ByzflowError, match=r"wrong.toml.*federation\.topolgy.*did you mean.*topology"):
        load(file)


class BatchNormNet(nn.Sequential):
    """A model with floating and integer buffers."""

    def __init__(self) -> None:
        torch.manual_seed(0)
        super().__init__(nn.Flatten(), nn.Linear(64, 16), nn.BatchNorm1d(16), nn.ReLU(), nn.Linear(16, 10))


@pytest.mark.slow
@pytest.mark.parametrize("buffers", ["local", "mix"])
def test_averaging_of_models_with_batch_norm(buffers: Any, digits: Split) -> None:
    """15. FedAvg over BatchNorm models; sample-weighted (capped); FedProx mu."""
    parts = partition("iid", digits.train_y, 4)
    nodes = [
        LearnerNode(
            BatchNormNet(),
            (digits.train_x[part], digits.train_y[part]),
            lr=0.2,
            local_steps=8,
            prox_mu=0.01,
            buffers=buffers,
            test=digits,
            seed=k,
        )
        for k, part in enumerate(parts)
    ]
    history = Federation(
        nodes, "star", "mean", exchange="updates", begin="copy", reports=Reports(evaluate_every=8)
    ).train(8)
    assert history[-1].metrics["accuracy"] >= 0.8


class NodeWithSampleCount(FixedGradientNode):
    def __init__(self, gradient: Sequence[float], claim: Any) -> None:
        super().__init__(gradient)
        self.claim = claim

    def samples(self) -> Any:
        return self.claim


def test_claimed_samples_count_up_to_a_cap() -> None:
    """15, sample-weighted (capped)."""
    claims = [10, 30, 1e12, float("inf"), -5, "many", float("nan")]
    nodes = [NodeWithSampleCount([float(k)], claim) for k, claim in enumerate(claims)]
    history = Federation(nodes, "star", "mean", rounds=Rounds(sample_cap=60.0), seed=1).train(1)
    expected = np.array([10, 30, 60, 60, 1, 1, 1]) / 163
    assert [history[0].weights[k] for k in range(7)] == pytest.approx(expected.tolist())
    attacked = Federation(
        [FixedGradientNode([1.0]), FixedGradientNode([1.0]), AttackNode("sign_flip")],
        "star",
        "mean",
        rounds=Rounds(sample_cap=1.0),
    ).train(1)
    assert attacked[0].weights[2] == pytest.approx(1 / 3)
    with pytest.raises(FederationError, match="sample_cap"):
        Federation(nodes, "star", rounds=Rounds(sample_cap=0.0), f=0)


def test_the_proximal_term_holds_local_steps_back(digits: Split) -> None:
    """15, FedProx mu."""
    far, near = (
        make_learner_nodes(digits, 2, local_steps=10, prox_mu=mu)[0].local_update().norm() for mu in (0.0, 0.5)
    )
    assert 0 < near < far


@pytest.mark.weekly
@pytest.mark.slow
def test_models_circulate_in_a_ring_of_threads() -> None:
    for n in (2, 3, 10, 100):

        def forward_around_ring(node: FederatedNode, n: int = n) -> dict[str, Any]:
            position = int(str(node.id).removeprefix("client_"))
            successor = f"client_{(position + 1) % n}"
            positions = [position]
            for t in range(n - 1):
                node.send("model", {"seen": positions}, to=successor, round=t)
                message = node.receive(block=True, timeout=TIMEOUT_S, type="model", round=t)
                assert message is not None
                assert n == 2 or message.sender_id == f"client_{(position - 1) % n}"
                positions = [*message.body["seen"], position]
            return {"seen": positions}

        schema = RingFederatedLearningSchema(CallbackNode, ["train"] * n)
        results = schema.train({"program": forward_around_ring}, blocking=True)
        assert [result["seen"] for result in results] == [[(k + 1 + j) % n for j in range(n)] for k in range(n)]
        schema.stop()


@pytest.mark.medium
def test_clusters_withstand_attackers(digits: Split) -> None:
    honest = make_learner_nodes(digits, 14)
    nodes = [AttackNode("sign_flip(scale=5)") if k in (0, 7) else node for k, node in enumerate(honest)]
    federation = Federation(nodes, "cluster:2", "trimmed_mean", f=1, reports=Reports(evaluate_every=15))
    history = federation.train(15)
    assert history[-1].metrics["accuracy"] >= 0.85
    groups = federation.state.run.settings["clusters"]
    assert not {0, 7} & set(groups.heads)


@pytest.mark.medium
def test_clusters_form_by_what_their_nodes_send() -> None:
    """Two kinds of data, dealt out in turns: they end up apart, attackers or not."""
    target = {0: torch.tensor([4.0, 0.0, 0.0]), 1: torch.tensor([0.0, 4.0, 0.0])}

    class NodeWithTarget(FixedModelNode):
        def __init__(self, kind: int, k: int) -> None:
            super().__init__(0.0, d=3)
            self.target = target[kind] + 0.1 * torch.randn(3, generator=torch.Generator().manual_seed(k))

        def half_step(self) -> torch.Tensor:
            return self.x + 0.5 * (self.target - self.x)

    nodes: list[Any] = [NodeWithTarget(k % 2, k) for k in range(14)]
    nodes[4], nodes[5] = AttackNode("sign_flip(scale=3)"), AttackNode("sign_flip(scale=3)")
    federation = Federation(
        nodes, Clusters(count=2, period=50, every=3), "trimmed_mean", f=2, reports=Reports(evaluate_every=0)
    )
    federation.train(8)
    groups = federation.state.run.settings["clusters"].members
    kinds = [{k % 2 for k in group if k not in (4, 5)} for group in groups]
    assert len(groups) == 2
    assert kinds in ([{0}, {1}], [{1}, {0}])
    for k, node in enumerate(nodes):
        if k not in (4, 5):
            assert torch.dist(node.x, target[k % 2]) < 1.0


def test_clusters_are_checked_before_anything_runs() -> None:
    nodes = [FixedModelNode(k) for k in range(4)]
    for clusters in (Clusters([[0, 1], [2]]), Clusters([[0, 1], [2, 3], []]), Clusters(count=9)):
        with pytest.raises(SpecError):
            Federation(nodes, clusters, f=0)
    for settings in ({"period": 0}, {"every": -1}, {"count": 0}):
        with pytest.raises(SpecError, match="clusters need"):
            Clusters(**settings)  # type: ignore[arg-type]
    with pytest.raises(SpecError, match="cluster:3"):
        Federation(nodes, "cluster:two", f=0)
    assert issubclass(Stopped, FederationError)
