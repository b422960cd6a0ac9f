"""The rule of "auto" at a server without validation data. The manual's page "Method" defines it."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import ClassVar

import numpy as np
from numpy.linalg import norm
from torch import Tensor

from byzflow.bounds import Bounds
from byzflow.gram import Floats
from byzflow.operators import Exclusion, param, sender_state, shared_state
from byzflow.passes import ArrayPasses, ClippedSum
from byzflow_aggregators.auto.array_limits import MAX_NORM_RATIO, TINY
from byzflow_aggregators.auto.exclusion import Mask
from byzflow_aggregators.auto.gross_faults import RoundFacts, count_minority, find_gross_faults
from byzflow_aggregators.auto.screened_mean import ScreenedMean, damp_drivers, limit_outliers, track_drift
from byzflow_aggregators.auto.states import AdaptiveState
from byzflow_aggregators.auto.stretch import choose_examples, measure_shortening

MAX_UNVALIDATED_STRETCH = 3.0  # the bound grows by this factor
NEEDED_COSINE = 0.3
STRETCH_GAIN = 4.0
REVERSAL_POWER = 3  # so the slightly negative cosines of noise hardly count


@dataclass(frozen=True)
class AdaptiveMean(ScreenedMean):
    """Average as screened_mean does, with a larger f under gross faults, and at FedAvg's pace. Needs n >= 2f + 1.

    The method is original to byzflow. It adds two steps to `screened_mean(readmission=0.5, damp_drift=true)`.

    1. If more than f updates are grossly off, the round leaves them out, and takes the largest minority as its f. More
       `reported_examples`, or agreement with the others, excuse a large norm. A careful attacker avoids this test.
    2. With unequal examples or missing replies, the result gets the norm of FedAvg's step, up to three times its own,
       while most updates still point along the last result. No client's share changes.

    For at most f attackers, the result is at most 4.5 times the largest honest norm in each array. With
    `stretch=false`, which omits step 2, it is at most 1.5 times that norm. A server passes `model_norm` for step 1,
    and `statistics_norms`, the maximum norm of each client's BatchNorm statistics.
    """

    name: ClassVar[str] = "adaptive_mean"
    readmission: ClassVar[float] = 0.5  # type: ignore[misc]
    damp_drift: ClassVar[bool] = True  # type: ignore[misc]
    per_row: ClassVar[tuple[str, ...]] = (*ScreenedMean.per_row, "reported_examples", "statistics_norms")
    _raised_f_state: ClassVar[str] = "raised_f"
    _stretch_state: ClassVar[str] = "latest_stretch"
    _follows_filters: ClassVar[bool] = True
    _uses_reported_examples: ClassVar[bool] = True
    is_gross = sender_state()
    raised_f = shared_state()
    has_raised = shared_state(0)
    usual_norm = shared_state(0.0)
    peak_median = shared_state(0.0)
    last_step = shared_state()
    latest_stretch = shared_state()
    stretch_limit = shared_state(1.0)
    max_stretch = shared_state()
    stretch: bool = param("whether to lengthen a step that unequal or absent sites have shortened", True, kw_only=True)

    def bounds(self, n: int, f: int, d: int | None) -> Bounds:
        if not self.stretch:
            return super().bounds(n, f, d)
        limit = f"{MAX_UNVALIDATED_STRETCH * MAX_NORM_RATIO:g} times the largest honest one"
        return Bounds(breakdown=0.5, note=f"no kappa; unweighted, each array's norm is at most {limit}")

    def weights(  # type: ignore[override]
        self,
        arrays: ArrayPasses,
        state: AdaptiveState[Floats],
        *,
        sample_weights: Tensor | None = None,
        declared_sizes: Tensor | None = None,
        absent_size: float = 0.0,
        trusted: Tensor | None = None,
        reported_examples: Tensor | None = None,
        statistics_norms: Tensor | None = None,
        model_norm: float = 0.0,
        neutral_votes: int = 0,
        are_partial: bool = False,
    ) -> ClippedSum:
        """Return the sum."""
        if are_partial:  # the shared arrays of the last round have shown its f
            rule = replace(self, f=max(self.f, min(state.raised_f or 0, (arrays.n - 1) // 2)))
            state.raised_f = None
            state.latest_stretch = None
            return rule._average_own_arrays(arrays, state, sample_weights, declared_sizes, trusted)
        shares = self._compute_shares(arrays, sample_weights, declared_sizes, absent_size, trusted)
        examples = choose_examples(shares, reported_examples)
        is_trusted = np.zeros(arrays.n, bool) if shares.is_trusted is None else shares.is_trusted
        statistics = np.zeros(arrays.n) if statistics_norms is None else statistics_norms.double().numpy()
        are_declared = shares.sizes is not None
        facts = RoundFacts(
            examples, are_declared, is_trusted, statistics, model_norm, state.sample_seed, state.last_step
        )
        is_gross = find_gross_faults(arrays, self.f, facts, state)
        rule = self
        state.raised_f = None
        state.is_gross[:] = 0
        if is_gross is not None:
            state.is_gross[is_gross] = 1
            state.raised_f = count_minority(arrays)
            rule = replace(self, f=state.raised_f)
            shares = rule._compute_shares(arrays, None, declared_sizes, absent_size, trusted)  # claims are capped for f

        is_reply = np.arange(arrays.n) < arrays.n - neutral_votes
        screening = rule._screen_updates(arrays, state, shares)
        factors = limit_outliers(screening, rule.f, shares.is_trusted)
        factors *= damp_drivers(arrays, screening, shares, state)
        factors *= is_reply & ~screening.is_excluded
        factors[state.is_gross > 0] = 0
        weights = shares.compute_weights(factors)
        state.latest_stretch = None
        if screening.drift_sample is None:  # there are at most f updates
            return screening.make_sum(weights)

        _update_stretch_limit(screening.drift_sample[is_reply], weights @ screening.drift_sample, state)
        track_drift(screening, weights, state)
        if not self.stretch:
            return screening.make_sum(weights)
        stretch = min(state.stretch_limit, _compute_justified_stretch(examples, is_reply))
        if stretch > 1:
            counts = factors * shares.fadings * examples
            stretch = min(stretch, measure_shortening(arrays, screening.make_sum(weights), counts, state.sample_seed))
        if stretch <= 1:
            return screening.make_sum(weights)
        state.latest_stretch = stretch
        return screening.make_sum(stretch * weights)

    def explain_exclusion(self, state: AdaptiveState[float]) -> Exclusion | None:  # type: ignore[override]
        if state.is_gross:
            return Exclusion("its model is far from those of most clients")
        return super().explain_exclusion(state)


def _compute_justified_stretch(examples: Floats, is_reply: Mask) -> float:
    """Return the most that unequal counts and missing replies explain. More would restore an attacker's boost."""
    counts = examples[is_reply]
    inequality = float(counts.max()) / max(float(np.median(counts)), TINY)
    return inequality / float(is_reply.mean())


def _update_stretch_limit(sample: Floats, step: Floats, state: AdaptiveState[Floats]) -> None:
    """Raise the limit while the updates and their result still point along the last result, and lower it otherwise."""
    last_step = state.last_step
    state.last_step = step
    if last_step is None or not np.any(state.drift_values):  # the drift restarts when its coordinates change
        state.stretch_limit = 1.0
        return
    rows = np.vstack([step, sample])
    cosines = rows @ last_step / np.maximum(norm(rows, axis=1) * norm(last_step), TINY)
    median_cosine = float(np.median(cosines[1:]))
    # With server momentum, a limit that recovers after each reversal feeds the next one.
    reversal = max(-median_cosine, 0) ** REVERSAL_POWER
    state.max_stretch = max((state.max_stretch or MAX_UNVALIDATED_STRETCH) * (1 - reversal), 1.0)
    gain = STRETCH_GAIN ** (min(cosines[0], median_cosine) - NEEDED_COSINE)
    state.stretch_limit = float(np.clip(gain * state.stretch_limit, 1, state.max_stretch))
