"""The pinned versions install on each Python that the package accepts. Otherwise, pip searches for a long time."""

import re
import tomllib
from importlib.metadata import distributions
from pathlib import Path

import pytest
from packaging.specifiers import SpecifierSet
from packaging.utils import canonicalize_name

ROOT = Path(__file__).parents[2]


@pytest.mark.medium
def test_the_pinned_versions_accept_the_oldest_python():
    oldest = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["requires-python"].removeprefix(">=")
    lines = re.findall(r"^(\S+)==(\S+)$", (ROOT / "constraints.txt").read_text(), re.MULTILINE)
    pins = {canonicalize_name(name): version for name, version in lines}
    installed = [package.metadata for package in distributions()]
    pinned = [package for package in installed if pins.get(canonicalize_name(package["Name"])) == package["Version"]]
    bounds = {package["Name"]: SpecifierSet(package.get("Requires-Python", "")) for package in pinned}
    assert bounds
    assert {name: str(bound) for name, bound in bounds.items() if oldest not in bound} == {}
