"""Runs of nodes for tests: in one event loop over real links on this host, or in processes of their own."""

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
NODE_COMMAND = [sys.executable, "-c", "from byzflow.cli import main; main()", "node"]
ENVIRONMENT = os.environ | {
    "PYTHONPATH": os.pathsep.join([str(ROOT), *filter(None, sys.path)]),
    "PATH": os.pathsep.join([str(Path(sys.executable).parent), os.environ["PATH"]]),
    "PYTHON": sys.executable,
    "OMP_NUM_THREADS": "1",
}


def make_star_settings(port: int, honest: int = 3, byzantine: int = 0, **sections: Any) -> dict[str, Any]:
    """Return the settings of a star whose nodes exchange gradients. `sections` add or replace keys."""
    settings: dict[str, Any] = {
        "federation": {"rounds": 4, "deadline": 5.0, "patience": 20.0, "exchange": "gradients"},
        "server": {"host": "127.0.0.1", "port": port, "bind_host": "127.0.0.1"},
        "nodes": {"count": honest + byzantine, "byzantine": byzantine},
        "training": {"lr": 0.05, "momentum": 0.9, "batch_size": 16},
        "data": {"name": "synthetic"},
        "model": {"name": "softmax"},
        "aggregation": {"aggregator": "median", "f": 1},
        "attack": {"name": "ipm(tau=1)", "knowledge": "own"},
    }
    for section, values in sections.items():
        settings[section] = settings.get(section, {}) | values
    return settings


def make_gossip_settings(honest: int = 4, byzantine: int = 0, **sections: Any) -> dict[str, Any]:
    """Return the settings of a graph without a server. `sections` add or replace keys."""
    count = honest + byzantine
    settings: dict[str, Any] = {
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
    for section, values in sections.items():
        settings[section] = settings.get(section, {}) | values
    return settings


def create_trusted_keys(folder: Path, *names: str) -> dict[str, Path]:
    """The folder of keys of each node; all of them trust each other."""
    keys_by_name = {name: Keys.new(name, folder / name) for name in names}
    for own_keys in keys_by_name.values():
        for name, other_keys in keys_by_name.items():
            if other_keys is not own_keys:
                own_keys.trust(name, other_keys.certificate)
    return {name: keys.folder for name, keys in keys_by_name.items()}


def make_deployment_from_settings(settings: dict[str, Any]) -> Deployment:
    config = convert_to_struct(settings, Config, "the file")
    return deploy(config, schemas.resolve_topology(config))


async def run_star(
    settings: dict[str, Any], workers: Sequence[int] | None = None, sinks: Sequence[Sink] = ()
) -> tuple[Server, list[Outcome]]:
    """Run the server and `workers`, by default all. The server's reports go to the sinks."""
    deployment = make_deployment_from_settings(settings)
    server = Server(deployment, sinks=sinks)
    ids = range(settings["nodes"]["count"]) if workers is None else workers
    async with asyncio.timeout(300), asyncio.TaskGroup() as group:
        group.create_task(server.run())
        outcomes = [group.create_task(Worker(deployment, id).run()) for id in ids]
    return server, [task.result() for task in outcomes]


def has_equal_digests(report: RoundReport) -> bool:
    """Return whether all nodes that reported a digest have the same model."""
    return len(report.digests) == 1


def write_settings(settings: dict[str, Any], path: Path) -> Path:
    """Write the settings as JSON."""
    path.write_text(json.dumps(settings))
    return path


@contextmanager
def start_node_process(*arguments: Any, output: int = subprocess.PIPE) -> Iterator[subprocess.Popen[str]]:
    """A node in a process of its own, killed in the end. It stops once a pipe is full that nobody reads."""
    command = [preloaded_python(), *NODE_COMMAND[1:], *map(str, arguments)]
    with subprocess.Popen(command, env=ENVIRONMENT, stdout=output, stderr=subprocess.STDOUT, text=True) as child:
        try:
            yield child
        finally:
            child.kill()


def read_metrics_lines(file: Path) -> list[dict[str, Any]]:
    """The lines of a metrics file that are whole."""
    text = file.read_text() if file.exists() else ""
    return [json.loads(line) for line in text.splitlines(keepends=True) if line.endswith("\n")]


def block_until(condition: Any, seconds: float = 300) -> None:
    """Block until `condition()` is true."""
    end = time.monotonic() + seconds
    while not condition():
        assert time.monotonic() < end, "it did not come true"
        time.sleep(0.02)


async def wait_until(condition: Any) -> None:
    """Wait until `condition()` is true, while the other tasks run."""
    async with asyncio.timeout(300):
        while not condition():
            await asyncio.sleep(0.001)


def compute_simulated_digest(settings: dict[str, Any]) -> str:
    """The digest to which `byzflow run` brings all nodes of the same file."""
    config = convert_to_struct(
        settings | {"metrics": settings.get("metrics", {}) | {"digests": True}}, Config, "the file"
    )
    history = schemas.find_schema(config)(config).train(config.federation.rounds)
    (digest,) = history[-1].digests
    return digest
