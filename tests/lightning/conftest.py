"""One start of ranks for many scenarios; the tests look at what it wrote."""

from __future__ import annotations

import json
import os
import subprocess
from collections.abc import Callable
from functools import cache
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import pytest
import torch.distributed as dist

from tests.ports import LOOPBACK, choose_lightning_port
from tests.preloaded import LIGHTNING, preloaded_python
from tests.tiers import weekly_case

ROOT = Path(__file__).parents[2]
Found = dict[str, Any]
collect_ignore_glob = [] if find_spec("lightning") else ["test_*.py"]


def run_python(folder: Path, *arguments: str, python: str | None = None) -> str:
    """Run a Python that has imported Lightning already, or another one; its output."""
    paths = [str(ROOT), str(ROOT / "plugins"), str(ROOT / "strategies"), os.environ.get("PYTHONPATH", "")]
    variables = {
        "OMP_NUM_THREADS": "1",
        "GLOO_SOCKET_IFNAME": LOOPBACK,
        "PYTHONPATH": os.pathsep.join(filter(None, paths)),
    }
    variables |= choose_lightning_port()
    done = subprocess.run(
        [python or preloaded_python(LIGHTNING), *arguments], cwd=folder, env=os.environ | variables,
        stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, timeout=900,
    )  # fmt: skip
    assert done.returncode == 0, done.stdout[-6000:]
    return done.stdout


def run_ranks(folder: Path, ranks: int, module: str, *arguments: str, python: str | None = None) -> str:
    """Run a module on some ranks, see `tests.lightning.ranks`; its output. No process is left behind."""
    return run_python(folder, "-m", "tests.lightning.ranks", str(ranks), module, *arguments, python=python)


@pytest.fixture(scope="session")
def on_ranks(tmp_path_factory: pytest.TempPathFactory) -> Callable[..., Any]:
    """`on_ranks(ranks, module, *arguments)` runs a module of this folder, and returns the JSON that it wrote.

    The module gets the name of that file first. It runs once, also if it fails.
    """

    @cache
    def run(ranks: int, module: str, *arguments: str) -> Path | str:
        file = tmp_path_factory.mktemp("ranks") / "out.json"
        try:
            run_ranks(file.parent, ranks, f"tests.lightning.{module}", str(file), *arguments)
        except (AssertionError, subprocess.TimeoutExpired, pytest.fail.Exception) as error:
            return str(error)
        return file

    def written(*job: Any) -> Any:
        file = run(*job)
        assert isinstance(file, Path), file
        return json.loads(file.read_text())

    return written


@pytest.fixture(scope="session", params=[2, weekly_case(4)], ids=["2 ranks", "4 ranks"])
def matrix(request: pytest.FixtureRequest, on_ranks: Callable[..., Found]) -> Found:
    """Feature / mechanism -> what came out."""
    return on_ranks(request.param, "matrix", "matrix")["matrix"]


@pytest.fixture(scope="session")
def four(on_ranks: Callable[..., Found]) -> Found:
    """What four ranks found; one of two cannot be outvoted."""
    return on_ranks(4, "matrix", "protection", "steering", "hull", "uses", "modules", "example")


@pytest.fixture
def one_rank(monkeypatch):
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", LOOPBACK)
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    yield
    dist.destroy_process_group()
