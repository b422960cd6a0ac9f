"""Sizes of sites that the server's owner declares. They are facts, so unlike claims they are never cut.

The aggregator first runs without them, and its result is the centre. Each site's share of all data has two parts:

- The share of the smallest site goes to the centre. So equal sizes change nothing.
- The excess goes to the site's own update, if that is within a radius of the centre. An update at k times the
  radius keeps 1/k^2 of it, and the centre gets the rest. The excess of a missing site votes for no change.

The radius is the largest distance that more than f sites reach, or sites with half of all data. So while the malicious
sites are at most f and hold less than half, an honest site is at least that far. They then move the result from the
centre by at most their share of that distance. Over many rounds, that can still ruin the model.

A `ClampedMixing` with the extra `declared_sizes` weighs the updates itself: the sizes also explain their lengths.
"""

import math
from collections.abc import Hashable, Mapping, Sequence
from dataclasses import dataclass, replace
from numbers import Real
from typing import Any, ClassVar

import numpy as np
import torch
from torch import Tensor

from byzflow.engine.result import Aggregation
from byzflow.errors import SpecError, sanitize_line
from byzflow.gram import Floats, Gram
from byzflow.operators import ClampedMixing, Mixing, Operator, PreAggregator, faults
from byzflow.registry.auto import USE_AUTO, skip_filters
from byzflow.rows import AnyRows

HALF = 0.5 - 1e-9  # rounding must not decide whether sites have half of the data
BOUNDED_RULES = ("arc", "bounded_mean")  # they only scale down
MAX_NAMED_SITES = 5
MIN_SHARE = 1e-150  # a share of 0 would mark a vote
MAX_SHARE_RATIO = 1.1


def check_sizes(sizes: Mapping[Any, float], operator: Operator, f: int) -> None:
    """Raise SpecError unless each size is a finite number > 0, and the aggregator can be combined with sizes.

    Sizes weigh the updates themselves. That would undo an aggregator that rescales updates or remembers them.
    """
    if not sizes:
        raise SpecError("the declared sizes are empty: give one number for each site")
    for site, size in sizes.items():
        if not isinstance(size, Real) or isinstance(size, bool) or not 0 < size < math.inf:
            raise SpecError(f"the declared size of site {_format_site(site)} must be a finite number > 0, got {size!r}")
    for stage in skip_filters(operator).parts:
        is_bounded = stage.name in BOUNDED_RULES or takes_sizes(stage)
        keeps_scale = stage.shift_invariant or is_bounded
        last_gives_rows = stage is operator.parts[-1] and isinstance(stage, PreAggregator)
        if not keeps_scale or stage.vector_names or stage.starts_from_own or last_gives_rows:
            raise SpecError(f"declared sizes cannot be combined with {stage.name}: {USE_AUTO}, or remove the sizes")
        if not (f or operator.declared) and not is_bounded and stage.name not in ("mean", "caf"):
            raise SpecError(f"with declared sizes and f=0, {stage.name} protects nothing: give f >= 1, or use 'mean'")


def describe_protection(sizes: Mapping[Any, float], f: int, sampled: int | None = None) -> str:
    """Return one line that says which sites can take over the model, given valid declared sizes.

    `sampled` is the number of sites in a round, if not all take part. The line then holds for the worst sample.

    >>> describe_protection({"A": 20000, "B": 600, "C": 100, "D": 40}, f=1)
    'site A has 96 % of the weight: you trust it; any f=1 of the others have at most 2.9 %'
    """
    return assess_protection(sizes, f, sampled)[0]


def assess_protection(sizes: Mapping[Any, float], f: int, sampled: int | None) -> tuple[str, bool]:
    """Return the line of `describe_protection`, and whether some sites must be trusted in spite of f > 0."""
    if not f:
        return "sites count by their declared sizes, and f=0: you trust all of them", False
    sites = sorted(sizes, key=sizes.__getitem__, reverse=True)
    shares = _normalize_sizes([sizes[site] for site in sites])
    n = len(sites)
    sample = n if sampled is None else max(1, min(sampled, n))

    def compute_share(start: int, count: int) -> float:
        """Return the share of `count` sites from place `start` on, in a round with the smallest other sites."""
        group = range(start, min(n, start + min(count, sample)))
        others = np.delete(shares, group)[n - sample :]
        return float(shares[group].sum() / (shares[group].sum() + others.sum()))

    when = "" if sample == n else f"in the worst sample of {sample} sites, "
    trusted = next((place for place in range(n) if compute_share(place, 1) < HALF), n)
    parts = []
    if trusted:
        also = f", and also {_format_sites(sites[1:trusted])}" if trusted > 1 else ""
        percent = _format_percent(compute_share(0, 1))
        parts.append(f"site {_format_site(sites[0])} has {percent} of the weight: you trust it{also}")
    share = compute_share(trusted, f) if trusted < n else 0.0  # of the f largest sites that are not trusted
    if share >= HALF:
        group = sites[trusted : trusted + next(k for k in range(1, f + 1) if compute_share(trusted, k) >= HALF)]
        percent = _format_percent(compute_share(trusted, len(group)))
        trust = "you trust that the malicious sites have less than half"
        parts.append(f"sites {_format_sites(group)} have {percent} of the weight: {trust}")
    elif 0 < trusted < n:
        parts.append(f"any f={f} of the others have at most {_format_percent(share)}")
    elif not trusted:
        parts.append(f"any f={f} of the sites have at most {_format_percent(share)} of the weight")
    if trusted < n and MAX_SHARE_RATIO * f / sample < share < HALF:
        parts.append("that can ruin the model: if you distrust large sites, declare no size above the median")
    return when + "; ".join(parts), trusted > 0 or share >= HALF


