"""Nodes with files of their own, in one event loop over real links on this host."""

import asyncio
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from byzflow.config import config, schemas
from byzflow.config.deployment import deploy
from byzflow.federation.processes.node_process import NodeProcess, Outcome
from byzflow.federation.processes.process_roles import make_process
from tests.ports import free_port

SITES_FOLDER = Path(__file__).parents[1] / "data" / "inputs" / "tables" / "sites"
DEFAULT_KEYS = SITES_FOLDER / "default_keys.toml"
"""As sites.toml, but without `data.person`."""


class SiteRun:
    """The run of sites.toml with further settings. `lines` has the log of each node."""

    def __init__(self, folder: Path, *overrides: str, peers: int = 0, file: Path = SITES_FOLDER / "sites.toml") -> None:
        self.file = file
        self.model = folder / "model.safetensors"
        self.overrides = [f"server.port={free_port()}", f"model.file={self.model}", "federation.patience=300"]
        for node in range(peers):
            self.overrides += [f"nodes.addresses.{node}.host=127.0.0.1", f"nodes.addresses.{node}.port={free_port()}"]
        self.overrides += overrides
        self.lines: dict[Any, list[str]] = {}

    def process(self, node: Any, file: str | Path, *overrides: str, **options: Any) -> NodeProcess:
        """Return the process of a node that reads this data file, without starting it."""
        settings = config.load(self.file, [*self.overrides, f"data.name={SITES_FOLDER / file}", *overrides])
        deployment = deploy(settings, schemas.resolve_topology(settings))
        return make_process(deployment, node, say=self.lines.setdefault(node, []).append, **options)

    def run(self, files: Mapping[Any, str | Path], *overrides: str) -> dict[Any, Outcome]:
        """Run one node for each data file, and return their outcomes."""
        return self.finish({node: self.process(node, file, *overrides) for node, file in files.items()})

    def finish(self, processes: Mapping[Any, NodeProcess]) -> dict[Any, Outcome]:
        """Run these processes to their end, and return their outcomes."""
        return asyncio.run(run_processes_to_end(processes))


async def run_processes_to_end(processes: Mapping[Any, NodeProcess]) -> dict[Any, Outcome]:
    async with asyncio.timeout(300):
        outcomes = await asyncio.gather(*(process.run() for process in processes.values()))
    return dict(zip(processes, outcomes, strict=True))
