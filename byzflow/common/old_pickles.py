"""Objects in old pickles get the attributes of today. `renamed.PICKLED_CLASSES` finds their classes."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Mapping
from typing import Any

from byzflow.common.attributes import get_attributes as get_attributes
from byzflow.common.attributes import set_attributes as set_attributes
from byzflow.upgrade.states import RemovedPart as RemovedPart


def make_setstate(renamed: Mapping[str, str] | None = None, **added: Any) -> Callable[[Any, Any], None]:
    """Return a `__setstate__` that also takes the state of earlier releases.

    `renamed` maps old attributes to new ones. `added` has values for attributes that an old state lacks.
    A missing field of a dataclass gets its default.
    """
    successors = renamed or {}

    def set_state(instance: Any, state: Any) -> None:
        attributes, slots = state if isinstance(state, tuple) else (state, {})
        values = added | {successors.get(name, name): value for name, value in {**(attributes or {}), **slots}.items()}
        for field in dataclasses.fields(instance) if dataclasses.is_dataclass(instance) else ():
            if field.name not in values and field.default_factory is not dataclasses.MISSING:
                values[field.name] = field.default_factory()
        for name, value in values.items():
            object.__setattr__(instance, name, value)

    return set_state


def convert_round_state(state: dict[str, Any], filter_reason: str) -> dict[str, Any]:
    """Up to version 0.12, only the reason of an exclusion showed that a filter had dropped the update."""
    filtered = [name for name, reason in state.get("exclusions", {}).items() if filter_reason in reason]
    return {"filtered": filtered} | state
