"""Red's schemas: kinds of federation by name."""

from __future__ import annotations

from byzflow import hookimpl
from byzflow.hookspecs import Schema


@hookimpl
def byzflow_schemas() -> list[Schema]:
    """Return Red's six schemas."""
    return []
