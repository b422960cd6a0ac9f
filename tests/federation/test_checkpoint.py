"""Checkpoints restore the exact state. If a file is corrupt, the previous one is loaded."""

import json
import math
import subprocess
import time
from pathlib import Path

import numpy as np
import pytest
import torch

from byzflow.aggregation.state import (
    FORMAT,
    ByNode,
    get_previous_path,
    hash_tensors,
    load_state,
    read_state_file,
    save_state,
)
from byzflow.errors import CheckpointError, FederationError
from byzflow.federation.federation import Federation
from byzflow.federation.nodes import AttackNode, LearnerNode, PoisonedNode
from byzflow.federation.runtime.checkpoint import Checkpoint
from byzflow.learning.datasets import load as load_data
from byzflow.learning.models import make_model
from tests.federation.crashable_node import CrashableNode
from tests.preloaded import preloaded_python
from tests.tiers import weekly_case


def test_a_saved_state_loads_unchanged(tmp_path):
    file = tmp_path / "sub" / "state.safetensors"
    state = {
        "node": {"vector": torch.randn(5), "buffer/mean": torch.tensor(3, dtype=torch.int64), "position": 2**70},
        "array": np.arange(4.0)[::2],
        "halves": torch.tensor([1.5, math.nan]).to(torch.bfloat16),
        "empty": torch.empty(0, 3),
        "transposed": torch.arange(6.0).reshape(2, 3).T,
        "numbers": {"float": 0.1, "nan": math.nan, "inf": -math.inf, "flag": True},
        "text": "naïve\x1f",
        "nothing": {},
    }
    save_state(file, state)
    loaded = load_state(file)
    assert loaded.keys() == state.keys()
    torch.testing.assert_close(loaded["node"]["vector"], state["node"]["vector"], rtol=0, atol=0)
    assert loaded["node"]["buffer/mean"].dtype == torch.int64
    assert loaded["node"]["position"] == 2**70
    assert isinstance(loaded["array"], np.ndarray)
    assert loaded["array"].tolist() == [0.0, 2.0]
    assert loaded["halves"].dtype == torch.bfloat16
    assert loaded["halves"].isnan().tolist() == [False, True]
    assert loaded["empty"].shape == (0, 3)
    assert torch.equal(loaded["transposed"], state["transposed"])
    assert loaded["numbers"]["float"] == 0.1
    assert math.isnan(loaded["numbers"]["nan"])
    assert loaded["numbers"]["inf"] == -math.inf
    assert loaded["numbers"]["flag"] is True
    assert loaded["text"] == state["text"]
    assert loaded["nothing"] == {}
    assert [path.name for path in file.parent.iterdir()] == [file.name]


@pytest.mark.parametrize("value", [object(), [1, 2], {3: 1}, {"$tensor": 1}])
def test_the_error_names_a_value_that_cannot_be_saved(tmp_path, value):
    with pytest.raises(CheckpointError, match="here"):
        save_state(tmp_path / "state", {"here": value})
    assert not list(tmp_path.iterdir())


def test_saving_a_recursive_mapping_raises(tmp_path):
    state: dict = {}
    state["again"] = state
    with pytest.raises(CheckpointError, match="deep"):
        save_state(tmp_path / "state", state)


@pytest.mark.medium
def test_every_torn_file_falls_back_to_the_one_before(tmp_path):
    file = tmp_path / "state"
    save_state(file, {"round": 1, "x": torch.zeros(8)})
    save_state(file, {"round": 2, "x": torch.ones(8)})
    whole = file.read_bytes()
    assert read_state_file(get_previous_path(file))["round"] == 1
    for length in range(0, len(whole), 7):
        file.write_bytes(whole[:length])
        with pytest.raises(CheckpointError, match="state"):
            read_state_file(file)
        with pytest.warns(UserWarning, match=r"going on.*before"):
            assert load_state(file)["round"] == 1
    format_digit = whole.index(b"byzflow checkpoint ") + len("byzflow checkpoint ")  # an older format reads the same
    for place in set(range(len(whole))) - {format_digit}:
        file.write_bytes(whole[:place] + bytes([whole[place] ^ 1]) + whole[place + 1 :])
        with pytest.raises(CheckpointError):
            read_state_file(file)


def test_a_crash_between_the_two_renames_loses_nothing(tmp_path):
    file = tmp_path / "state"
    save_state(file, {"round": 1})
    file.replace(get_previous_path(file))
    with pytest.warns(UserWarning, match="going on"):
        assert load_state(file) == {"round": 1}


def test_a_torn_file_never_takes_the_place_of_a_whole_one(tmp_path, monkeypatch):
    file = tmp_path / "state"
    save_state(file, {"round": 1})
    save_state(file, {"round": 2})
    file.write_bytes(b"torn")
    replace = type(file).replace

    def interrupt_backup_rename(self, target):
        if target.name.endswith(".previous"):
            raise KeyboardInterrupt
        return replace(self, target)

    monkeypatch.setattr(type(file), "replace", interrupt_backup_rename)
    with pytest.raises(KeyboardInterrupt):
        save_state(file, {"round": 3})
    assert read_state_file(file) == {"round": 3}
    assert read_state_file(get_previous_path(file)) == {"round": 1}
    monkeypatch.undo()
    save_state(file, {"round": 4})
    assert read_state_file(get_previous_path(file)) == {"round": 3}
    assert {path.name for path in tmp_path.iterdir()} == {"state", "state.previous"}


