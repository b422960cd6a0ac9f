"""The declared state of an aggregator in a reducer: a few numbers for each rank, which are equal on all ranks.

It holds no coordinates. So, unlike other states, it works during the backward pass, with FSDP, and after a resume with
another number of ranks.
"""

from collections.abc import Callable, Mapping
from typing import Any

import torch
import torch.distributed as dist

from byzflow import Aggregation, Operator
from byzflow.aggregation.memory.exclusion import list_exclusions
from byzflow.aggregation.rules.rank_checks import list_undeclared_keys
from byzflow.aggregation.sender_history import COLUMNS, HISTORY, declares_history, stack_entries
from byzflow.engine.declared_state import Exclusion, get_sender_state
from byzflow.engine.extras import PerRow


def list_excluded_rows(aggregator: Operator, state: Mapping[str, Any]) -> dict[int, Exclusion]:
    """Return the exclusions in a state, by the rank in its group."""
    by_row = dict(state)
    for name in get_sender_state(aggregator):
        by_row[name] = {row: entry for row, entry in enumerate(state.get(name, ())) if entry is not None}
    return list_exclusions(aggregator, by_row) or {}


def keep_exclusions(aggregator: Operator, state: Mapping[str, Any]) -> dict[str, Any]:
    """Return the state for a gradient of other parameters: its declared parts if they exclude a rank, and else none."""
    if not state or not list_excluded_rows(aggregator, state):
        return {}
    undeclared = list_undeclared_keys(aggregator, state)
    kept = {name: value for name, value in state.items() if name not in undeclared}
    numbers = {name for name, part in get_sender_state(aggregator).items() if not part.is_vector}
    may_hold_coordinates = bool(kept.keys() - numbers - {HISTORY})  # as a plugin's vector for each rank does
    return {} if may_hold_coordinates else kept


def create_fresh_entry(aggregator: Operator, name: str, entries: list[Any]) -> torch.Tensor | None:
    """Return the entry of a new rank. A history starts as the median one, so that the usual norms stay known."""
    if name == HISTORY and declares_history(aggregator):
        return torch.from_numpy(stack_entries(entries, COLUMNS)).median(0).values
    return None


def fit_state(aggregator: Operator, state: Mapping[str, Any], group: dist.ProcessGroup) -> dict[str, Any]:
    """Return a saved state for the ranks of a group. Rank 0 saved that of its own group, so others start afresh."""
    fitted = dict(state)
    for name in get_sender_state(aggregator).keys() & state.keys():
        entries = state[name]
        if len(entries) != group.size() or 0 not in dist.get_process_group_ranks(group):
            entries = [create_fresh_entry(aggregator, name, entries)] * group.size()
        fitted[name] = PerRow(entries)
    return fitted


class BackwardAggregation:
    """Aggregates one model during its backward passes, with a state for each call of a pass: FSDP has one a module.

    `pop_saved_state` returns the next state of a checkpoint, or an empty one.
    """

    def __init__(self, aggregate: Callable[..., Aggregation], pop_saved_state: Callable[[], Mapping[str, Any]]) -> None:
        self._aggregate = aggregate
        self._pop_saved_state = pop_saved_state
        self.states: list[Mapping[str, Any]] = []

    def load_state(self, index: int = 0) -> Mapping[str, Any]:
        """Return the state of a call. The first one comes from the checkpoint."""
        if index == len(self.states):
            self.states.append(self._pop_saved_state())
        return self.states[index]

    def __call__(self, rows: Any, index: int = 0) -> Aggregation:
        result = self._aggregate(rows, self.load_state(index))
        self.states[index] = result.state
        return result
