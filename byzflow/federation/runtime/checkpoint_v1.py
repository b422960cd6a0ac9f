"""Reads checkpoints of format 1, whose mappings had JSON for keys."""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any

from byzflow.aggregation.state import ByNode


def upgrade_checkpoint(saved: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return the state of a federation, or of a server among processes, in the newest format."""
    if "round" in saved:
        server = {name: saved[name] for name in ("vector", "velocity") if name in saved}
        return {"rounds": saved["round"], "server": server, "memory": _upgrade_memory(saved["memory"])}
    if "rule" not in saved:
        return saved
    graph, history = (json.loads(saved[name] or "null") for name in ("graph", "history"))
    velocities = [entry for entry in saved["nodes"].values() if "velocity" in entry]  # updates leave none
    parts = ("nodes", "edges", "directed", "version", "weights")
    columns = ("round", "seconds", "connected", "metrics", "events", "problem")
    return {
        "rounds": saved["rounds"],
        "seed": saved["seed"],
        "aggregator": saved["rule"],
        **({"exchange": "gradients"} if velocities else {}),
        "lost": ByNode(dict.fromkeys(json.loads(saved["ids"]), "") | dict(json.loads(saved["lost"]))),
        "graph": json.dumps([graph[part] for part in parts]) if graph else "",
        "nodes": _decode_node_keys(saved["nodes"]),
        "server": saved["server"] or None,
        "memory": ByNode({node: _upgrade_memory(entry) for node, entry in _decode_node_keys(saved["memory"]).items()}),
        "history": json.dumps([[entry[column] for column in columns] for entry in history]),
    }


def _decode_node_keys(entries: Mapping[str, Any]) -> ByNode:
    return ByNode({json.loads(node): entry for node, entry in entries.items()})


def _upgrade_memory(state: Mapping[str, Any]) -> dict[str, Any]:
    """Return the state of an aggregator: each part is for "all" nodes, or has an entry for each."""
    return {name: part["all"] if "all" in part else _decode_node_keys(*part.values()) for name, part in state.items()}
