"""Red's nodes on workers. `tests/actors/test_ray.py` runs the same ring on Ray."""

import os
import signal
import threading
from functools import partial
from pathlib import Path

import pytest

from byzflow.errors import ActorError, FederationError, NotANeighbour, WorkerDied
from byzflow_compat.red import FederatedBase, FederatedNode, StarFederatedLearningSchema, VirtualNode, ray, remote
from tests.compat.red_ring import (
    ROUNDS,
    AveragingNode,
    compute_crash_free_averages,
    count_node_starts,
    make_ring_federation,
)


@pytest.mark.slow
@pytest.mark.parametrize("resumes", [False, True])
def test_a_killed_node_restarts_and_changes_no_result(tmp_path: Path, resumes: bool, caplog) -> None:
    with make_ring_federation(tmp_path / "lives", [3], backend="process:") as federation:
        assert not any(node.built for node in federation.nodes)
        results = federation.train(blocking=True, resumes=resumes)
        assert [result["x"] for result in results] == pytest.approx(compute_crash_free_averages())
        assert [result["unread"] for result in results] == [None] * 4
        assert len({os.getpid(), *(result["pid"] for result in results)}) == 5
        assert federation.test("eval") == [result["x"] for result in results]
        assert federation[1].handle.restart_count == 1
        with pytest.raises(NotANeighbour):
            ray.get(federation[0].handle.send.remote("x", 1, to=2))
    assert "node 1 restarts (1 of 1)" in caplog.text
    assert federation.pull_version(1)["n_version"] == (ROUNDS if resumes else ROUNDS + 3)
    with pytest.raises(ProcessLookupError):
        os.kill(results[0]["pid"], 0)
    with pytest.raises(WorkerDied, match="stop"):
        federation.test("eval")


@pytest.mark.slow
@pytest.mark.parametrize(("nodes", "timeout"), [(4, None), (5, 1000.0), (2, None)])
def test_the_others_finish_without_a_lost_node(tmp_path: Path, nodes: int, timeout: float | None) -> None:
    with make_ring_federation(tmp_path / "lives", [1, 2], nodes, backend="process:", min_nodes=nodes - 1) as federation:
        results = federation.train(blocking=True, timeout=timeout)
        assert len(federation.test("eval")) == nodes - 1
    assert [result is None for result in results] == [id == 1 for id in range(nodes)]
    assert results[0]["heard"] == ([2, nodes - 1] if nodes > 2 else [])
    assert count_node_starts(tmp_path / "lives", 1) == 2


@pytest.mark.slow
@pytest.mark.parametrize("min_nodes", [None, 3])
def test_a_lost_node_ends_a_run_that_needs_it(tmp_path: Path, min_nodes: int | None) -> None:
    with make_ring_federation(tmp_path / "lives", [1, 2], 3, backend="process:", min_nodes=min_nodes) as federation:
        with pytest.raises(WorkerDied, match=r"node 1 .*max_restarts=1.*min_nodes"):
            federation.train(blocking=True)
        federation.stop()
        assert len(federation.train(blocking=True)) == 3  # with new workers


@pytest.mark.slow
def test_a_server_without_rounds_in_its_messages_outlives_a_client() -> None:
    class Server(FederatedNode):
        def train(self):
            for _ in range(100):  # more than the dead client's mailbox holds
                self.send("model", to=["client_0", "client_1"])
            return {
                "reply": self.receive(block=True, type="reply").sender_id,
                "other": self.receive(True, None, "reply"),
            }

    class Client(FederatedNode):
        def train(self):
            if self.id == "client_1":
                os.kill(os.getpid(), signal.SIGKILL)
            for _ in range(100):
                self.receive(block=True, type="model")
            self.send("reply")

    with StarFederatedLearningSchema(Server, Client, backend="process:", min_nodes=1) as star:
        assert star.train(blocking=True) == [{"reply": "client_0", "other": None}, {}, None]


@pytest.mark.slow
def test_errors_of_a_node_are_no_deaths_and_calls_are_retried(tmp_path: Path) -> None:
    @remote(max_restarts=-1, max_task_retries=1)
    class FaultyNode(FederatedNode):
        def train(self):
            raise KeyError("mine")

        def test(self, phase):
            if not (tmp_path / "died").exists():
                (tmp_path / "died").touch()
                os.kill(os.getpid(), signal.SIGKILL)
            return phase

    nodes = [VirtualNode(FaultyNode, "a", "train-eval", backend="process:"), VirtualNode(FaultyNode, "b", "test")]
    with FederatedBase(nodes, "ring") as federation:
        with pytest.raises(KeyError, match="mine"):
            federation.train(blocking=True)
        assert federation.test("eval") == ["eval"]


def test_settings_that_cannot_work_are_refused(tmp_path: Path) -> None:
    with pytest.raises(ActorError, match="no backend for 'nonsense:'"):
        make_ring_federation(tmp_path / "a", [], backend="nonsense:").train()
    with pytest.raises(FederationError, match="accepts no code"):
        VirtualNode(AveragingNode, 0, backend="tcp://127.0.0.1:9").build()
    with pytest.raises(FederationError, match=r"min_nodes=2.*threads"):
        make_ring_federation(tmp_path / "b", [], min_nodes=2)
    with pytest.raises(FederationError, match=r"min_nodes.*1 to 4"):
        make_ring_federation(tmp_path / "c", [], backend="process:", min_nodes=5)


class TwoArgumentError(Exception):
    """It can be pickled, but not unpickled."""

    def __init__(self, first, second):
        super().__init__(first + second)


class ReturningNode(FederatedNode):
    def train(self, make_result, metrics):
        self.log_metrics(metrics)
        return make_result()


@pytest.mark.parametrize("backend", [None, pytest.param("process:", marks=pytest.mark.slow)])
def test_any_result_of_train_arrives(backend: str | None) -> None:
    with FederatedBase([VirtualNode(ReturningNode, id) for id in range(2)], "full", backend=backend) as federation:
        train = partial(federation.train, blocking=True)
        for result, expected in (0.0, 0.0), ([1, "a"], [1, "a"]), (None, {}):
            assert train(make_result=lambda result=result: result, metrics={}) == [expected] * 2
        assert train(make_result=float, metrics={"loss": 2}) == [{"result": 0.0, "loss": 2}] * 2
        if backend is not None:
            assert train(make_result=threading.Lock, metrics={}) == [{"loss": 2}] * 2
            assert train(make_result=partial(TwoArgumentError, 1, 2), metrics={}) == [{"loss": 2}] * 2
            with pytest.raises(Exception, match="takes exactly one argument"):
                train(make_result=len, metrics={})
