"""`screened_mean`, corrected by the loss on the server's validation data."""

from __future__ import annotations

import math
from dataclasses import dataclass
from functools import cached_property
from typing import Any, ClassVar

import numpy as np
import torch
from torch import Tensor

from byzflow.errors import RowsError
from byzflow.gram import Floats, Indices
from byzflow.layout import Flat
from byzflow.operators import Exclusion, param, sender_state
from byzflow.passes import ArrayPasses, ClippedSum
from byzflow_aggregators import exclusion
from byzflow_aggregators.loss_selection import ServerLoss, call_server_loss, require_server_loss
from byzflow_aggregators.screened_mean import ScreenedMean, Screening, Shares

MIN_GAIN = 0.25  # of the change that the result of screened_mean makes in the loss
MIN_RELATIVE_GAIN = 0.002  # of the loss itself, for a converged model
MAX_CANDIDATES = 9
MAX_MEASURED = 18  # clients in a round, so that the loss is called at most 30 times
SCORE_DECAY = 0.8
PROGRESS_SHARE = 0.5  # of the round's progress, which a client must undo: to be worse than the others is no harm
MAX_HARM = 3.0  # of one round, in median harms
MIN_UNIT = 1e-6  # of the loss; smaller changes are rounding errors
MAX_CHANGE = 1e100  # in place of Inf
DECISIVE_SCORE = 0.3  # above it, a client is excluded. Its negative is the lowest score, and clears a client
STRONG_SCORE = 1.3  # honest clients with non-IID data reach about 1
INCLUDED, OPPOSED, HARMFUL = range(3)


@dataclass(frozen=True)
class ValidatedMean(ScreenedMean):
    """Apply screened_mean, but drop up to f updates if that clearly lowers the validation loss. Needs n >= 2f + 1.

    The clipped updates are ordered by the loss of the mean without each. The candidates are the means without the 0 to
    f most harmful ones, so they may include an excluded client. The best replaces the result of screened_mean if its
    loss is lower by a quarter of that result's own change in the loss, plus 0.2 % of the loss.

    With `memory=true`, each client also has a score, the moving average of how much its update raises the loss. Up to f
    clients are excluded while that is clearly positive, so steady small harm does not pass. A client that clearly
    lowers the loss is not excluded for its direction. A site whose kind of data the validation lacks needs `trusted`.

    Each candidate has the bound of screened_mean. So that bound also holds for skewed validation data, and for an
    attacker that knows them. A backdoor does not raise the loss, and passes.

    `server_loss` is as in loss_selection. It is called at most n + 11 times. With `memory=true`, it is called at most
    30 times, and the clients of a large round take turns.
    """

    name: ClassVar[str] = "validated_mean"
    needs_server_loss: ClassVar[bool] = True
    harm_score = sender_state()
    harmful_rounds = sender_state()
    measured_rounds = sender_state()  # these two count since the score was last 0 or less
    skipped_rounds = sender_state()
    decision = sender_state(INCLUDED)
    memory: bool = param("whether to exclude clients that raise the loss in most rounds", False, kw_only=True)

    def weights(  # type: ignore[override]
        self,
        arrays: ArrayPasses,
        state: Any,
        *,
        server_loss: ServerLoss | None = None,
        sample_weights: Tensor | None = None,
        declared_sizes: Tensor | None = None,
        absent_size: float = 0.0,
        trusted: Tensor | None = None,
    ) -> ClippedSum:
        """Return the sum."""
        server_loss = require_server_loss(self, server_loss)
        shares = self._compute_shares(arrays, sample_weights, declared_sizes, absent_size, trusted)
        screening = self._screen_updates(arrays, state, shares)
        validation = _Validation(arrays, screening, shares, server_loss)
        usual = screening.factors * ~screening.is_excluded
        if not self.f or not len(validation.untrusted):
            state.decision[:] = INCLUDED
            return validation.make_sum(usual)
        if self.memory:
            return validation.make_sum(self._choose_with_memory(validation, state))
        order = np.argsort(validation.list_losses_without(validation.untrusted), kind="stable")  # NaN comes last
        return validation.make_sum(validation.choose_factors(usual, order, self.f))

    def explain_exclusion(self, state: Any) -> Exclusion | None:
        """With `memory`, a direction is strong evidence only if the client also raises the loss."""
        direction = super().explain_exclusion(state)
        if not self.memory:
            return direction
        has_strong_direction = direction is not None and direction.is_strong
        if state.decision == HARMFUL:
            counts = f"{state.harmful_rounds:.0f} of {state.measured_rounds:.0f}"
            reason = f"it raised the validation loss in {counts} rounds"
            return Exclusion(reason, has_strong_direction or state.harm_score > STRONG_SCORE)
        if state.decision == OPPOSED and direction is not None:
            is_confirmed = direction.agreement is None or state.harm_score > 0
            return Exclusion(direction.reason, has_strong_direction and is_confirmed, direction.agreement)
        return None

    def _choose_with_memory(self, validation: _Validation, state: Any) -> Floats:
        """Return the factor of each vote, and update the state."""
        harms = _add_harms(validation, state)
        thresholds = np.where(state.decision == HARMFUL, 0, DECISIVE_SCORE)
        is_harmful = state.harm_score > np.maximum(thresholds, exclusion.find_reference(state.harm_score, self.f))
        only_disagrees = state.sender_evidence[:, exclusion.CAUSE] == exclusion.OPPOSED
        is_cleared = only_disagrees & (state.harm_score <= -DECISIVE_SCORE)
        is_opposed = validation.screening.is_excluded & ~is_harmful & ~is_cleared
        is_opposed[np.lexsort((-harms, ~is_opposed, ~is_harmful))[self.f :]] = False  # both kinds share the f places
        usual = validation.screening.factors * ~(is_harmful | is_opposed)
        order = np.lexsort((-harms, ~is_harmful))
        factors = validation.choose_factors(usual, order, self.f, min_dropped=int(is_harmful.sum()))
        state.decision = np.select([is_harmful, is_opposed & (factors == 0)], [HARMFUL, OPPOSED], INCLUDED)
        return factors


