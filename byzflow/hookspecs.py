"""The hooks by which plugins provide operators, backends and schemas.

A plugin is a module named by an entry point of the group `byzflow`. Its hooks are plain functions marked by
`@byzflow.hookimpl`:

    @byzflow.hookimpl
    def byzflow_aggregators():
        return [MyRule]
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import pluggy

from byzflow.common.type_hints import read_signature

if TYPE_CHECKING:
    from byzflow.operators import Attack, Operator, PreAggregator

hookspec = pluggy.HookspecMarker("byzflow")
hookimpl = pluggy.HookimplMarker("byzflow")


@dataclass(frozen=True)
class Schema:
    """A named function `make(config)` or `make(config, log)` that returns a `Federation` or a result."""

    name: str
    make: Callable[..., Any]
    aliases: tuple[str, ...] = ()

    def __call__(self, config: Any, log: Any = None) -> Any:
        """Call `make`. `log` is a logger for functions that take one."""
        if len(read_signature(self.make).parameters) < 2:
            return self.make(config)
        return self.make(config, logging.getLogger("byzflow") if log is None else log)


@hookspec
def byzflow_aggregators() -> list[type[Operator]]:
    """Return operator classes that aggregate n rows into one."""
    return []


@hookspec
def byzflow_preaggregators() -> list[type[PreAggregator]]:
    """Return operator classes that turn n rows into m, for the next stage of a chain."""
    return []


@hookspec
def byzflow_attacks() -> list[type[Attack]]:
    """Return operator classes that compute f Byzantine rows from h honest ones."""
    return []


@hookspec
def byzflow_backends() -> list[type[Any]]:
    """Return subclasses of `byzflow.actors.Backend`. Each serves worker URLs that begin with its `scheme`."""
    return []


@hookspec
def byzflow_schemas() -> list[Schema]:
    """Return federation types, which the config key `federation.schema` selects."""
    return []
