"""Fixtures that start the ranks once for many scenarios, and give their reports to the tests."""

import json
import subprocess
from collections.abc import Callable, Iterator
from functools import cache
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import pytest
import torch.distributed as dist

from tests.lightning.ranks import make_environment
from tests.lightning.shared_ranks import stop_ranks
from tests.ports import LOOPBACK
from tests.preloaded import LIGHTNING, preloaded_python

ROOT = Path(__file__).parents[2]
collect_ignore_glob = [] if find_spec("lightning") else ["test_*.py"]


def run_python(folder: Path, *arguments: str, python: str | None = None) -> str:
    """Run a Python that has imported Lightning already, or another one; its output."""
    process = subprocess.run(
        [python or preloaded_python(LIGHTNING), *arguments], cwd=folder, env=make_environment(),
        stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, timeout=900,
    )  # fmt: skip
    assert process.returncode == 0, process.stdout[-6000:]
    return process.stdout


def run_ranks(folder: Path, ranks: int, module: str, *arguments: str, python: str | None = None) -> str:
    """Run a module on some ranks, see `tests.lightning.ranks`; its output. No process is left behind."""
    return run_python(folder, "-m", "tests.lightning.ranks", str(ranks), module, *arguments, python=python)


@pytest.fixture(scope="session")
def run_on_ranks(tmp_path_factory: pytest.TempPathFactory) -> Callable[..., Any]:
    """`run_on_ranks(ranks, module, *arguments)` runs a module of this folder, and returns its JSON report.

    The module gets the name of that file first. It runs once, also if it fails.
    """

    @cache
    def run_module_once(ranks: int, module: str, *arguments: str) -> Path | str:
        file = tmp_path_factory.mktemp("ranks") / "out.json"
        try:
            run_ranks(file.parent, ranks, f"tests.lightning.{module}", str(file), *arguments)
        except (AssertionError, subprocess.TimeoutExpired, pytest.fail.Exception) as error:
            return str(error)
        return file

    def read_report(*job: Any) -> Any:
        file = run_module_once(*job)
        assert isinstance(file, Path), file
        return json.loads(file.read_text())

    return read_report


@pytest.fixture(scope="module", autouse=True)
def _stop_shared_ranks() -> Iterator[None]:
    yield
    stop_ranks()


@pytest.fixture
def single_rank_group(monkeypatch):
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", LOOPBACK)
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    yield
    dist.destroy_process_group()
