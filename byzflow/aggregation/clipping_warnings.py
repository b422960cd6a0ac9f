"""Warnings about updates that the clipping of "auto" protects badly, or harms."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from byzflow.aggregation.exclusion import count_blocked
from byzflow.aggregation.state import State
from byzflow.operators import Operator

MIN_ROUNDS = 3  # in a row
MIN_COORDINATES = 200  # of a sample that shows a density
MAX_DENSITY = 0.25
MAX_SHARED_DENSITY = 0.7  # among the coordinates that anybody changes; frozen layers make no update sparse
SPARSE = (
    "the updates are sparse, as with top-k compression or large embeddings, so they are hard to compare, and an "
    "attacker may stay unnoticed. Give the server validation data: server_loss, or data.server_share in a config file"
)
BLOCKED = (
    "most clients have an array that at most f={f} of them change, and the clipping removes nearly all of that change. "
    "Keep such personal layers on the clients, and do not send them"
)


@dataclass(frozen=True)
class ClippingWarnings:
    """Gives each warning once."""

    sparse_rounds: int = 0
    given: frozenset[str] = frozenset()

    def add_round(
        self, operator: Operator, state: State, senders: Collection[Any], sample: NDArray[Any]
    ) -> tuple[ClippingWarnings, list[str]]:
        """Return the monitor after a round, and its new warnings. `sample` has coordinates of the updates, (n, k)."""
        if len(senders) <= 2 * operator.declared:  # missing senders vote for no change, and lower all limits
            return self, []
        sparse_rounds = self.sparse_rounds + 1 if _is_sparse(sample) else 0
        due = set()
        if sparse_rounds >= MIN_ROUNDS and not operator.needs_server_loss:
            due.add(SPARSE)
        if 2 * count_blocked(state, senders, MIN_ROUNDS) > len(senders):
            due.add(BLOCKED)
        lines = [text.format(f=operator.declared) for text in sorted(due - self.given)]
        return ClippingWarnings(sparse_rounds, self.given | due), lines


def _is_sparse(sample: NDArray[Any]) -> bool:
    is_changed = sample != 0
    counts = np.count_nonzero(is_changed, axis=1)
    usual_count = np.median(counts)
    if sample.shape[1] < MIN_COORDINATES or not 0 < usual_count < MAX_DENSITY * sample.shape[1]:
        return False
    return bool(usual_count < MAX_SHARED_DENSITY * is_changed[counts <= usual_count].any(0).sum())