def _add_harms(validation: _Validation, state: Any) -> Floats:
    """Add this round to the clients' scores, and return their harms, (n,). That of a trusted one is -inf.

    A large round measures the clients that have waited longest, or have a high score. The others' score stands in.
    """
    untrusted = validation.untrusted
    priorities = (1 + state.skipped_rounds) * (1 + np.maximum(state.harm_score, 0) / DECISIVE_SCORE)
    rows = untrusted[np.argsort(-priorities[untrusted], kind="stable")[:MAX_MEASURED]]
    harms = np.full(validation.arrays.n, -np.inf)
    harms[untrusted] = state.harm_score[untrusted]
    harms[rows] = validation.measure_harms(rows)
    scores = SCORE_DECAY * state.harm_score[rows] + (1 - SCORE_DECAY) * harms[rows].clip(-MAX_HARM, MAX_HARM)
    state.harm_score[rows] = np.maximum(scores, -DECISIVE_SCORE)
    state.harm_score[np.isneginf(harms)] = 0
    state.harmful_rounds[rows] += harms[rows] > 0
    state.measured_rounds[rows] += 1
    state.harmful_rounds[state.harm_score <= 0] = 0
    state.measured_rounds[state.harm_score <= 0] = 0
    state.skipped_rounds[untrusted] += 1
    state.skipped_rounds[rows] = 0
    return harms


@dataclass(frozen=True)
class _Validation:
    """Tries other weights for the clipped updates."""

    arrays: ArrayPasses
    screening: Screening
    shares: Shares
    server_loss: ServerLoss

    @cached_property
    def loss_before(self) -> float:
        return self.compute_loss(np.zeros(self.arrays.n))

    @cached_property
    def untrusted(self) -> Indices:
        is_trusted = self.shares.is_trusted
        return np.arange(self.arrays.n) if is_trusted is None else np.flatnonzero(~is_trusted)

    def measure_harms(self, rows: Indices) -> Floats:
        """Return how much each of these updates raises the loss of the mean, relative to the median effect."""
        loss = self.compute_loss(np.ones(self.arrays.n))
        with np.errstate(invalid="ignore"):  # Inf with and without an update says nothing about it
            rises = np.nan_to_num(loss - self.list_losses_without(rows)[rows]).clip(-MAX_CHANGE, MAX_CHANGE)
        progress = self.loss_before - loss if loss < self.loss_before < MAX_CHANGE else 0.0
        unit = max(float(np.median(np.abs(rises))), MIN_UNIT * min(abs(loss), MAX_CHANGE), 1 / MAX_CHANGE)
        harms: Floats = (rises - PROGRESS_SHARE * progress / (self.arrays.n - 1)) / unit
        return harms

    def choose_factors(self, usual: Floats, order: Indices, f: int, min_dropped: int = 0) -> Floats:
        """Return the usual factors of the votes, or clearly better ones that drop the first rows of `order`, up to f.

        Raises RowsError if no mean has a finite loss.
        """
        places = np.argsort(order)
        f = min(f, len(self.untrusted))
        counts = np.linspace(min_dropped, f, min(f - min_dropped + 1, MAX_CANDIDATES)).round()
        candidates: list[Floats] = [(places >= count).astype(float) for count in counts]
        losses = [self.compute_loss(candidate) for candidate in candidates]
        best = int(np.argmin(losses))
        plain_loss = self.compute_loss(usual)
        if plain_loss == losses[best] == math.inf:
            raise RowsError("server_loss is NaN or Inf for every mean of the updates: check the function and its data")
        if plain_loss == math.inf:
            return candidates[best]
        min_gain = MIN_GAIN * abs(self.loss_before - plain_loss) + MIN_RELATIVE_GAIN * abs(plain_loss)
        return candidates[best] if plain_loss - losses[best] > min_gain else usual

    def list_losses_without(self, rows: Indices) -> Floats:
        """Return the loss of the mean without each of these rows, (n,), and NaN for the others.

        Each mean follows from that of all updates, in the time of one update.
        """
        n = self.arrays.n
        weights = self.shares.compute_weights(np.ones(n))
        total = self.shares.compute_total(np.ones(n))
        mean = self.arrays.compute_sum(self.screening.make_sum(weights))
        losses = np.full(n, np.nan)
        for row in rows:
            only_row = np.eye(1, n, row)[0]
            factor = total / self.shares.compute_total(1 - only_row)
            candidate = self.arrays.compute_sum(self.screening.make_sum(weights * only_row))
            for array, mean_array in zip(candidate, mean, strict=True):
                torch.sub(mean_array, array, out=array).mul_(factor)
            losses[row] = self._call_loss(candidate)
        return losses

    def compute_loss(self, factors: Floats) -> float:
        return self._call_loss(self.arrays.compute_sum(self.make_sum(factors)))

    def make_sum(self, factors: Floats) -> ClippedSum:
        return self.screening.make_sum(self.shares.compute_weights(factors))

    def _call_loss(self, update: Flat) -> float:
        return call_server_loss(self.server_loss, self.arrays.restore(update))
