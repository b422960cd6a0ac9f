"""The state of `monitored_mean` in a reducer: a few numbers for each rank, which are equal on all ranks.

It holds no coordinates. So, unlike other states, it works during the backward pass, with FSDP, and after a resume with
another number of ranks.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

import torch
import torch.distributed as dist

from byzflow import Aggregation, Operator
from byzflow.aggregation.sender_history import HISTORY, SenderHistory, stack_entries
from byzflow.engine.extras import PerRow

STORED_HISTORY = "byzflow.history"  # no extra of a plugin can have this name


def keeps_rank_history(aggregator: Operator) -> bool:
    last = aggregator.parts[-1]
    return last.name == "monitored_mean" and HISTORY in last.accepts


def list_other_state_keys(aggregator: Operator, state: Mapping[str, Any]) -> frozenset[str]:
    """Return the keys of a state, without that of the history."""
    keys = frozenset(state)
    return keys - {HISTORY} if keeps_rank_history(aggregator) else keys


def list_excluded_rows(state: Mapping[str, Any]) -> list[int]:
    """Return the ranks of a group that a state of `monitored_mean` has excluded."""
    history = SenderHistory(stack_entries(state.get(HISTORY, ())))
    return [row for row, steps in enumerate(history.excluded_steps) if steps]


def pack_history(state: Mapping[str, Any]) -> dict[str, Any]:
    """Return a state for a checkpoint, with the history as one tensor, (ranks, k)."""
    packed = dict(state)
    if HISTORY in packed:
        packed[STORED_HISTORY] = torch.from_numpy(stack_entries(packed.pop(HISTORY)))
    return packed


def unpack_history(state: Mapping[str, Any], group: dist.ProcessGroup) -> dict[str, Any]:
    """Return the state of a checkpoint for the ranks of a group.

    Rank 0 has saved the history of its own group. In any other group, each rank starts as the median saved one: the
    usual gradient norms stay known, and nobody inherits an exclusion.
    """
    unpacked = dict(state)
    if STORED_HISTORY in unpacked:
        table = unpacked.pop(STORED_HISTORY).cpu()
        is_same_group = len(table) == group.size() and 0 in dist.get_process_group_ranks(group)
        if not is_same_group:
            table = table.median(0).values.repeat(group.size(), 1)
        unpacked[HISTORY] = PerRow(table)
    return unpacked


class BackwardAggregation:
    """Aggregates one model during its backward passes, with a state for each call of a pass: FSDP has one a module.

    `pop_saved_state` returns the next state of a checkpoint, or an empty one.
    """

    def __init__(
        self,
        aggregate: Callable[..., Aggregation],
        pop_saved_state: Callable[[], Mapping[str, Any]],
        group: dist.ProcessGroup,
    ) -> None:
        self._aggregate = aggregate
        self._pop_saved_state = pop_saved_state
        self._group = group
        self.states: list[Mapping[str, Any]] = []

    def load_state(self, index: int = 0) -> Mapping[str, Any]:
        """Return the state of a call. The first one comes from the checkpoint."""
        if index == len(self.states):
            self.states.append(unpack_history(self._pop_saved_state(), self._group))
        return self.states[index]

    def __call__(self, rows: Any, index: int = 0) -> Aggregation:
        result = self._aggregate(rows, self.load_state(index))
        self.states[index] = result.state
        return result
