"""Reads the audits and the state files of earlier releases, which the lowest layers open."""

from collections.abc import Callable, Mapping
from typing import Any

MIN_SUSPICION = 0.5
"""This marks a suspect in the audits up to 0.2, which compared no updates."""


def upgrade_audit(line: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return a line of an audit with today's keys."""
    if "suspects" in line:
        return line
    scores = {node: figures["suspicion"] for node, figures in line["nodes"].items() if "suspicion" in figures}
    suspects = {node: f"suspicion {score:.2f}" for node, score in scores.items() if (score or 0) >= MIN_SUSPICION}
    return {"votes": 0, **line, "suspects": suspects if scores else None}


def decode_bare_tensors(tensors: Mapping[str, Any], make_table: Callable[[], Any]) -> dict[str, Any]:
    """Return the state in a file of the first release, whose tensors' names say where they belong."""
    state: dict[str, Any] = {}
    for key, tensor in tensors.items():
        name, node, kind, leaf = key.split("\x1f")
        value = tensor.numpy() if kind == "array" else tensor if kind == "tensor" else tensor.item()
        parent: dict[Any, Any] = state.setdefault(name, make_table()) if node else state
        slot: int | str = int(node) if node else name
        if leaf:
            parent.setdefault(slot, {})[leaf] = value
        else:
            parent[slot] = value
    return state


def decode_table(table: Mapping[str, Any], decode: Callable[[Any], Any]) -> dict[Any, Any]:
    """Return a table by node of format 2 or 3. It has pairs of a node and its entry, or all vectors in one tensor."""
    if "$vectors" not in table:
        return {node: decode(entry) for node, entry in table["$nodes"]}
    vectors = [part.clone() if len(part) else None for part in decode(table["$vectors"]).split(table["lengths"])]
    return dict(zip(table["$nodes"], vectors, strict=True))
