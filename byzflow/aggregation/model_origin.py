"""The point from which a `RobustServer` without `start` measures its inputs: zero, or for whole models its last result.

One round cannot tell whole models from gradients that agree closely, so both get an origin at first. For gradients,
that would exclude a healthy minority in the end, and a missing sender would repeat the last step. Their course differs:
models drift on, and follow each result. Such gradients shrink, or only vary by noise.
"""

from __future__ import annotations

import zlib
from collections.abc import Mapping
from logging import INFO, WARNING, getLogger
from typing import Any, Literal

import numpy as np

from byzflow.aggregation.participation import count_required_participants
from byzflow.aggregation.receiver import Receiver
from byzflow.aggregation.sent_updates import SentUpdates, pack_update
from byzflow.aggregation.whole_models import (
    MAX_RELATIVE_DISTANCE,
    Floats,
    agree_closely,
    can_shift,
    find_centre,
    is_near,
    sample_rows,
    sketch_rows,
)
from byzflow.errors import RowsError
from byzflow.operators import Operator
from byzflow.rows import Rows

log = getLogger("byzflow")
Kind = Literal["models", "differences", "unknown"]
PASS_START = "call aggregate(models, start=model), with the model that you sent"
MAX_UNKNOWN_DISTANCE = 0.25  # relative; ordinary updates often agree within 0.3 to 0.5
MIN_TELLING_COORDINATES = 16  # fewer can agree by chance
CLEAR_COSINE = 0.5
NOISE_COSINE = -0.2  # of two steps: about -0.4 for noise around one point, and 0 for a random walk
MIN_TELLING_PULL = 0.5  # in distances of a usual input from the median; by chance, a mean lies nearer


class ModelOrigin:
    """The origin of one round. `memory` is the result of `remember` in the round before, or empty.

    Raises RowsError if too few updates are left to tell a model from a difference, and the result would depend on it.
    """

    start: Any = None
    """The origin in the form of an update, or None for zero."""

    def __init__(
        self, sent: SentUpdates, receiver: Receiver, aggregator: str | Operator, memory: Mapping[str, Any]
    ) -> None:
        self._sent = sent
        self._receiver = receiver
        self._memory = memory
        self._can_shift = can_shift(aggregator, receiver.operator)
        self._kind: Kind = memory.get("kind", "unknown")
        self._seed: int | None = memory.get("seed")
        self._trace: dict[str, Any] = {}  # of this round, for the next one
        sample = sample_rows(sent.rows) if sent.has_rows else np.empty((0, 0))
        self._is_short = len(sample) < count_required_participants(receiver.operator, receiver.f)
        sketch = np.empty((0, 0))
        if not self._is_short and agree_closely(sample, receiver.f):  # ordinary gradients cost no further pass
            sketch = self._sketch(sent.rows)
        if len(sketch):
            self._observe(sketch)
        elif self._kind == "models" and not self._is_short:
            self._kind = "unknown"
        if self._kind == "differences" and "last" in memory:
            receiver.state = {}  # its evidence was measured from the wrong origin
        is_in_doubt = self._kind == "unknown" and receiver.server_loss is not None  # it would validate the wrong step
        if not self._can_shift or self._kind == "differences" or is_in_doubt:
            return
        if self._is_short:
            self.start = self._choose_for_few(len(sample))
        elif len(sketch):
            self.start = self._choose(sketch)

    def remember(self, value: Any) -> dict[str, Any]:
        """Return the memory after a round with this result, as arrays and built-in types."""
        memory = {"kind": self._kind, **self._trace}
        if self._sent.has_rows and (self._trace or self._is_short):
            for result in self._sketch(self._sent.read_weights(value)):  # none if it has overflowed
                memory["result"] = result
        memory["seed"] = self._seed
        if self.start is not None:
            memory["last"] = pack_update(value)
        if self._kind == "models" and self._memory.get("kind") != "models":
            level, effect = INFO, "so they are measured from the last result"
            if not self._can_shift:
                level, effect = WARNING, f"in which {self._receiver.operator} may miss an attack"
            number = self._receiver.round_index + 1
            log.log(level, "round %d: the updates look like whole models, %s: %s", number, effect, PASS_START)
        return memory

    @property
    def _limit(self) -> float:
        return MAX_RELATIVE_DISTANCE if self._kind == "models" else MAX_UNKNOWN_DISTANCE

    def _sketch(self, rows: Rows) -> Floats:
        if self._seed is None:  # no sender knows all inputs, and a run can be repeated
            self._seed = zlib.crc32(sketch_rows(rows, 0).tobytes())
        return sketch_rows(rows, self._seed)

    def _follows_result(self, sketch: Floats, limit: float) -> bool:
        result = self._memory.get("result", ())
        return len(result) == sketch.shape[1] and is_near(sketch, result, self._receiver.f, limit)

    @np.errstate(all="ignore")
    def _observe(self, sketch: Floats) -> None:
        """Compare this round's median with the rounds before, and decide the kind if they show it."""
        memory = self._memory
        median = np.median(sketch, 0)
        self._trace = {"median": median, "spread": float(np.median(np.linalg.norm(sketch - median, axis=1)))}
        if not self._follows_result(sketch, MAX_RELATIVE_DISTANCE):
            if self._kind == "models" and "result" in memory:
                self._kind = "unknown"
            return
        self._trace["result before"] = memory["result"]
        if self._kind == "models" or "median" not in memory:
            return
        pull = np.linalg.norm(memory["result"] - memory["median"])
        if pull > MIN_TELLING_PULL * memory["spread"] and np.linalg.norm(median - memory["result"]) < pull / 2:
            self._kind = "models"  # a minority has moved the result, and the others have followed
        elif "result before" in memory:
            step = median - memory["median"]
            persistence = _compute_cosine(step, memory["result"] - memory["result before"])
            is_shrinking = _compute_cosine(step, memory["median"]) < -CLEAR_COSINE
            if is_shrinking or persistence < NOISE_COSINE or not step.any():
                self._kind = "differences"
            elif persistence > CLEAR_COSINE and self._follows_result(sketch, MAX_UNKNOWN_DISTANCE):
                self._kind = "models"

    def _choose(self, sketch: Floats) -> Any:
        if "result" in self._memory and not self._follows_result(sketch, self._limit):
            return None
        return self._sent.unpack_update(self._memory["last"]) if "last" in self._memory else self._find_median()

    def _choose_for_few(self, usable: int) -> Any:
        """Return the vote of the missing senders. The inputs may be mostly malicious, so earlier rounds decide."""
        memory = self._memory
        if not memory:
            has_telling_size = self._sent.has_rows and self._sent.rows.layout.d >= MIN_TELLING_COORDINATES
            return self._find_median() if has_telling_size else None
        if "last" not in memory:
            return None
        if self._kind == "unknown":
            if len(memory.get("result", ())) < MIN_TELLING_COORDINATES:
                return None
            if usable <= self._receiver.f:
                raise RowsError(
                    f"{usable} updates are too few for f={self._receiver.f}, and the earlier ones may be whole models: "
                    f"{PASS_START}, or with zeros for differences"
                )
        return self._sent.unpack_update(memory["last"])

    def _find_median(self) -> Any:
        centre = find_centre(self._sent.rows, self._receiver.f, self._receiver.f + 1, self._limit)
        return None if centre is None else self._sent.restore(centre, {})


def _compute_cosine(a: Floats, b: Floats) -> float:
    return float((a * b).sum() / (np.linalg.norm(a) * np.linalg.norm(b)))
