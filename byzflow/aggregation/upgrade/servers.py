"""Reads the states and the kept checkpoints of servers of earlier releases."""

import json
import re
from collections.abc import Mapping
from logging import getLogger
from typing import Any

from byzflow.aggregation.upgrade.rules import upgrade_spec, upgrade_state
from byzflow.registry.policies import describe_change


def upgrade_server_state(saved: Mapping[str, Any]) -> dict[str, Any]:
    """Return a decoded `state_dict` of a `RobustServer` with today's keys. Up to 0.10, it had no form of results."""
    stored = saved["aggregator"]
    aggregator = upgrade_spec(stored)
    if aggregator != stored and not saved.get("auto_rule"):
        getLogger("byzflow").warning("%s", describe_change(stored, aggregator))
    return {"form": "", **saved, "aggregator": aggregator, "memory": upgrade_state(saved["memory"])}


def infer_exclusions(saved: Mapping[str, Any]) -> list[str]:
    """Return the excluded ids in a checkpoint of up to 0.17: from its notes, or else from the text of its setting."""
    from byzflow.checkpoints.run_folder import read_suspect_history

    history = read_suspect_history(saved)
    if history is not None and history.excluded:
        return history.excluded
    settings = saved.get("settings", {})
    text = settings.get("exclude_nodes", settings.get("federation.exclude_nodes", ""))
    return re.findall(r"(\d+)[],)]", text)  # a long text is cut, perhaps within an id


def infer_trained_more(other: Mapping[str, Any], own: Mapping[str, Any]) -> bool:
    """Compare two checkpoints of one run, of which one counts no discarded rounds, as those of 0.4."""
    from byzflow.checkpoints.run_folder import ABANDONED, NOTES

    other_releases = _count_releases(other)
    if other_releases:
        return other_releases > _count_releases(own)
    if NOTES not in other or NOTES not in own:  # only a later start can have turned keep_checkpoints off
        return NOTES in own
    if ABANDONED in own:  # it has not trained since the rollback, and has the time of its kept round
        return False
    return bool(other[NOTES]["time"] > own[NOTES]["time"])


def _count_releases(saved: Mapping[str, Any]) -> int:
    """Return the number of noisy models that Flower's own accountant has counted; 0 with another one."""
    from byzflow.checkpoints.run_folder import ACCOUNTANT

    compositions = json.loads(saved.get(ACCOUNTANT) or "{}").get("compositions", ())
    return sum(int(composition["count"]) for composition in compositions)
