"""Install plugin packages into a temporary folder, for one test."""

import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

import byzflow

PLUGIN_TEMPLATE = """
import byzflow
from dataclasses import dataclass

@dataclass(frozen=True)
class Rule(byzflow.CoordinateWise):
    name = {name!r}
    def columns(self, x):
        return x[0]

@byzflow.hookimpl
def {hook}():
    return [Rule]
"""


@pytest.fixture
def temp_site_packages(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """A folder that this process finds packages in, and forgets afterwards."""
    monkeypatch.syspath_prepend(tmp_path)
    byzflow.installed.cache_clear()
    yield tmp_path
    byzflow.installed.cache_clear()
    for module in {file.stem for file in tmp_path.glob("*.py")} & set(sys.modules):
        del sys.modules[module]


def install_plugin(site: Path, package: str, source: str, point: str = "") -> None:
    """A package of one module, with metadata as pip leaves it."""
    module = package.replace("-", "_")
    (site / f"{module}.py").write_text(source)
    info = site / f"{module}-1.0.dist-info"
    info.mkdir()
    (info / "METADATA").write_text(f"Metadata-Version: 2.1\nName: {package}\nVersion: 1.0\n")
    (info / "entry_points.txt").write_text(f"[byzflow]\n{point or module} = {module}\n")


def make_plugin_source(name: str, hook: str = "byzflow_aggregators") -> str:
    return PLUGIN_TEMPLATE.format(name=name, hook=hook)
