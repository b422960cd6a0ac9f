"""Imports the libraries of peers.txt, skipping their `__init__`, which needs all their dependencies."""

import importlib
import re
import sys
import warnings
from functools import cache
from importlib.machinery import ModuleSpec
from importlib.metadata import distributions
from importlib.util import module_from_spec
from pathlib import Path
from types import ModuleType

FOLDER = Path(sys.prefix) / "peers"
PINS = dict(re.findall(r"^(\w+)==(\S+)$", Path(__file__).with_name("peers.txt").read_text(), re.MULTILINE))


@cache
def describe_missing_libraries() -> str:
    """Why the peers cannot be compared with; '' if they can."""
    versions = {distribution.name: distribution.version for distribution in distributions(path=[str(FOLDER)])}
    absent = [f"{name}=={version}" for name, version in PINS.items() if versions.get(name) != version]
    return f"{', '.join(absent)} not in {FOLDER}: `make test` installs them" if absent else ""


@cache
def import_other_library(name: str) -> ModuleType:
    """A module of a peer, such as "byzfl.aggregators"; the package around it is an empty one."""
    package = name.partition(".")[0]
    if package not in sys.modules:
        spec = ModuleSpec(package, None, is_package=True)
        spec.submodule_search_locations = [str(FOLDER / package)]
        sys.modules[package] = module_from_spec(spec)
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        return importlib.import_module(name)
