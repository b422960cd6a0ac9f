"""`screened_mean`, corrected by the loss on the server's validation data."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import ClassVar

import numpy as np
import torch
from torch import Tensor

from byzflow.engine.array_passes import ArrayPasses, ClippedSum
from byzflow.engine.screening import Decision
from byzflow.errors import RowsError
from byzflow.gram import Floats
from byzflow.layout import Flat
from byzflow_aggregators.loss_selection import ServerLoss, call_server_loss, require_server_loss
from byzflow_aggregators.screened_mean import ScreenedMean, Shares

MIN_GAIN = 0.25  # of the change that the result of screened_mean makes in the loss
MIN_RELATIVE_GAIN = 0.002  # of the loss itself, for a converged model
MAX_CANDIDATES = 9


@dataclass(frozen=True)
class ValidatedMean(ScreenedMean):
    """Apply screened_mean, but drop up to f updates if that clearly lowers the validation loss. Needs n >= 2f + 1.

    The clipped updates are ordered by the loss of the mean without each. The candidates are the means without the 0 to
    f most harmful ones, so they may include an excluded client. The best replaces the result of screened_mean if its
    loss is lower by a quarter of that result's own change in the loss, plus 0.2 % of the loss.

    Each candidate has the bound of screened_mean. So that bound also holds for skewed validation data, and for an
    attacker that knows them. A backdoor does not raise the loss, and passes.

    `server_loss` is as in loss_selection. It is called at most n + 11 times.
    """

    name: ClassVar[str] = "validated_mean"
    needs_server_loss: ClassVar[bool] = True

    def weights(  # type: ignore[override]
        self,
        passes: ArrayPasses,
        *,
        server_loss: ServerLoss | None = None,
        sender_evidence: Floats | None = None,
        sample_seed: int | None = None,
        sample_weights: Tensor | None = None,
        declared_sizes: Tensor | None = None,
        absent_size: float = 0.0,
    ) -> Decision:
        """Return the sum and the next state. The loss does not enter the state."""
        server_loss = require_server_loss(self, server_loss)
        shares = self._compute_shares(passes, sample_weights, declared_sizes, absent_size)
        decision = self._screen_updates(passes, shares, sender_evidence, sample_seed)
        if not self.f:
            return decision
        weights = _Validation(passes, decision.rule, shares, server_loss).choose_weights(self.f)
        return Decision(decision.rule.reweight(weights), decision.evidence, decision.state)


@dataclass(frozen=True)
class _Validation:
    """Tries other weights for the clipped updates of `rule`."""

    passes: ArrayPasses
    rule: ClippedSum
    shares: Shares
    server_loss: ServerLoss

    def choose_weights(self, f: int) -> Floats:
        """Return the weights of the round. Raises RowsError if no mean has a finite loss."""
        places = np.argsort(np.argsort(self._list_losses_without_each(), kind="stable"))
        counts = np.linspace(0, f, min(f + 1, MAX_CANDIDATES)).round()
        candidates = [self.shares.compute_weights((places >= count).astype(float)) for count in counts]
        losses = [self._compute_loss(self._sum_rows(weights)) for weights in candidates]
        best = int(np.argmin(losses))
        plain_loss = self._compute_loss(self._sum_rows(self.rule.weights))
        if plain_loss == losses[best] == math.inf:
            raise RowsError("server_loss is NaN or Inf for every mean of the updates: check the function and its data")
        if plain_loss == math.inf:
            return candidates[best]
        loss_before = self._compute_loss(self._sum_rows(np.zeros(len(places))))
        min_gain = MIN_GAIN * abs(loss_before - plain_loss) + MIN_RELATIVE_GAIN * abs(plain_loss)
        return candidates[best] if plain_loss - losses[best] > min_gain else self.rule.weights

    def _list_losses_without_each(self) -> list[float]:
        """Each mean follows from that of all updates, in the time of one update."""
        n = self.passes.rows.n
        weights = self.shares.compute_weights(np.ones(n))
        total = self.shares.compute_total(np.ones(n))
        mean = self._sum_rows(weights)
        losses = []
        for row in range(n):
            only_row = np.eye(1, n, row)[0]
            factor = total / self.shares.compute_total(1 - only_row)
            candidate = self._sum_rows(weights * only_row)
            for array, mean_array in zip(candidate, mean, strict=True):
                torch.sub(mean_array, array, out=array).mul_(factor)
            losses.append(self._compute_loss(candidate))
        return losses

    def _sum_rows(self, weights: Floats) -> Flat:
        return self.passes.sum_rows(self.rule.reweight(weights)).answer

    def _compute_loss(self, update: Flat) -> float:
        return call_server_loss(self.server_loss, self.passes.rows.layout.restore(update))
