"""The validation losses of one round, for the means that the steps from `effects` to `restore` try."""

import math
from dataclasses import dataclass
from functools import cached_property, partial
from typing import NamedTuple

import numpy as np

from byzflow.errors import RowsError
from byzflow.gram import Floats, Indices
from byzflow.layout import Flat
from byzflow.passes import ClippedSum
from byzflow_aggregators.auto.steps.updates import Updates
from byzflow_aggregators.loss_selection import LossCall, MapLosses, ServerLoss, call_server_loss, call_server_losses

# The whole step with an excluded client overshoots, which would confirm its exclusion.
MEASURED_STEP = 0.5
# A clear gain is this share of the usual step's effect, plus the next share of the loss itself.
MIN_GAIN = 0.25
MIN_RELATIVE_GAIN = 0.002
MIN_UNIT = 1e-6
# This stands for Inf.
MAX_CHANGE = 1e100


class Effects(NamedTuple):
    """How much the update in each of `rows` raises `loss`, the loss after half of the mean of all updates."""

    rows: Indices
    loss: float
    rises: Floats
    progress: float
    """The fall of the loss by that mean. Like the rises, it is scaled to the whole step."""

    @property
    def unit(self) -> float:
        """The median effect."""
        return max(float(np.median(np.abs(self.rises))), MIN_UNIT * min(abs(self.loss), MAX_CHANGE), 1 / MAX_CHANGE)


@dataclass(frozen=True)
class Validation:
    """Tries other weights for the clipped updates."""

    updates: Updates
    scales: Floats
    limits: Floats
    server_loss: ServerLoss
    map_losses: MapLosses | None = None

    @cached_property
    def loss_before(self) -> float:
        return self.compute_loss(np.zeros(self.updates.n))

    def measure_rises(self, rows: Indices) -> Effects:
        loss = self._evaluate_sum(np.zeros(self.updates.n), self._mean, MEASURED_STEP)
        with np.errstate(invalid="ignore"):  # Inf with and without an update says nothing about it
            rises = np.nan_to_num(loss - self._list_losses_without(rows)).clip(-MAX_CHANGE, MAX_CHANGE)
        progress = self.loss_before - loss if self.loss_before < MAX_CHANGE else 0.0
        return Effects(rows, loss, rises / MEASURED_STEP, progress / MEASURED_STEP)

    def measure_own_effects(self, rows: Indices) -> Floats:
        """Return the rise of the loss by each update alone. At a smaller weight, an enlarged one looks useful."""
        n = self.updates.n
        weights = self.updates.compute_weights(np.ones(n))
        losses = self._run_calls([self._prepare_call(weights * np.eye(1, n, row)[0]) for row in rows])
        return np.array([n * (loss - self.loss_before) for loss in losses])

    def measure_spread(self, effects: Effects) -> float:
        """Return how much higher the loss of one client's model is than that of the mean, on average.

        This is Jensen's gap of the means without one update, which lie n - 1 times closer together than the updates.
        """
        n = self.updates.n
        centre = np.mean([self.updates.compute_weights(1 - np.eye(1, n, row)[0]) for row in effects.rows], 0)
        gap = -float(effects.rises.mean()) * MEASURED_STEP
        if not np.allclose(centre, self.updates.compute_weights(np.ones(n))):
            gap += effects.loss - self._evaluate_sum(MEASURED_STEP * centre)
        return gap * ((n - 1) / MEASURED_STEP) ** 2 if gap > 0 else 0.0

    def choose_better(self, usual: Floats, other: Floats, allowance: float) -> Floats:
        """Return the usual factors, or the others if they are clearly better. Raises RowsError if no loss is finite."""
        other_loss, usual_loss = self.compute_losses([other, usual])
        if usual_loss == other_loss == math.inf:
            raise RowsError("server_loss is NaN or Inf for every mean of the updates: check the function and its data")
        if usual_loss == math.inf:
            return other
        return other if usual_loss - other_loss > self.compute_min_gain(usual_loss) + allowance else usual

    def compute_min_gain(self, loss: float) -> float:
        """Return by how much another step must lower the loss of the usual one, to be clearly better."""
        return MIN_GAIN * abs(self.loss_before - loss) + MIN_RELATIVE_GAIN * abs(loss)

    def _list_losses_without(self, rows: Indices) -> Floats:
        """Return the loss of the mean without each of these rows.

        Each mean follows from that of all updates, in the time of one update.
        """
        n = self.updates.n
        weights = self.updates.compute_weights(np.ones(n))
        total = self.updates.compute_total(np.ones(n))
        calls = []
        for row in rows:
            only_row = np.eye(1, n, row)[0]
            factor = MEASURED_STEP * total / self.updates.compute_total(1 - only_row)
            calls.append(self._prepare_call(weights * only_row, self._mean, factor))
        return np.array(self._run_calls(calls), float)

    def compute_loss(self, factors: Floats, stretch: float = 1.0) -> float:
        """Return the loss of the mean with these factors of the votes. Equal weights need no second call."""
        return self.compute_losses([factors], stretch)[0]

    def compute_losses(self, candidates: list[Floats], stretch: float = 1.0) -> list[float]:
        keys = []
        calls = []
        for factors in candidates:
            weights = stretch * self.updates.compute_weights(factors)
            key = weights.tobytes()
            if key not in self._known_losses and key not in keys:
                if (factors == 1).all() and self.updates.arrays._can_write_model(self.server_loss):
                    calls.append((key, self._prepare_call(0 * weights, self._mean, stretch)))  # reads no update
                else:
                    calls.append((key, self._prepare_call(weights)))
            keys.append(key)
        losses = self._run_calls([call for _, call in calls])
        self._known_losses.update(zip([key for key, _ in calls], losses, strict=True))
        return [self._known_losses[key] for key in keys]

    def compute_sum_loss(self, rule: ClippedSum) -> float:
        """Return the loss of a sum with its own scales and limits."""
        return call_server_loss(partial(self.updates.arrays._evaluate_sum, rule=rule), self.server_loss)

    @cached_property
    def _known_losses(self) -> dict[bytes, float]:
        return {}

    def make_sum(self, factors: Floats, stretch: float = 1.0) -> ClippedSum:
        return ClippedSum(self.scales, self.limits, stretch * self.updates.compute_weights(factors))

    @cached_property
    def _mean(self) -> Flat:
        return self.updates.arrays.compute_sum(self.make_sum(np.ones(self.updates.n)))

    def _evaluate_sum(self, weights: Floats, minuend: Flat | None = None, factor: float = 1.0) -> float:
        return call_server_loss(self._prepare_call(weights, minuend, factor), self.server_loss)

    def _prepare_call(self, weights: Floats, minuend: Flat | None = None, factor: float = 1.0) -> LossCall:
        """Return the call for the sum with these weights, or for `factor * (minuend - sum)`."""
        rule = ClippedSum(self.scales, self.limits, weights)
        return partial(self.updates.arrays._evaluate_sum, rule=rule, minuend=minuend, factor=factor)

    def _run_calls(self, calls: list[LossCall]) -> list[float]:
        map_losses = self.map_losses if len(calls) > 1 else None  # a first single call includes the server's test
        return call_server_losses(self.server_loss, map_losses, calls)