def test_without_any_whole_file_both_are_named(tmp_path):
    with pytest.raises(CheckpointError, match="nor is there one before"):
        load_state(tmp_path / "state")
    torch.save({"a": torch.zeros(1)}, tmp_path / "state")
    with pytest.raises(CheckpointError, match="not a checkpoint"):
        load_state(tmp_path / "state")


def test_a_full_disk_leaves_the_last_one(tmp_path, monkeypatch):
    import safetensors.torch

    file = tmp_path / "state"
    save_state(file, {"round": 1})

    def save_to_full_disk(tensors, name, meta):
        name.write_bytes(b"half")
        raise OSError(28, "No space left on device")

    monkeypatch.setattr(safetensors.torch, "save_file", save_to_full_disk)
    with pytest.raises(CheckpointError, match="No space left"):
        save_state(file, {"round": 2})
    assert load_state(file) == {"round": 1}
    assert [path.name for path in tmp_path.iterdir()] == ["state"]


def make_nodes_with_attackers() -> list:
    split = load_data("synthetic", train=120, test=40, features=6, classes=3)
    honest = [
        LearnerNode(
            make_model("mlp", split.shape, split.classes, seed=1),
            (split.train_x[k::6], split.train_y[k::6]),
            batch_size=7,
            lr=0.1,
            momentum=0.9,
            test=split,
            seed=k,
        )
        for k in range(6)
    ]
    return [*honest[:5], AttackNode("gaussian"), PoisonedNode(honest[5])]


@pytest.mark.medium
@pytest.mark.parametrize("graph", ["star", "ring", "random_matchings"])
@pytest.mark.parametrize("defence", ["momentum | centered_clipping(tau=1)", weekly_case("median")])
def test_a_resumed_run_equals_an_uninterrupted_one(tmp_path, graph, defence):
    def list_honest_states(federation):
        return [node.state() for node in map(federation.__getitem__, range(5))]

    whole = Federation(make_nodes_with_attackers(), graph, defence)
    history = whole.train(6)
    assert any(state.keys() - {"node evidence"} for state in whole._lifecycle.get_aggregator_states().values()) == (
        "momentum" in defence
    )
    Federation(make_nodes_with_attackers(), graph, defence, checkpoint=Checkpoint(tmp_path)).train(3)
    resumed = Federation(
        make_nodes_with_attackers(), graph, defence, checkpoint=Checkpoint(tmp_path, every=2, resume=True)
    )
    assert resumed.train(3).metric("loss") == history.metric("loss")
    assert [report.round for report in resumed.history] == list(range(6))
    for whole_state, resumed_state in zip(list_honest_states(whole), list_honest_states(resumed), strict=True):
        assert whole_state.keys() == resumed_state.keys()
        assert all(str(whole_state[name]) == str(resumed_state[name]) for name in whole_state)
        assert torch.equal(whole_state["vector"], resumed_state["vector"])


def test_a_rules_memory_is_saved_whole(tmp_path):
    state = {"centre": torch.ones(2), "momentum": ByNode({1: torch.zeros(1), "1": torch.ones(1), 2: None}), "count": 3}
    save_state(tmp_path / "state", state)
    loaded = load_state(tmp_path / "state")
    assert torch.equal(loaded["centre"], torch.ones(2))
    assert loaded["count"] == 3
    assert isinstance(loaded["momentum"], ByNode)
    assert loaded["momentum"].pop(2) is None
    assert {id: float(momentum) for id, momentum in loaded["momentum"].items()} == {1: 0.0, "1": 1.0}


