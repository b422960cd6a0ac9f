"""Runs of nodes for tests: in one event loop over real links on this host, or in processes of their own."""

from __future__ import annotations

import asyncio
import json
import os
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from byzflow.config import schemas
from byzflow.config.config import Config
from byzflow.config.deployment import deploy
from byzflow.config.typed_file import convert_to_struct
from byzflow.federation.processes.deployment import Deployment
from byzflow.federation.processes.node_process import Outcome
from byzflow.federation.processes.process_roles import Server, Worker
from byzflow.federation.round_report import RoundReport, Sink
from byzflow.transport.keys import Keys
from tests.ports import free_port
from tests.preloaded import preloaded_python

ROOT = Path(__file__).parents[2]
NODE = [sys.executable, "-c", "from byzflow.cli import main; main()", "node"]
ENVIRONMENT = os.environ | {
    "PYTHONPATH": os.pathsep.join([str(ROOT), *filter(None, sys.path)]),
    "PATH": os.pathsep.join([str(Path(sys.executable).parent), os.environ["PATH"]]),
    "PYTHON": sys.executable,
    "OMP_NUM_THREADS": "1",
}


def nodes(port: int, honest: int = 3, byzantine: int = 0, **more: Any) -> dict[str, Any]:
    """A file of a star, as plain data, whose nodes exchange gradients; further keys are added to what is there."""
    plain: dict[str, Any] = {
        "federation": {"rounds": 4, "deadline": 5.0, "patience": 20.0, "exchange": "gradients"},
        "server": {"host": "127.0.0.1", "port": port, "bind_host": "127.0.0.1"},
        "nodes": {"count": honest + byzantine, "byzantine": byzantine},
        "training": {"lr": 0.05, "momentum": 0.9, "batch_size": 16},
        "data": {"name": "synthetic"},
        "model": {"name": "softmax"},
        "aggregation": {"aggregator": "median", "f": 1},
        "attack": {"name": "ipm(tau=1)", "knowledge": "own"},
    }
    for section, values in more.items():
        plain[section] = plain.get(section, {}) | values
    return plain


def network(honest: int = 4, byzantine: int = 0, **more: Any) -> dict[str, Any]:
    """A file of a graph without a server, as plain data; further keys are added to what is there."""
    count = honest + byzantine
    plain: dict[str, Any] = {
        "federation": {"topology": "full", "rounds": 5, "deadline": 5.0, "patience": 20.0},
        "nodes": {
            "count": count,
            "byzantine": byzantine,
            "addresses": {id: {"host": "127.0.0.1", "port": free_port()} for id in range(count)},
        },
        "training": {"lr": 0.2, "momentum": 0.9, "batch_size": 16},
        "data": {"name": "synthetic"},
        "model": {"name": "softmax"},
        "aggregation": {"aggregator": "median", "f": 1},
        "attack": {"knowledge": "own"},
    }
    for section, values in more.items():
        plain[section] = plain.get(section, {}) | values
    return plain


def keyring(folder: Path, *names: str) -> dict[str, Path]:
    """The folder of keys of each node; all of them trust each other."""
    made = {name: Keys.new(name, folder / name) for name in names}
    for one in made.values():
        for name, other in made.items():
            if other is not one:
                one.trust(name, other.certificate)
    return {name: each.folder for name, each in made.items()}


def setup(plain: dict[str, Any]) -> Deployment:
    """The run of a file."""
    config = convert_to_struct(plain, Config, "the file")
    return deploy(config, schemas.resolve_topology(config))


async def star(
    plain: dict[str, Any], workers: Sequence[int] | None = None, sinks: Sequence[Sink] = ()
) -> tuple[Server, list[Outcome]]:
    """A whole run; `workers` take part, all of the file unless said. The server's reports go to the sinks."""
    made = setup(plain)
    server = Server(made, sinks=sinks)
    ids = range(plain["nodes"]["count"]) if workers is None else workers
    async with asyncio.timeout(300), asyncio.TaskGroup() as group:
        group.create_task(server.run())
        outcomes = [group.create_task(Worker(made, id).run()) for id in ids]
    return server, [each.result() for each in outcomes]


def equal(report: RoundReport) -> bool:
    """If all who told their model's digest had the same."""
    return len(report.digests) == 1


def write(plain: dict[str, Any], path: Path) -> Path:
    """A file of nodes, as JSON."""
    path.write_text(json.dumps(plain))
    return path


@contextmanager
def process(*arguments: Any, output: int = subprocess.PIPE) -> Iterator[subprocess.Popen[str]]:
    """A node in a process of its own, killed in the end. It stops once a pipe is full that nobody reads."""
    command = [preloaded_python(), *NODE[1:], *map(str, arguments)]
    with subprocess.Popen(command, env=ENVIRONMENT, stdout=output, stderr=subprocess.STDOUT, text=True) as running:
        try:
            yield running
        finally:
            running.kill()


def rounds_in(file: Path) -> list[dict[str, Any]]:
    """The lines of a metrics file that are whole."""
    text = file.read_text() if file.exists() else ""
    return [json.loads(line) for line in text.splitlines(keepends=True) if line.endswith("\n")]


def until(true: Any, seconds: float = 300) -> None:
    """Wait for it."""
    end = time.monotonic() + seconds
    while not true():
        assert time.monotonic() < end, "it did not come true"
        time.sleep(0.02)


async def eventually(true: Any) -> None:
    """Wait for it, while the other tasks run."""
    async with asyncio.timeout(300):
        while not true():
            await asyncio.sleep(0.001)


def in_one_process(plain: dict[str, Any]) -> str:
    """The digest to which `byzflow run` brings all nodes of the same file."""
    config = convert_to_struct(plain | {"metrics": plain.get("metrics", {}) | {"digests": True}}, Config, "the file")
    history = schemas.find_schema(config)(config).train(config.federation.rounds)
    (digest,) = history[-1].digests
    return digest
