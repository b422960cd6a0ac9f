"""Sweeps and federations on a Ray cluster of two nodes that runs already: they go on when a node dies."""

import fcntl
import json
import os
import subprocess
import sys
import tempfile
from importlib.util import find_spec
from pathlib import Path

import pytest

from byzflow.errors import ActorError
from tests.actors.ray_cluster import run_two_node_cluster

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(find_spec("ray") is None, reason="Ray is not installed"),
]
SWEEP = """
federation.rounds = 1
nodes.count = 3
data.name = "mine:load"
model.name = "softmax"
sweep.each."aggregation.aggregator" = ["mean", "median"]
sweep.mean."federation.seed" = [0, 1]
"""
GATED_DATA_MODULE = """
import fcntl, os, sys, torch

def load():
    if "ray" in sys.modules:  # on a worker
        with open("began", "w") as began:
            began.write(f"{os.getpid()}\\n")
        with open("gate") as gate:
            fcntl.flock(gate, fcntl.LOCK_SH)
    x, y = torch.randn(60, 4), torch.arange(60) % 3
    return x, y, x, y
"""


@pytest.mark.weekly
def test_runs_queue_and_move_when_a_node_dies(tmp_path: Path) -> None:
    (tmp_path / "sweep.toml").write_text(SWEEP)
    (tmp_path / "mine.py").write_text(GATED_DATA_MODULE)
    os.mkfifo(tmp_path / "began")
    command = [sys.executable, "-c", "from byzflow.cli import main; main()"]
    command += ["sweep", "sweep.toml", "--on", "ray:", "--jobs", "4", "--json"]
    with (
        tempfile.TemporaryDirectory(prefix="ray", dir="/tmp") as folder,
        open(tmp_path / "gate", "w") as gate,
        open(os.open(tmp_path / "began", os.O_RDWR)) as began,
    ):
        fcntl.flock(gate, fcntl.LOCK_EX)
        with run_two_node_cluster(Path(folder)) as cluster:
            pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
            with subprocess.Popen(command, cwd=tmp_path, env=cluster.environment, text=True, **pipes) as sweep:
                first = {began.readline(), began.readline()}  # a run on each node; two wait
                cluster.kill_worker_node()
                fcntl.flock(gate, fcntl.LOCK_UN)
                output, stderr = sweep.communicate()
                assert sweep.returncode == 0, stderr
    runs = [json.loads(line) for line in output.splitlines()]
    assert len(first) == 2
    assert [run["error"] for run in runs] == [None] * 4
    assert len({run["id"] for run in runs}) == 4


FEDERATION = """
federation.topology = "mesh"
federation.rounds = 5
federation.program = "gated:exchange"
nodes.count = 4
nodes.backend = "{backend}"
nodes.workers = 2
data.name = "synthetic"
aggregation.aggregator = "median"
metrics.file = "{file}.jsonl"
"""
GATED_EXCHANGE_MODULE = """
gate = iter(["round 2\\n"])

async def exchange(node):
    while (t := await node.turn()) is not None:
        for line in gate if t == 2 else ():  # once, by the first node
            with open("reached", "w") as reached:
                reached.write(line)
            open("go").close()  # waits
        model = await node.train(t)
        await node.send(node.receivers(t), "model", model, t)
        models = await node.recv("model", t, node.senders(t))
        await node.adopt(await node.aggregate(t, models, model), t)
"""


@pytest.mark.weekly
def test_nodes_of_a_federation_move_when_their_machine_dies(tmp_path: Path) -> None:
    """Each processor has a worker with two nodes. Then one processor dies, and all nodes live on the other."""
    (tmp_path / "gated.py").write_text(GATED_EXCHANGE_MODULE)
    for pipe in ("reached", "go"):
        os.mkfifo(tmp_path / pipe)
    command = [sys.executable, "-c", "from byzflow.cli import main; main()", "run"]
    with tempfile.TemporaryDirectory(prefix="ray", dir="/tmp") as folder, run_two_node_cluster(Path(folder)) as cluster:
        for file, backend in {"ray": "ray:", "here": "inline"}.items():
            (tmp_path / f"{file}.toml").write_text(FEDERATION.format(backend=backend, file=file))
            pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
            with subprocess.Popen(
                [*command, f"{file}.toml"], cwd=tmp_path, env=cluster.environment, text=True, **pipes
            ) as run:
                assert (tmp_path / "reached").read_text() == "round 2\n"
                if backend == "ray:":
                    cluster.kill_worker_node()
                (tmp_path / "go").write_text("")
                output, _ = run.communicate()
                assert run.returncode == 0, output
    ray_reports, inline_reports = (
        [json.loads(line) for line in (tmp_path / f"{file}.jsonl").read_text().splitlines()] for file in ("ray", "here")
    )
    assert any("restarted" in event for report in ray_reports for event in report["events"].values())
    assert [report["metrics"] for report in ray_reports] == [report["metrics"] for report in inline_reports]


@pytest.mark.skipif(os.getuid() != 0, reason="only root can give a file to another user")
def test_the_cluster_of_another_user_is_not_joined(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    import ray
    from ray._private import utils

    from byzflow_ray import cluster

    joined: list[str] = []
    file = tmp_path / "ray_current_cluster"
    file.write_text("127.0.0.1:9")
    monkeypatch.delenv("RAY_ADDRESS", raising=False)
    monkeypatch.setattr(utils, "get_ray_address_file", lambda folder: str(file))
    monkeypatch.setattr(ray, "is_initialized", lambda: False)
    monkeypatch.setattr(ray, "init", lambda address, **options: joined.append(address))
    monkeypatch.setattr(cluster, "restrict_next_cluster", lambda: joined.append("closed"))
    os.chown(file, 4321, -1)
    assert cluster.join_cluster()
    assert joined == ["closed", "local"]
    os.chown(file, 0, -1)
    with pytest.raises(ActorError, match=r"no Ray cluster.*[0-9.]+:9: "):
        cluster.join_cluster()
