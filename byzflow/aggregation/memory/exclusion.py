"""The senders that an aggregator excludes, as its `explain_exclusion` reads them from its state."""

from collections.abc import Iterable, Mapping
from typing import Any

import numpy as np

from byzflow.aggregation.state import State
from byzflow.engine.declared_state import Exclusion, LossReport, get_declared_state, get_measurement, get_sender_state
from byzflow.errors import ContractError, sanitize_line
from byzflow.operators import Operator, StateReport

# A sender needs six rounds to lose this share of its recent weight.
MIN_LASTING_DAMPING = 0.7


def can_exclude(operator: Operator) -> bool:
    return any(map(_explains_exclusions, operator.parts))


def list_exclusions(
    operator: Operator, state: State, nodes: Iterable[Any] | None = None
) -> dict[Any, Exclusion] | None:
    """Return the exclusions among these nodes, or among all known ones, from a state by node.

    Returns None if the aggregator excludes nobody by design, or has kept no state, as behind `bucketing`.
    """
    stages = [stage for stage in operator.parts if _explains_exclusions(stage)]
    tables = [state[name] for stage in stages for name in get_sender_state(stage) if name in state]
    if not tables:
        return None
    exclusions = {}
    for node in dict.fromkeys(node for table in tables for node in table) if nodes is None else nodes:
        if all(node not in table for table in tables):
            continue
        for stage in stages:
            reason = stage.explain_exclusion(_SenderView(stage, state, node))
            if reason:
                exclusions[node] = _check_exclusion(stage, reason)
    return exclusions


def report_state(operator: Operator, state: Mapping[str, Any]) -> StateReport:
    return operator.parts[-1].report_state(state)


def list_damped(operator: Operator, state: State, nodes: Iterable[Any]) -> list[Any]:
    """Return the nodes that keep losing weight by the aggregator's drift test."""
    return _select_above(report_state(operator, state).damping, nodes, MIN_LASTING_DAMPING)


def list_harmful(operator: Operator, state: State, nodes: Iterable[Any]) -> list[Any]:
    """Return the nodes that have recently raised the validation loss, also if they are not excluded."""
    return _select_above(report_state(operator, state).harm, nodes, 0.0)


def _select_above(table: Mapping[Any, Any], nodes: Iterable[Any], limit: float) -> list[Any]:
    return [node for node in nodes if table.get(node) is not None and table[node].item() > limit]


def may_change_in_absence(operator: Operator) -> bool:
    """Return whether the shared state may begin or end the exclusion of an absent sender."""
    stages = [
        stage for stage in filter(_explains_exclusions, operator.parts) if not stage.declare_traits().lasting_state
    ]
    return any(not part.is_by_sender for stage in stages for part in get_declared_state(type(stage)).values())


def report_server_loss(operator: Operator, state: State) -> LossReport:
    stage = operator.parts[-1]
    report = stage._report_server_loss(_SenderView(stage, state, None))
    return report._replace(warning=sanitize_line(report.warning)) if report.warning else report


def _explains_exclusions(stage: Operator) -> bool:
    return type(stage).explain_exclusion is not Operator.explain_exclusion and bool(get_sender_state(stage))


class _SenderView:
    """The declared state of a stage, with the entries of one sender. Most rules read only a few of its parts."""

    def __init__(self, stage: Operator, state: State, node: Any) -> None:
        self._source = get_declared_state(type(stage)), state, node

    def __getattr__(self, name: str) -> Any:
        declarations, state, node = object.__getattribute__(self, "_source")
        if name not in declarations:
            raise AttributeError(f"no state is declared as {name!r}")
        declaration = declarations[name]
        if not declaration.is_by_sender:
            return state.get(name, declaration.default)
        entry = state.get(name, {}).get(node)
        if entry is None:
            return np.array([declaration.default]) if declaration.is_vector else declaration.default
        vector = entry.numpy(force=True)
        return vector if declaration.is_vector else float(vector[0])


def _check_exclusion(stage: Operator, reason: Any) -> Exclusion:
    if isinstance(reason, str):
        reason = Exclusion(reason)
    if not isinstance(reason, Exclusion):
        raise ContractError(f"{stage.name}: explain_exclusion must return a reason or None, got {reason!r:.80}")
    if get_measurement(reason) is not None:
        return reason
    return Exclusion(sanitize_line(reason.reason), bool(reason.is_strong), reason.agreement)