def takes_sizes(operator: Operator) -> bool:
    """Return whether an aggregator weighs the updates by declared sizes itself."""
    return isinstance(skip_filters(operator), ClampedMixing) and "declared_sizes" in operator.accepts


def make_size_extras(sizes: Sequence[float], absent_sizes: Sequence[float], votes: int) -> dict[str, Any]:
    """Return the extras of an aggregator that `takes_sizes`, for updates of these sizes, and votes behind them."""
    shares = _normalize_sizes([*sizes, *absent_sizes])
    present, absent = np.split(np.maximum(shares, MIN_SHARE), [len(sizes)])
    return {
        "declared_sizes": np.pad(present, (0, votes)),
        "absent_size": float(np.maximum(absent - shares.min(), 0).sum()),
    }


def weigh_by_size(
    result: Aggregation, rows: AnyRows, sizes: Sequence[float], absent_sizes: Sequence[float], f: int, audit: bool
) -> Aggregation:
    """Return the result of an aggregator, moved towards the larger sites.

    `rows` are the m finite updates, with their m `sizes`. The rows of `result` begin with them, and may go on with
    votes. `absent_sizes` are those of the round's other sites. With f = 0 these do not count, as in FedAvg.
    """
    shares = _normalize_sizes([*sizes, *absent_sizes] if f else sizes)
    excess = shares - shares.min()
    if not excess.any():
        return result
    m, absent_excess = rows.n, float(excess[rows.n :].sum())
    arguments: dict[str, Any] = {"shares": shares[:m], "excess": excess[:m], "total": 1 - absent_excess}
    step = _TowardsLargerSites(f).run(rows, nonfinite="raise", audit=audit, center=result.value, **arguments)
    weights = None
    if step.weights is not None and result.weights is not None:
        weights = step.weights + (1 - absent_excess - step.weights.sum()) * result.weights[:m]
    return replace(result, value=step.value, weights=weights, distances=step.distances, clipped_sum=None)


@dataclass(frozen=True)
class _TowardsLargerSites(Mixing):
    """The step from the centre towards the updates, as this module describes it."""

    name: ClassVar[str] = "declared_sizes"
    vectors: ClassVar[tuple[str, ...]] = ("center",)
    f: int = faults()

    @property
    def min_senders(self) -> int:
        """1: the centre was made for f."""
        return 1

    def weights(self, gram: Gram, *, shares: Floats, excess: Floats, total: float) -> Tensor:  # type: ignore[override]
        """Return the weights of the rows and of the centre, (n + 1,). They sum to `total`."""
        center = torch.eye(gram.origin, dtype=torch.float64)[gram.point("center")]
        squares = gram.squared_distances_to(center).numpy()
        farthest_first = np.argsort(-squares, kind="stable")
        place = min(self.f, int(np.searchsorted(np.cumsum(shares[farthest_first]), HALF)))
        limit = squares[farthest_first[place]] if place < gram.n else 0.0
        site_weights = excess * np.divide(limit, squares, out=np.ones(gram.n), where=squares > limit)
        return torch.from_numpy(np.append(site_weights, total - site_weights.sum()))


def _normalize_sizes(sizes: Sequence[float]) -> Floats:
    scaled: Floats = np.asarray(sizes, dtype=np.float64) / float(max(sizes))  # the sum cannot overflow
    return scaled / float(scaled.sum())


def _format_percent(share: float) -> str:
    if 0.99 < share < 1:
        return "over 99 %"
    return f"{100 * share:.0f} %" if share >= 0.1 else f"{100 * share:.2g} %"


def _format_site(site: Hashable) -> str:
    return sanitize_line(str(site), 60)


def _format_sites(sites: Sequence[Hashable]) -> str:
    names = [_format_site(site) for site in sites[:MAX_NAMED_SITES]]
    if len(sites) > len(names):
        names.append(f"{len(sites) - len(names)} more")
    return " and ".join(filter(None, [", ".join(names[:-1]), names[-1]]))
