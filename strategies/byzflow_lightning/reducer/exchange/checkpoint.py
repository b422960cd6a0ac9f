"""The aggregator's state in a checkpoint."""

import weakref
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from typing import Any

import torch

from byzflow import Aggregation, Operator
from byzflow.aggregation.rules.rank_checks import list_undeclared_keys
from byzflow.aggregation.sender_history import HISTORY, declares_history, stack_entries
from byzflow.common.files import formats
from byzflow.engine.declared_state import get_sender_state
from byzflow.errors import SpecError
from byzflow_lightning.reducer.exchange.gradient_buffer import GradientBuffer
from byzflow_lightning.reducer.exchange.rank_history import (
    BackwardAggregation,
    create_fresh_entry,
    fit_state,
    list_excluded_rows,
)

STORED_HISTORY = "byzflow.history"  # no extra of a plugin can have this name


class CheckpointStates:
    """The loaded states that no gradient buffer has taken yet. Saving includes them, so that none is lost."""

    _devices: Sequence[str] = ()  # to which the states by sender belong
    _aggregator: Operator  # for which the states were loaded

    def __init__(self) -> None:
        self.by_optimizer: list[Any] = []
        self.by_model: list[Any] = []  # for models whose optimizers the reducer never saw
        self._saved_aggregator = ""
        self._aggregations = weakref.WeakKeyDictionary[BackwardAggregation, None]()  # a set that keeps its order

    def create_aggregation(self, aggregate: Callable[..., Aggregation], group: Any) -> BackwardAggregation:
        """Return an aggregation for a model's backward passes. Its states are loaded and saved while it lives."""
        aggregation = BackwardAggregation(aggregate, partial(self._pop_declared_state, group))
        self._aggregations[aggregation] = None
        return aggregation

    def clear_backward_states(self) -> None:
        for aggregation in self._aggregations:
            aggregation.states.clear()

    def make_state_dict(
        self, aggregator: Operator, optimizer_buffers: Iterable[GradientBuffer], model_buffers: Iterable[GradientBuffer]
    ) -> dict[str, Any]:
        by_optimizer: list[Mapping[str, Any]] = [buffer.state_dict() for buffer in optimizer_buffers]
        by_model = [buffer.state_dict() for buffer in model_buffers]
        for aggregation in self._aggregations:
            if any(aggregation.states):
                by_optimizer += aggregation.states
        by_optimizer = [_pack_state(aggregator, state) for state in (*by_optimizer, *self.by_optimizer)]
        by_model = [_pack_state(aggregator, state) for state in (*by_model, *self.by_model)]
        state = {"format": formats.LIGHTNING, "aggregator": str(aggregator), "memories": by_optimizer}
        if self._devices and get_sender_state(aggregator):
            state["devices"] = list(self._devices)
        return state | {"model_memories": by_model} if any(by_model) else state

    def load_state_dict(self, state: Mapping[str, Any], aggregator: Operator) -> None:
        """Keep the states. The ranks' histories are dropped if the aggregator has no use for them."""
        self.clear_backward_states()
        self._saved_aggregator = state["aggregator"]
        self.by_optimizer = list(map(dict, state["memories"]))
        self.by_model = list(map(dict, state.get("model_memories", ())))
        self._devices = state.get("devices", ())
        self._aggregator = aggregator
        for saved in (*self.by_optimizer, *self.by_model):
            table = saved.pop(STORED_HISTORY, None)
            if table is not None and declares_history(aggregator):
                saved[HISTORY] = list(table.cpu())

    def get_loaded_state(self) -> dict[str, Any]:
        """Return the loaded states that no training has taken yet, for `load_state_dict`. This does not communicate."""
        return {
            "aggregator": self._saved_aggregator,
            "memories": self.by_optimizer,
            "model_memories": self.by_model,
            "devices": list(self._devices),
        }

    def assign_devices(self, devices: Sequence[str]) -> list[int]:
        """Start the ranks afresh whose loaded state belongs to another device, and return their rows."""
        saved, self._devices = self._devices, devices
        states = [state for state in (*self.by_optimizer, *self.by_model) if state]
        if not states or len(saved) != len(devices):
            return []
        moved = [row for row, device in enumerate(devices) if device != saved[row]]
        for state in states:
            for name in get_sender_state(self._aggregator).keys() & state.keys():
                fresh = create_fresh_entry(self._aggregator, name, state[name])
                state[name] = [fresh if row in moved else entry for row, entry in enumerate(state[name])]
        return moved

    def is_rank_excluded(self, group: Any) -> bool:
        """Return whether a loaded state has this rank excluded."""
        states = [fit_state(self._aggregator, state, group) for state in (*self.by_optimizer, *self.by_model)]
        return any(group.rank() in list_excluded_rows(self._aggregator, state) for state in states)

    def _pop_declared_state(self, group: Any) -> Mapping[str, Any]:
        """Return the next state that has only declared parts, or an empty one."""
        for states in (self.by_optimizer, self.by_model):
            if states and not list_undeclared_keys(self._aggregator, states[0]):
                return fit_state(self._aggregator, states.pop(0), group)
        return {}

    def check_state_keys(self, aggregator: Operator, expected_keys: frozenset[str]) -> None:
        for state in (*self.by_optimizer, *self.by_model):
            keys = list_undeclared_keys(aggregator, state)
            differing = ", ".join(sorted(keys ^ expected_keys))
            if keys and differing:
                raise SpecError(
                    f"the checkpoint was saved with {self._saved_aggregator}, and {aggregator} keeps another state "
                    f"({differing}): resume with the same aggregator, or load the weights alone"
                )


def _pack_state(aggregator: Operator, state: Mapping[str, Any]) -> dict[str, Any]:
    """Return a state with plain lists, which `torch.load` accepts. A history is one tensor, (ranks, k)."""
    packed = {name: list(value) if name in get_sender_state(aggregator) else value for name, value in state.items()}
    if HISTORY in packed and declares_history(aggregator):
        packed[STORED_HISTORY] = torch.from_numpy(stack_entries(packed.pop(HISTORY)))
    return packed
