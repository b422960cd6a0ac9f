"""Reads the states of servers of earlier releases."""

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
