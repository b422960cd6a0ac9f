"""The aggregator's state in a checkpoint."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from byzflow import Operator
from byzflow.common import formats
from byzflow.errors import SpecError
from byzflow_lightning.reducer.gradient_buffer import GradientBuffer


class CheckpointStates:
    """The loaded states that no gradient buffer has taken yet. Saving includes them, so that none is lost."""

    def __init__(self) -> None:
        self.by_optimizer: list[Any] = []
        self.by_model: list[Any] = []  # for models whose optimizers the reducer never saw
        self._saved_aggregator = ""

    def make_state_dict(
        self, aggregator: Operator, optimizer_buffers: Iterable[GradientBuffer], model_buffers: Iterable[GradientBuffer]
    ) -> dict[str, Any]:
        by_optimizer = [buffer.state_dict() for buffer in optimizer_buffers] + self.by_optimizer
        by_model = [buffer.state_dict() for buffer in model_buffers] + self.by_model
        state = {"format": formats.LIGHTNING, "aggregator": str(aggregator), "memories": by_optimizer}
        return state | {"model_memories": by_model} if any(by_model) else state

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        formats.check_version("the state of the aggregator", state.get("format", 0), formats.LIGHTNING)
        self.by_optimizer, self._saved_aggregator = list(state["memories"]), state["aggregator"]
        self.by_model = list(state.get("model_memories", ()))

    def check_state_keys(self, aggregator: Operator, expected_keys: frozenset[str]) -> None:
        for state in (*self.by_optimizer, *self.by_model):
            if state and (differing := ", ".join(sorted(state.keys() ^ expected_keys))):
                raise SpecError(
                    f"the checkpoint was saved with {self._saved_aggregator}, and {aggregator} keeps another state "
                    f"({differing}): resume with the same aggregator, or load the weights alone"
                )
