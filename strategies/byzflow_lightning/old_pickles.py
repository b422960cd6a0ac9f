"""The converters for objects that an earlier release has pickled with its private parts."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

OLD_REDUCER_PARTS = ("aggregator", "operator", "_auto", "audit", "record", "_record", "_guard")


def convert_reducer_state(state: dict[str, Any]) -> dict[str, Any]:
    """Return today's state of a reducer that a version up to 0.7 has pickled with its live parts."""
    rule = vars(state["_rule"]) if "_rule" in state else state | {"auto": state.get("_auto")}
    record = state.get("_record", state.get("record"))
    parts = {
        "auto": None if rule["auto"] is None else rule["auto"].__getstate__(),
        "aggregator": rule.get("aggregator", rule.get("operator")),
        "replay_every": getattr(state.get("_replay_log"), "every", None),
        "record": {} if record is None else vars(record),
        "audit": vars(state["audit"]),
    }
    if "monitor" in state:  # since version 0.2
        parts["exclude_ranks"] = state["monitor"].list_excluded_ranks()
        parts["loaded"] = state["_deferred"].checkpoint.get_loaded_state()
    settings = {name: value for name, value in state.items() if name not in OLD_REDUCER_PARTS}
    return {"_should_audit": state.get("_audits", True), **settings, "byzflow.parts": parts}


def convert_audit_state(state: dict[str, Any], audit_class: type) -> dict[str, Any]:
    """Return today's state of a `StepAudit`, which had other fields in version 0.1."""
    if "operator" not in state:
        return state
    aggregator = "" if state["skipped"] else state["operator"]
    audit: object = audit_class(aggregator, state["weights"], tuple(state["rejected"]), 0, state["seconds"])
    return dict(vars(audit))


def convert_virtual_workers(workers: object, state: dict[str, Any], initialize: Callable[..., None]) -> None:
    """Give a callback of version 0.1, which had other parts, those of today."""
    aggregator = state["aggregator"] if "aggregator" in state else state["operator"]
    poison = None if state.get("_trigger") else state["poison"]
    initialize(workers, state["n"], state["f"], state["attack"], aggregator, state["beta"], poison, state["split"])
    vars(workers)["aggregation"] = state["aggregation"]
