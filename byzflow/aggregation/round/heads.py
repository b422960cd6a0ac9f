"""The option `heads`: the arrays that few sites train, and that the server learns all the same."""

import json
from collections.abc import Collection, Sequence
from functools import partial
from typing import Any

from byzflow.aggregation.arrays.model_arrays import is_floating
from byzflow.aggregation.receiver_view import ReceiverView
from byzflow.aggregation.round.updates import RoundUpdates
from byzflow.aggregation.rules.trusted_nodes import is_plain_mean
from byzflow.common.arrays.name_patterns import find_patterns, select_names, summarize_names
from byzflow.engine.result import FrozenArrays
from byzflow.errors import SpecError
from byzflow.operators import Operator
from byzflow.verdicts.rounds import MAX_NAMES

HEADS = "heads"
CHECKED_ROUNDS = 3  # a later refusal would cost the training so far


def can_declare_heads(receiver: ReceiverView) -> bool:
    return receiver.host.has_heads and _learns_heads(receiver.operator)


def check_heads(operator: Operator, patterns: Sequence[str] | None) -> None:
    """Raise SpecError if the aggregator would ignore `heads`. The plain mean learns all arrays."""
    if patterns and not _learns_heads(operator) and not is_plain_mean(operator):
        raise SpecError(
            f"{operator} learns no array that few sites train: remove heads, or use 'auto' without per_layer, privacy "
            "noise or a stage that mixes updates"
        )


def make_head_extras(receiver: ReceiverView, updates: RoundUpdates) -> dict[str, Any]:
    """Return the declared arrays for the aggregator, or else the function by which it refuses undeclared ones."""
    if not updates.senders or not can_declare_heads(receiver):
        return {}
    if receiver.heads is not None:
        return {HEADS: select_names(HEADS, updates.start or updates.models[0], receiver.heads)}
    if receiver.round_index < CHECKED_ROUNDS:
        return {"refuse_heads": partial(_refuse_heads, receiver.host.name, _list_weights(updates))}
    return {}


def list_unlearned(receiver: ReceiverView, updates: RoundUpdates, frozen: FrozenArrays) -> dict[str, list[str]]:
    """Return the patterns of each sender's arrays outside `heads` whose change the clipping has removed."""
    if not frozen or not can_declare_heads(receiver):
        return {}
    declared = select_names(HEADS, updates.start or updates.models[0], receiver.heads or ())
    rows_by_name = {name: rows for name, rows in frozen if name not in declared}
    unlearned: dict[str, list[str]] = {}
    for name, pattern in find_patterns(rows_by_name, _list_weights(updates)).items():
        for row in rows_by_name[name]:
            patterns = unlearned.setdefault(str(updates.senders[row]), [])
            if pattern not in patterns and len(patterns) < MAX_NAMES:
                patterns.append(pattern)
    return unlearned


def _learns_heads(operator: Operator) -> bool:
    rule = operator.parts[-1]
    return HEADS in rule.accepts and getattr(rule, "own_arrays", False)


def _list_weights(updates: RoundUpdates) -> list[str]:
    model = updates.start or updates.models[0]
    return [name for name, array in model.items() if name not in updates.buffers and is_floating(array)]


def _refuse_heads(
    host: str, weights: Collection[str], unlearned: Sequence[str], inferred: Sequence[str], senders: int
) -> None:
    """Raise SpecError with both answers: the `heads` that learn these arrays, and those that are inferred."""
    all_heads = json.dumps(summarize_names([*inferred, *unlearned], weights))
    inferred_heads = json.dumps(summarize_names(inferred, weights))
    raise SpecError(
        f"{senders} senders change arrays that too few others train, such as {unlearned[0]!r}, so the model would not "
        f"learn those: if they are the sites' heads, pass heads={all_heads} to {host}, add those of absent sites, and "
        f"remove frozen layers; to discard these changes, pass heads={inferred_heads}"
    )
