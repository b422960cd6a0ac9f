"""Reads what runs of earlier releases have stored about their aggregator. They resume with today's "auto"."""

import re
from collections.abc import Mapping
from typing import Any

from byzflow.aggregation.state import ByNode
from byzflow.registry.policies import RULE_KEY

RELEASE_KEY = "auto_release"
"""Up to 0.15, checkpoints had this key beside RULE_KEY."""
EARLIER_DEFAULTS = {"server": "arc | caf", "gossip": "ios", "linear": "arc | bounded_mean"}
"""Up to 0.15, the aggregator of a run that had f > 0 and named none. With f = 0, it was the mean."""
RENAMED_STATE = {"recent_harm": "recent_rise", "had_material_harm": "has_material_harm"}
"""From `validated_mean`, the "auto" with validation data of 0.5 to 0.7, to `vetted_mean`."""
VALIDATED_MEAN = re.compile(r"\bvalidated[_-]?mean\b(\s*\((?P<arguments>[^()]*)\))?", re.IGNORECASE)
REMOVED_PARAMETERS = ("readmission", "memory", "harm_tolerance")
"""Those of `validated_mean` that `vetted_mean` lacks."""
EXCLUDED_ROUNDS = 1  # its place in a stored `sender_evidence`
OPPOSED = 1.0  # the stored `decision` about a sender that is excluded for its direction
F_PARAMETER = re.compile(r"\bf=(\d+)(, )?")


def upgrade_spec[Spec](spec: Spec) -> Spec | str:
    """Return a stored aggregator with `vetted_mean` in the place of `validated_mean`, which existed up to 0.15."""
    if not isinstance(spec, str):
        return spec
    return VALIDATED_MEAN.sub(_format_vetted_mean, spec)


def _format_vetted_mean(stage: re.Match[str]) -> str:
    arguments = filter(None, map(str.strip, (stage["arguments"] or "").split(",")))
    kept = [argument for argument in arguments if argument.partition("=")[0].strip() not in REMOVED_PARAMETERS]
    return f"vetted_mean({', '.join(kept)})" if kept else "vetted_mean"


def upgrade_rule(rule: Mapping[str, Any]) -> dict[str, Any]:
    """Return the packed settings of a pickled server in today's form. Up to 0.9, they had no policy, but its rule."""
    current = dict(rule)
    if RULE_KEY in current and not current["policy"]["rule"]:
        current["policy"] = current["policy"] | {"rule": current.pop(RULE_KEY)}
    current["aggregator"] = upgrade_spec(rule["aggregator"])
    return current


def upgrade_state(state: Mapping[str, Any], stored_spec: str = "") -> dict[str, Any]:
    """Return the stored state of any aggregator in today's names. Only that of `validated_mean` changes.

    Its state shows that aggregator from 0.6 on. For 0.5, only `stored_spec` does.
    """
    is_validated = state.keys() >= {"sender_evidence", "harm_score", "measured_rounds"}
    if not is_validated and not VALIDATED_MEAN.search(stored_spec):
        return dict(state)
    current = {RENAMED_STATE.get(name, name): value for name, value in state.items() if name != "measured_rounds"}
    has_memory = any(score is not None for score in state.get("harm_score", {}).values())
    if not has_memory and "sender_evidence" in state:
        current["decision"] = _infer_decisions(state["sender_evidence"])
    return current


def _infer_decisions(evidence: Mapping[Any, Any]) -> Any:
    """Without `memory`, only the evidence of its direction showed that a sender was excluded."""
    decisions = ByNode.fromkeys(evidence)
    for node, entry in evidence.items():
        if entry is not None and entry[EXCLUDED_ROUNDS] > 0:
            decisions[node] = entry.new_tensor([OPPOSED])
    return decisions


def can_follow(saved: Mapping[str, Any], spec: str, is_auto: bool) -> bool:
    """Return whether the aggregator `spec` may continue a checkpoint with another one.

    The rule may differ if both runs left it to byzflow. f may differ only if the stored run had none.
    """
    stored = upgrade_spec(str(saved["aggregator"]))
    if _read_f(stored) not in (0, _read_f(spec)):
        return False
    rule = _remove_f(stored)
    was_chosen = RULE_KEY in saved or rule in ("mean", *EARLIER_DEFAULTS.values())
    return rule == _remove_f(spec) or (is_auto and was_chosen)


def _read_f(spec: str) -> int:
    return max((int(match[1]) for match in F_PARAMETER.finditer(spec)), default=0)


def _remove_f(spec: str) -> str:
    return F_PARAMETER.sub("", spec).replace(", )", ")").replace("()", "")
