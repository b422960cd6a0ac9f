"""Reads the checkpoints of federations that earlier releases wrote. In format 1, mappings had JSON for keys."""

from __future__ import annotations

import json
import re
import secrets
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from byzflow.aggregation.state import NODES, SEPARATOR, ByNode
from byzflow.aggregation.upgrade.rules import upgrade_state
from byzflow.errors import ModelError

if TYPE_CHECKING:
    from pathlib import Path

    from torch import Tensor

    from byzflow.records.record import RoundRecord
    from byzflow.verdicts.files import RunFile
    from byzflow.verdicts.suspect_history import SuspectHistory


def decode_bare_tensors(tensors: Mapping[str, Tensor]) -> dict[str, Any]:
    """Return the state in a file of the first release, whose tensors' names say where they belong."""
    state: dict[str, Any] = {}
    for key, tensor in tensors.items():
        name, node, kind, leaf = key.split(SEPARATOR)
        value = tensor.numpy() if kind == "array" else tensor if kind == "tensor" else tensor.item()
        parent: dict[Any, Any] = state.setdefault(name, ByNode()) if node else state
        slot: int | str = int(node) if node else name
        if leaf:
            parent.setdefault(slot, {})[leaf] = value
        else:
            parent[slot] = value
    return state


def decode_table(table: Mapping[str, Any], decode: Callable[[Any], Any]) -> ByNode:
    """Return a table by node of format 2 or 3. It has pairs of a node and its entry, or all vectors in one tensor."""
    if "$vectors" not in table:
        return ByNode({node: decode(entry) for node, entry in table[NODES]})
    vectors = [part.clone() if len(part) else None for part in decode(table["$vectors"]).split(table["lengths"])]
    return ByNode(zip(table[NODES], vectors, strict=True))


def upgrade_checkpoint(saved: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return the state of a federation, or of a server or peer among processes, with today's keys."""
    saved = _upgrade_format(saved)
    if "memory" not in saved:
        return saved
    spec = str(saved.get("aggregator", ""))
    if "nodes" in saved:
        memories = {node: upgrade_state(state, spec) for node, state in saved["memory"].items()}
        return {**saved, "memory": ByNode(memories)}
    return {**saved, "memory": upgrade_state(saved["memory"], spec)}


def _upgrade_format(saved: Mapping[str, Any]) -> Mapping[str, Any]:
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


def read_writer_state(
    saved: Mapping[str, Any], model_file: Path, history: Sequence[RoundRecord], warn: Callable[[str], None]
) -> dict[str, Any]:
    """Return the state of a `ModelWriter`. Up to 0.16, only the model's file held the best round.

    That file counts unless the checkpoint's metadata or its report of that round show that it is another run's.
    """
    from byzflow.learning.trained_model import read_model_file

    state: dict[str, Any] = {"run_id": "true", "choice": "{}", "best_arrays": {}}  # each draft had this id
    try:
        arrays, metadata = read_model_file(model_file)
        best = json.loads(metadata["best"])
        is_reached = best["rounds"] <= saved["rounds"]
        is_own = saved.get("metadata", {}).items() <= metadata.items() and not _contradicts_reports(best, history)
    except ModelError, LookupError, ValueError, TypeError:
        return state
    if not is_own:
        warn(f"{model_file} holds the best round of another run, so only the rounds from now on compete")
        return state | {"run_id": secrets.token_hex(8)}
    if not is_reached:  # the run repeats that round
        return state
    choice = {"best": best, "cannot_compare": bool(saved.get("outdated_model"))}
    return state | {"choice": json.dumps(choice), "best_arrays": arrays}


def _contradicts_reports(best: Mapping[str, Any], history: Sequence[RoundRecord]) -> bool:
    name = best["metric"]
    for report in history:
        if report.round + 1 != best["rounds"]:
            continue
        if best["sites"]:
            return any(report.sites.get(node, {}).get(name, value) != value for node, value in best["sites"])
        return bool(report.metrics.get(name, best["value"]) != best["value"])
    return False


def read_exchange(saved: Mapping[str, Any]) -> str:
    """A checkpoint that names no exchange is from a release that took gradients where the aggregator has no f."""
    has_f = re.search(r"\bf=[1-9]", str(saved.get("aggregator", "")))
    return str(saved.get("exchange", "updates" if has_f else "gradients"))


def rebuild_suspect_history(
    saved: Mapping[str, Any], run: RunFile | None, note: Callable[[str], None]
) -> SuspectHistory:
    """Return the history of a checkpoint of version 0.4: from the run's rounds, or else from its last evidence."""
    from byzflow.verdicts.rounds import name_node
    from byzflow.verdicts.suspect_history import Suspect, SuspectHistory

    if run is not None:
        return SuspectHistory.from_rounds(run.rounds)
    note("A checkpoint of byzflow 0.4 does not record exclude_nodes: keep the ids that your run has there.")
    history = SuspectHistory()
    for node, evidence in saved.get("kept", saved)["memory"].get("node evidence", {}).items():
        if evidence.get("is_suspect"):
            history.suspects[str(node)] = Suspect(name_node(node), int(saved["rounds"]), clean_round=None)
    return history


def add_earlier_members(history: SuspectHistory, run: RunFile | None) -> SuspectHistory:
    """Return the history with the members in the run's rounds. Before 0.17, a checkpoint has none."""
    if run is None or run.rounds[0].number != 1:
        return history
    recorded = history.members
    history.members = {}
    history.members_since = 0
    for round in run.rounds:
        if round.number <= history.last_round:
            names = {round.get_node_id(name): name for name in round.participants}
            # The rounds name neither the validators, nor the workers whose buffers counted without an update.
            is_exact = round.is_from_flower and not round.basis.get("is_loss_of_sites")
            counted = set(map(round.get_node_id, round.list_senders())) if is_exact else names
            reported = {round.get_node_id(name): claim for name, claim in round.claims.items() if "=" in claim}
            history.add_members(round.number, names, counted, reported)
    history.members = recorded | history.members
    return history


def _decode_node_keys(entries: Mapping[str, Any]) -> ByNode:
    return ByNode({json.loads(node): entry for node, entry in entries.items()})


def _upgrade_memory(state: Mapping[str, Any]) -> dict[str, Any]:
    """Return the state of an aggregator: each part is for "all" nodes, or has an entry for each."""
    return {name: part["all"] if "all" in part else _decode_node_keys(*part.values()) for name, part in state.items()}
