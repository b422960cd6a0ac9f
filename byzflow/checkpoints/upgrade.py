"""Reads the checkpoints that earlier releases wrote. In format 1, mappings had JSON for keys."""

import json
import re
from collections.abc import Callable, Mapping
from typing import Any

from byzflow.aggregation.state import ByNode
from byzflow.aggregation.upgrade.rules import upgrade_state
from byzflow.verdicts.files import RunFile
from byzflow.verdicts.rounds import name_node
from byzflow.verdicts.suspect_history import Suspect, SuspectHistory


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


def rebuild_suspect_history(
    saved: Mapping[str, Any], run: RunFile | None, note: Callable[[str], None]
) -> SuspectHistory:
    """Return the history of a checkpoint of version 0.4: from the run's rounds, or else from its last evidence."""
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


def infer_exclusions(saved: Mapping[str, Any], history: SuspectHistory | None) -> list[str]:
    """Return the excluded ids in a checkpoint of up to 0.17: from its notes, or else from the text of its setting."""
    if history is not None and history.excluded:
        return history.excluded
    settings = saved.get("settings", {})
    text = settings.get("exclude_nodes", settings.get("federation.exclude_nodes", ""))
    return re.findall(r"(\d+)[],)]", text)  # a long text is cut, perhaps within an id


def infer_trained_more(other: Mapping[str, Any], own: Mapping[str, Any]) -> bool:
    """Compare two checkpoints of one run, of which one counts no discarded rounds, as those of 0.4."""
    other_releases = _count_releases(other)
    if other_releases:
        return other_releases > _count_releases(own)
    if "notes" not in other or "notes" not in own:  # only a later start can have turned keep_checkpoints off
        return "notes" in own
    if "abandoned" in own:  # it has not trained since the rollback, and has the time of its kept round
        return False
    return bool(other["notes"]["time"] > own["notes"]["time"])


def _count_releases(saved: Mapping[str, Any]) -> int:
    """Return the number of noisy models that Flower's own accountant has counted; 0 with another one."""
    compositions = json.loads(saved.get("accountant") or "{}").get("compositions", ())
    return sum(int(composition["count"]) for composition in compositions)
