"""The keys of nested tables, as a configuration and Flower's run-config write them."""

from collections.abc import Mapping
from typing import Any


def flatten_keys(data: Mapping[str, Any], prefix: str = "") -> list[tuple[str, Any]]:
    """Return nested tables as dotted keys with their values."""
    items: list[tuple[str, Any]] = []
    for key, value in data.items():
        if isinstance(value, Mapping):
            items += flatten_keys(value, f"{prefix}{key}.")
        else:
            items.append((f"{prefix}{key}", value))
    return items
