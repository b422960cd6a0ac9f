"""The aggregator's state in a checkpoint."""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterable, Mapping
from typing import Any

from byzflow import Aggregation, Operator
from byzflow.aggregation.sender_history import SenderHistory
from byzflow.common import formats
from byzflow.errors import SpecError
from byzflow_lightning.reducer.gradient_buffer import GradientBuffer
from byzflow_lightning.reducer.rank_history import STORED_HISTORY, BackwardAggregation, keeps_rank_history, pack_history


class CheckpointStates:
    """The loaded states that no gradient buffer has taken yet. Saving includes them, so that none is lost."""

    _aggregations: tuple[weakref.ref[BackwardAggregation], ...] = ()

    def __init__(self) -> None:
        self.by_optimizer: list[Any] = []
        self.by_model: list[Any] = []  # for models whose optimizers the reducer never saw
        self._saved_aggregator = ""

    def create_aggregation(self, aggregate: Callable[..., Aggregation], group: Any) -> BackwardAggregation:
        """Return an aggregation for a model's backward passes. Its states are loaded and saved while it lives."""
        aggregation = BackwardAggregation(aggregate, self._pop_history, group)
        self._aggregations = tuple(map(weakref.ref, [*self._list_aggregations(), aggregation]))
        return aggregation

    def _list_aggregations(self) -> list[BackwardAggregation]:
        aggregations = [reference() for reference in self._aggregations]
        return [aggregation for aggregation in aggregations if aggregation is not None]

    def clear_backward_states(self) -> None:
        for aggregation in self._list_aggregations():
            aggregation.states.clear()

    def make_state_dict(
        self, aggregator: Operator, optimizer_buffers: Iterable[GradientBuffer], model_buffers: Iterable[GradientBuffer]
    ) -> dict[str, Any]:
        by_optimizer: list[Mapping[str, Any]] = [buffer.state_dict() for buffer in optimizer_buffers]
        by_model = [buffer.state_dict() for buffer in model_buffers]
        if keeps_rank_history(aggregator):
            for aggregation in self._list_aggregations():
                by_optimizer += aggregation.states
            by_optimizer = list(map(pack_history, by_optimizer))
            by_model = list(map(pack_history, by_model))
        by_optimizer += self.by_optimizer
        by_model += self.by_model
        state = {"format": formats.LIGHTNING, "aggregator": str(aggregator), "memories": by_optimizer}
        return state | {"model_memories": by_model} if any(by_model) else state

    def load_state_dict(self, state: Mapping[str, Any], aggregator: Operator) -> None:
        """Keep the states. The ranks' histories are dropped if the aggregator has no use for them."""
        formats.check_version("the state of the aggregator", state.get("format", 0), formats.LIGHTNING)
        self.clear_backward_states()
        self._saved_aggregator = state["aggregator"]
        self.by_optimizer = list(map(dict, state["memories"]))
        self.by_model = list(map(dict, state.get("model_memories", ())))
        if not keeps_rank_history(aggregator):
            for saved in (*self.by_optimizer, *self.by_model):
                saved.pop(STORED_HISTORY, None)

    def is_rank_excluded(self, rank: int, world_size: int) -> bool:
        """Return whether a history of as many ranks has this one excluded."""
        for state in (*self.by_optimizer, *self.by_model):
            table = state.get(STORED_HISTORY, ())
            if len(table) == world_size and SenderHistory(table.cpu().numpy()).excluded_steps[rank]:
                return True
        return False

    def _pop_history(self) -> Mapping[str, Any]:
        """Return the next state that only has the ranks' histories, or an empty one."""
        for states in (self.by_optimizer, self.by_model):
            if states and states[0].keys() <= {STORED_HISTORY}:
                return dict(states.pop(0))
        return {}

    def check_state_keys(self, aggregator: Operator, expected_keys: frozenset[str]) -> None:
        for state in (*self.by_optimizer, *self.by_model):
            keys = state.keys() - {STORED_HISTORY}
            differing = ", ".join(sorted(keys ^ expected_keys))
            if keys and differing:
                raise SpecError(
                    f"the checkpoint was saved with {self._saved_aggregator}, and {aggregator} keeps another state "
                    f"({differing}): resume with the same aggregator, or load the weights alone"
                )