def test_a_run_that_resumes_from_nothing_says_so(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    """The folder may be misspelt."""
    Federation(
        [CrashableNode(k) for k in range(3)], "ring", "median", checkpoint=Checkpoint(tmp_path, resume=True)
    ).train(1)
    assert f"no checkpoint {tmp_path / 'federation.safetensors'}" in caplog.text


def test_a_checkpoint_of_something_else_is_refused(tmp_path):
    Federation(
        [CrashableNode(0), CrashableNode(1), CrashableNode(2)], "ring", "median", 0, checkpoint=Checkpoint(tmp_path)
    ).train(1)
    for nodes, graph, defence, seed, message in [
        (3, "ring", "mean", 0, "aggregator 'median"),
        (3, "ring", "median", 1, "seed 0"),
        (4, "ring", "median", 0, "other node ids.*: 3"),
        (3, [(0, 1), (1, 2)], "median", 0, "another graph"),
    ]:
        federation = Federation(
            [CrashableNode(k) for k in range(nodes)],
            graph,
            defence,
            0,
            seed=seed,
            checkpoint=Checkpoint(tmp_path, resume=True),
        )
        with pytest.raises(FederationError, match=message):
            federation.train(1)
    for settings, message in (
        ({"resume": True}, "needs the folder"),
        ({"folder": tmp_path, "every": 0}, "every must be"),
    ):
        with pytest.raises(FederationError, match=message):
            Checkpoint(**settings)


RESUMABLE_RUN_SCRIPT = """
import asyncio, sys
from byzflow.federation import Checkpoint, Federation, Reports, Supervision, VirtualNode
from tests.federation.crashable_node import CrashableNode

folder, graph, crash_points = sys.argv[1:]
nodes = [CrashableNode(0, folder, (crash_points,) if crash_points else ()), CrashableNode(1)]
nodes += [VirtualNode(CrashableNode, 2, "train-eval", backend="process:")]
federation = Federation(
    nodes, graph, "momentum | centered_clipping(tau=1)", checkpoint=Checkpoint(folder, resume=True),
    supervision=Supervision(period=0),
    reports=Reports(sinks=[lambda report: print(federation[2]._backend.pid, flush=True)]),
)
async def main():
    async with federation:
        await federation.run(6 - len(federation.history))
        print([nodes[0].state(), nodes[1].state(), await federation[2].state()])
asyncio.run(main())
"""


@pytest.mark.slow
@pytest.mark.parametrize("graph", ["star", weekly_case("ring")])
def test_kill_9_of_the_whole_run_and_a_new_start_end_as_an_undisturbed_run(tmp_path, graph):
    def run_script(crash_points):
        command = [preloaded_python(), "-c", RESUMABLE_RUN_SCRIPT, str(tmp_path), graph, crash_points]
        return subprocess.run(command, capture_output=True, text=True, timeout=900)

    broken = run_script("honest_gradient:4")  # in the fourth round
    assert broken.returncode == -9
    pids = broken.stdout.split()
    assert len(pids) == 3
    deadline = time.monotonic() + 300
    while any(Path(f"/proc/{pid}").exists() for pid in pids):
        assert time.monotonic() < deadline
        time.sleep(0.1)
    resumed = run_script("")
    warnings = resumed.stderr.splitlines()  # that momentum is for updates, which gossip does not send
    assert (resumed.returncode, len(warnings)) == (0, graph == "ring"), warnings
    assert len(resumed.stdout.splitlines()) == 4  # three rounds, and the states
    undisturbed_nodes = [CrashableNode(k) for k in range(3)]
    Federation(undisturbed_nodes, graph, "momentum | centered_clipping(tau=1)").train(6)
    assert resumed.stdout.splitlines()[-1] == str([node.state() for node in undisturbed_nodes])


def write_forged_checkpoint(file: Path, tree: object) -> None:
    """A file whose digest is right, for anybody can make one, and whose values are not."""
    from safetensors.torch import save_file

    text = tree if isinstance(tree, str) else json.dumps(tree)
    save_file({}, file, {"format": FORMAT, "tree": text, "sha256": hash_tensors({}, text)})


@pytest.mark.parametrize(
    "tree", [{"model": {"$tensor": "7"}}, [1, 2], "{", "[" * 100_000, {"$array": "1"}], ids=range(5)
)
def test_a_forged_file_falls_back_to_the_one_before(tmp_path, tree):
    file = tmp_path / "state"
    save_state(file, {"round": 1})
    save_state(file, {"round": 2})
    write_forged_checkpoint(file, tree)
    with pytest.raises(CheckpointError, match=r"state .*not a checkpoint"):
        read_state_file(file)
    with pytest.warns(UserWarning, match=r"going on.*before"):
        assert load_state(file) == {"round": 1}


KILLED_SAVE_SCRIPT = """
import sys, os, torch
from byzflow.aggregation import state as memory
memory.os.fsync = lambda handle: os.kill(os.getpid(), 9)  # the file is whole, and has not its name
memory.save_state(sys.argv[1], {"x": torch.zeros(1000)})
"""


@pytest.mark.slow
def test_the_next_checkpoint_removes_files_of_a_killed_process(tmp_path):
    file = tmp_path / "state"
    for _ in range(2):
        assert subprocess.run([preloaded_python(), "-c", KILLED_SAVE_SCRIPT, str(file)]).returncode == -9
    assert len(list(tmp_path.iterdir())) == 1
    save_state(file, {"round": 1})
    assert [path.name for path in tmp_path.iterdir()] == ["state"]


def test_the_error_names_an_incomplete_checkpoint(tmp_path):
    Federation(
        [CrashableNode(0), CrashableNode(1), CrashableNode(2)], "ring", "median", checkpoint=Checkpoint(tmp_path)
    ).train(1)
    file = tmp_path / "federation.safetensors"
    whole = load_state(file)
    for changed in ({"nodes": 7}, {"history": "[[]]"}, {"graph": "{"}, {"memory": 3}):
        save_state(file, whole | changed)
        resumed = Federation(
            [CrashableNode(0), CrashableNode(1), CrashableNode(2)],
            "ring",
            "median",
            checkpoint=Checkpoint(tmp_path, resume=True),
        )
        with pytest.raises(CheckpointError, match=r"federation\.safetensors .*not a checkpoint"):
            resumed.train(1)
