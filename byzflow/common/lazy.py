"""Public names that are imported at their first use, so that `byzflow --help` need not wait for torch."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from importlib import import_module
from typing import Any

from byzflow.common.deprecation import find_successor


def exports(package: str, homes: Mapping[str, str]) -> tuple[list[str], Callable[[str], Any], Callable[[], list[str]]]:
    """Return `__all__`, `__getattr__` and `__dir__` for a package.

    `homes` maps each module to its public names. The name of the module itself stands for the module.
    """
    home_of = {name: home for home, names in homes.items() for name in names.split()}

    def get(name: str) -> Any:
        if name not in home_of:
            return find_successor(package, name)
        home = import_module(f"{package}.{home_of[name]}")
        return home if name == home_of[name] else getattr(home, name)

    return sorted(home_of), get, lambda: sorted(home_of)
