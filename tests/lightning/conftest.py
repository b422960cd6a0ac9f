"""Fixtures that start the ranks once for many scenarios, and give their reports to the tests."""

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
Report = dict[str, Any]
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
    process = subprocess.run(
        [python or preloaded_python(LIGHTNING), *arguments], cwd=folder, env=os.environ | variables,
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


@pytest.fixture(scope="session", params=[2, weekly_case(4)], ids=["2 ranks", "4 ranks"])
def feature_reports(request: pytest.FixtureRequest, run_on_ranks: Callable[..., Report]) -> Report:
    """The comparison with plain DDP, by "feature / mechanism"."""
    return run_on_ranks(request.param, "feature_matrix", "matrix")["matrix"]


@pytest.fixture(scope="session")
def four_rank_reports(run_on_ranks: Callable[..., Report]) -> Report:
    """The reports of the scenarios with a faulty rank. With two ranks, the healthy one would have no majority."""
    return run_on_ranks(4, "feature_matrix", "protection", "decisions", "bounds", "scenarios", "modules", "example")


@pytest.fixture
def single_rank_group(monkeypatch):
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", LOOPBACK)
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    yield
    dist.destroy_process_group()
