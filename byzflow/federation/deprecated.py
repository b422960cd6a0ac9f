"""Arguments and attributes of `Federation` in earlier releases."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from dataclasses import replace
from inspect import signature
from os import PathLike
from typing import Any

from byzflow.common.deprecation import Function, import_adapter, translate_arguments, warn_deprecated, warn_of_attribute
from byzflow.errors import MessageTimeout
from byzflow.federation.rounds.node_context import call_node

OLD_ARGUMENTS = {
    "rounds": {name: name for name in ["fraction", "quorum", "deadline", "patience", "weights", "sample_cap"]},
    "adversary": {"byzantine": "nodes", "knowledge": "knowledge", "update_byzantines": "receives"},
    "supervision": {"min_nodes": "min_nodes", "backend": "backend", "workers": "workers", "actor_pool": "pool"},
    "checkpoint": {"checkpoint": "folder", "checkpoint_every": "every", "resume": "resume"},
    "reports": {name: name for name in ["evaluate_every", "compare_digests", "sinks", "ledger"]},
}
"""Argument of `Federation` -> the old arguments that it replaces, each with the name of its field."""


def accept_flat_arguments(init: Function) -> Function:
    """Let `Federation` take the arguments of its earlier releases, and with them the exchange of that time."""
    parameters = signature(init).parameters

    def translate(name: str, kwargs: dict[str, Any]) -> dict[str, Any]:
        new = {key: kwargs.pop(key) for key in ("checkpoint", "supervision") if not _is_old_value(kwargs.get(key))}
        kwargs.pop("supervision", None)
        is_old_call = False
        for section, names in OLD_ARGUMENTS.items():
            if fields := {names[key]: kwargs.pop(key) for key in names.keys() & kwargs.keys()}:
                new_text = ", ".join(f"{key}=..." for key in fields)
                old_text = ", ".join(f"{key}=" for key, field in names.items() if field in fields)
                warn_deprecated(f"{old_text} of {name}", f"{section}={section.capitalize()}({new_text})")
                default = new.get(section, kwargs.get(section, parameters[section].default))
                new[section] = replace(default, **{key: value for key, value in fields.items() if value is not None})
                is_old_call = True
        if "defence" in kwargs:
            warn_deprecated(f"defence= of {name}", "aggregator=")
            new["aggregator"], is_old_call = kwargs.pop("defence"), True
        return ({"exchange": "gradients"} if is_old_call else {}) | kwargs | new

    old_names = {name for names in OLD_ARGUMENTS.values() for name in names} | {"defence", "supervision"}
    return translate_arguments(dict.fromkeys(old_names, ""), translate)(init)


def _is_old_value(value: Any) -> bool:
    return isinstance(value, str | PathLike | None)


class Federation:
    """Old attributes of `byzflow.Federation`."""

    @property
    def node_ids(self) -> tuple[Any, ...]:
        """The ids of all nodes."""
        return tuple(warn_of_attribute(self, "node_ids", "members").members)

    @property
    def num_nodes(self) -> int:
        """The number of nodes."""
        return len(warn_of_attribute(self, "num_nodes", "len(members)").members)

    @property
    def rule(self) -> str:
        """The aggregator with its f."""
        return str(warn_of_attribute(self, "rule", "aggregator").aggregator)

    @property
    def resources(self) -> Any:
        """A plan for how the nodes share this machine."""
        members = warn_of_attribute(self, "resources", "byzflow_compat.red.resources.plan").members
        return import_adapter("Federation.resources")(len(members))

    async def pull_version(
        self, ids: Sequence[Any] | None = None, timeout: float | None = None
    ) -> list[dict[str, Any]]:
        """Return the current model of these nodes, or of all, each as {"model": vector}."""
        nodes: Any = warn_of_attribute(self, "pull_version()", "federation[id].get_parameters()")
        requests = (call_node(nodes[id], "get_parameters") for id in (nodes.members if ids is None else ids))
        try:
            async with asyncio.timeout(timeout):
                return [{"model": model} for model in await asyncio.gather(*requests)]
        except TimeoutError:
            raise MessageTimeout(f"not all nodes gave their models within {timeout:g} seconds") from None
