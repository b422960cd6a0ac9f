"""Reads what runs of earlier releases have stored about their aggregator. They resume with today's "auto"."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any

from byzflow.registry.policies import RULE_KEY

RELEASE_KEY = "auto_release"
"""Up to 0.15, checkpoints had this key beside RULE_KEY."""
EARLIER_DEFAULTS = {"server": "arc | caf", "gossip": "ios", "linear": "arc | bounded_mean"}
"""Up to 0.15, the aggregator of a run that had f > 0 and named none. With f = 0, it was the mean."""
RENAMED_STATE = {"recent_harm": "recent_rise", "had_material_harm": "has_material_harm"}
"""From `validated_mean`, the "auto" with validation data of 0.5 to 0.7, to `vetted_mean`."""
F_PARAMETER = re.compile(r"\bf=(\d+)(, )?")


def upgrade_state(state: Mapping[str, Any]) -> dict[str, Any]:
    """Return the state of an earlier rule of "auto" in the names of today's."""
    return {RENAMED_STATE.get(name, name): value for name, value in state.items() if name != "measured_rounds"}


def can_follow(saved: Mapping[str, Any], spec: str, is_auto: bool) -> bool:
    """Return whether the aggregator `spec` may continue a checkpoint with another one.

    The rule may differ if both runs left it to byzflow. f may differ only if the stored run had none.
    """
    stored = str(saved["aggregator"])
    if _read_f(stored) not in (0, _read_f(spec)):
        return False
    rule = _remove_f(stored)
    was_chosen = RULE_KEY in saved or rule in ("mean", *EARLIER_DEFAULTS.values())
    return rule == _remove_f(spec) or (is_auto and was_chosen)


def describe_change(stored: object, current: object) -> str:
    return f"the stored run used {stored}, and continues with {current}"


def _read_f(spec: str) -> int:
    return max((int(match[1]) for match in F_PARAMETER.finditer(spec)), default=0)


def _remove_f(spec: str) -> str:
    return F_PARAMETER.sub("", spec).replace(", )", ")").replace("()", "")
