"""The refusal to trim a value that the module has pooled itself, as by `self.all_gather`. A fault is in each copy."""

import math
from collections import Counter
from collections.abc import Collection
from typing import Any

import numpy as np

from byzflow.errors import SpecError
from byzflow_lightning.ddp.scores.monitors import ROBUST

MAX_DENOMINATOR = 1000
FRACTION_TOLERANCE = 1e-6  # relative: Lightning averages in float32
MAX_COINCIDENCE = 100_000  # as a product of denominators, so that one value of any kind is not enough


class PooledValues:
    """A value counts as pooled if the module communicates before it logs it, and it changes alike on all ranks.

    Healthy ranks may all have an accuracy of 1/2, and then of 1. The larger a fraction's denominator, the less likely
    is such a coincidence. So two or three equal losses show that they are pooled, and accuracies need more values.
    """

    is_sharded = False  # with FSDP, the module's collective operations cannot be told from those of its layers

    def __init__(self, trainer: Any, n: int, f: int) -> None:
        self._trainer = trainer
        self._f = f
        self._min_equal_ranks = max(n - f, 2 * f + 1)  # so that f ranks cannot end the run
        self._communicating_stages: set[bool] = set()  # True stands for the training, and False for an evaluation
        self._denominators: dict[str, dict[float, int]] = {}  # of the equal values of each name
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
            return
        denominators = self._denominators.setdefault(name, {})
        if value not in denominators and (denominator := _find_denominator(value)) > 1:
            denominators[value] = denominator
        if math.prod(denominators.values()) > MAX_COINCIDENCE:
            raise SpecError(
                f"{ROBUST + name!r} cannot be trimmed, because the module pools {name!r} over the ranks before it logs "
                f"it: log each rank's own value with sync_dist=True, or log a Metric, or use monitor={name!r}"
            )


def _find_denominator(value: float) -> int:
    """Return the smallest denominator of a fraction that rounds to the value, or else MAX_DENOMINATOR."""
    numerators = value * np.arange(1, MAX_DENOMINATOR)
    is_whole = np.isclose(numerators, numerators.round(), rtol=FRACTION_TOLERANCE, atol=0)
    return int(is_whole.argmax()) + 1 if is_whole.any() else MAX_DENOMINATOR
