"""The refusal to trim a value that the module has pooled itself, as by `self.all_gather`. A fault is in each copy."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection
from typing import Any

from byzflow.errors import SpecError
from byzflow_lightning.ddp.scores.monitors import ROBUST


class PooledValues:
    """A value counts as pooled if the module communicates before it logs it, and it changes alike on all ranks.

    One equal value proves nothing: healthy ranks may all have an accuracy of 1.
    """

    is_sharded = False  # with FSDP, the module's collective operations cannot be told from those of its layers

    def __init__(self, trainer: Any, n: int, f: int) -> None:
        self._trainer = trainer
        self._f = f
        self._min_equal_ranks = max(n - f, 2 * f + 1)  # so that f ranks cannot end the run
        self._communicating_stages: set[bool] = set()  # True stands for the training, and False for an evaluation
        self._first_values: dict[str, float] = {}
        self._own_names: set[str] = set()  # of the values that have differed between the ranks

    def note_collective(self) -> None:
        self._communicating_stages.add(self._trainer.training)

    def has_communicated(self) -> bool:
        return self.is_sharded or self._trainer.training in self._communicating_stages

    def check_values(self, name: str, values: Collection[float], num_communicating: int) -> None:
        """Raise SpecError if the ranks' finite values of a name are pooled. All ranks have the same arguments."""
        if not self._f or name in self._own_names or len(values) < self._min_equal_ranks:
            return
        ((value, count),) = Counter(values).most_common(1)
        if min(count, num_communicating) < self._min_equal_ranks:
            self._own_names.add(name)
        elif self._first_values.setdefault(name, value) != value:
            raise SpecError(
                f"{ROBUST + name!r} cannot be trimmed, because the module pools {name!r} over the ranks before it logs "
                f"it: log each rank's own value with sync_dist=True, or log a Metric, or use monitor={name!r}"
            )
