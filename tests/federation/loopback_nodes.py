"""One configuration as `byzflow run` trains it, and as nodes on loopback in one event loop."""

import asyncio
from collections.abc import Iterable, Mapping
from typing import Any

from byzflow.config import schemas
from byzflow.config.config import Config, parse_config
from byzflow.config.deployment import deploy
from byzflow.federation.processes.deployment import Deployment
from byzflow.federation.processes.node_process import NodeProcess, Outcome
from byzflow.federation.processes.process_roles import make_process
from tests.ports import free_port

TINY_SETTINGS = {
    "federation.rounds": 2, "federation.deadline": 200.0, "federation.patience": 200.0, "nodes.count": 4,
    "model.name": "softmax", "data.name": "synthetic", "data.train": 120, "data.test": 40, "data.features": 4,
    "data.classes": 3, "training.batch_size": 8, "attack.knowledge": "own", "server.host": "127.0.0.1",
    "server.bind_host": "127.0.0.1", "federation.seed": 0,
}  # fmt: skip


def make_config(values: Mapping[str, Any]) -> Config:
    """Return TINY_SETTINGS with these dotted keys, and with free ports. None removes a key."""
    data: dict[str, dict[str, Any]] = {}
    for key, value in {**TINY_SETTINGS, "server.port": free_port(), **values}.items():
        section, name = key.split(".")
        if value is not None:
            data.setdefault(section, {})[name] = value
    count = parse_config(data, "test").nodes.count
    address = {"host": "127.0.0.1", "bind_host": "127.0.0.1"}
    data["nodes"]["addresses"] = {id: {**address, "port": free_port()} for id in range(count)}
    return parse_config(data, "test")


def make_deployment(config: Config) -> Deployment:
    return deploy(config, schemas.resolve_topology(config))


def make_processes(deployment: Deployment, **options: Any) -> dict[Any, NodeProcess]:
    return {id: make_process(deployment, id, **options) for id in deployment.run.at(0).nodes}


async def run_processes(processes: Iterable[NodeProcess]) -> dict[Any, Outcome]:
    """Start each node when those before it listen, so that none has to dial twice."""
    tasks = {}
    async with asyncio.timeout(300), asyncio.TaskGroup() as group:
        for process in processes:
            opened = asyncio.Event()
            process.on_open = opened.set
            tasks[process.id] = group.create_task(process.run())
            if process.writes_metrics:
                await opened.wait()
    return {id: task.result() for id, task in tasks.items()}
