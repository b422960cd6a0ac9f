"""Each client's own values for the app's code, with a cap on numbers of examples and on extreme values.

The app's metric function may log or store its arguments, so it is never called for a trial. The guard judges by the
two usual results: the weighted mean of a metric, or the sum of a count divided by the number of examples.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from logging import WARNING, getLogger
from typing import Any, ClassVar

import numpy as np
from numpy.typing import NDArray

from byzflow.aggregation.reported_scores import cap_counts
from byzflow.common.attributes import StoredPart
from byzflow_flower.audit.names import insert_names
from byzflow_flower.robust.claims import (
    MAX_OWN_FACTOR,
    Claims,
    as_float,
    clip_numbers,
    compute_finite_mean,
    has_nan,
    list_numeric_claims,
    protect_claims,
)
from byzflow_flower.robust.identities import IDENTITY_KEY

logger = getLogger("flwr")  # Flower's own
Floats = NDArray[np.float64]
Warn = Callable[[Hashable, str], None]
MIN_CHANGE = 0.1
MAX_INFLATION = 10
NAMING_SPREADS = 2  # a client is named if it moves a mean by so many times the range of the usual values
CLEAR_FIT = 4  # a metric is a count, or none, if that explains the clients' values so many times better


class ClaimGuard(StoredPart):
    """Chooses the values for the app's code. `mode` is the option `function_metrics` of `Robust`.

    The keys of claims are tuples that end with the name of the value. `f` is that of the latest scores. `sizes` are
    the numbers of examples that the server's owner has declared, by node. A claim up to that number is never cut.
    """

    STORED: ClassVar = {"f": "f", "sizes": "sizes", "names": "names", "reported": "_reported"}
    sizes: Mapping[int, float] = {}
    names: Mapping[int, str] = {}

    def __init__(self, mode: str, sizes: Mapping[int, float] | None = None) -> None:
        self.mode = mode
        self.f = 0
        self.sizes = {} if sizes is None else sizes  # reported ones are added later
        self._reported: set[Hashable] = set()

    def select_for_function(self, nodes: Sequence[int], claims: Sequence[Claims], examples_key: Any) -> list[Claims]:
        """Return the values for a metric function. Those of a client that did not change are the same object."""
        if self.mode == "median":
            return [{examples_key: 1} | values for values in protect_claims(claims, self.f).values]
        if self.mode in ("raw", "mean"):
            return list(claims)
        return self.cap_claims(nodes, claims, examples_key)

    @np.errstate(all="ignore")
    def cap_claims(
        self, nodes: Sequence[int], claims: Sequence[Claims], examples_key: Any, warn: Warn | None = None
    ) -> list[Claims]:
        """Return the claims, cut by `cap_weights` if that changes a mean much, and with extreme values clipped.

        Numbers of examples are cut with the counts that grew with them. Each change gets a warning.
        A client without a cut keeps its own object. `warn` takes the warnings in place of `warn_once`.
        """
        warn = warn or self.warn_once
        capped = list(claims)
        f = self.f
        if not f or not claims:
            return capped
        examples = np.array([as_float(values[examples_key]) for values in claims])
        common_cap = float(cap_counts(examples, f).max())
        declared = np.array([self.sizes.get(node, 0.0) for node in nodes], np.float64)
        caps = np.maximum(common_cap, declared)
        metrics = list(_read_metrics(claims, examples_key, examples, f))
        if _needs_cap(metrics, examples, caps, f):
            for client in np.flatnonzero(examples > caps).tolist():
                cap = float(caps[client])
                scaled = _scale_counts(metrics, client, claims[client], examples[client], cap)
                scaled[examples_key] = int(cap) if cap.is_integer() else cap
                capped[client] = scaled
                is_among_largest = 2 * examples[client] >= examples.max()
                if is_among_largest:  # smaller claims are cut without a warning
                    warn(
                        (nodes[client], examples_key),
                        f"node {nodes[client]} claims {examples[client]:g} examples. To protect the metrics with f={f},"
                        f" your code gets at most {cap:g}, and counts in proportion. If you trust the claims, pass "
                        'function_metrics="raw", or strategy_metrics="own" for a step of your strategy',
                    )
            examples = np.minimum(examples, caps)
            metrics = list(_read_metrics(capped, examples_key, examples, f))
        # A site that is as large as declared moves a mean by right. Its value is judged as that of a usual site.
        weights = np.where(examples <= declared, np.minimum(examples, common_cap), examples)
        for metric in metrics:
            for client in metric.find_extreme_clients(examples, weights, f):
                row = metric.clients.index(client)
                if metric.could_count_examples(row, examples[client]):
                    effect = "Your code gets it unchanged, since one site may hold most examples of a class"
                else:
                    reported = [capped[other][metric.key] for other in metric.clients]
                    capped[client] = {**capped[client], metric.key: clip_numbers(reported, f)[row]}
                    effect = (
                        'Your code gets it clipped. If you trust the clients, pass function_metrics="raw", or '
                        'strategy_metrics="own" for a step of your strategy'
                    )
                if has_nan(capped[client][metric.key]):
                    effect = "If your code averages this metric, let it skip NaN"
                warn(
                    (nodes[client], metric.key),
                    f"node {nodes[client]} alone changes the mean of {metric.key[-1]!r:.40} much: it reports "
                    f"{_format_numbers(claims[client][metric.key])}. {effect}",
                )
        return capped

    def warn_once(self, condition: Hashable, warning: str, level: int = WARNING) -> None:
        """Log the warning, unless one was logged for this `condition`, which is any key."""
        if condition not in self._reported:
            self._reported.add(condition)
            logger.log(level, "%s", insert_names(warning, self.names))


@dataclass(frozen=True)
class _Metric:
    """The values of one metric, (clients that report it, length), with NaN for all that is not finite.

    A count, such as the number of correct answers, grows with the examples. `usual` is the median sum of a client's
    values, and `usual_rate` the same per example.
    """

    key: Any
    clients: list[int]
    values: Floats
    is_count: bool
    usual: float
    usual_rate: float

    def needs_cap(self, examples: Floats, caps: Floats, f: int) -> bool:
        """Return whether the cap changes the mean much, or a client above it lacks the metric that most report."""
        if 2 * len(self.clients) > len(examples) and np.delete(examples > caps, self.clients).any():
            return True
        weights = examples[self.clients]
        values = self.values / weights[:, None] if self.is_count else self.values
        usual = values[_sort_by_deviation(values)[: max(len(values) - f, 1)]]
        capped_weights = np.minimum(weights, caps[self.clients])
        change = np.abs(compute_finite_mean(values, weights) - compute_finite_mean(values, capped_weights))
        return bool((change > _compute_tolerance(usual, 1)).any())

    def scale_count(self, client: int, value: Any, examples: float, cap: float) -> Any:
        """Return a client's value for `cap` examples. One that did not grow with its examples, such as an id, stays."""
        numbers = self.values[self.clients.index(client)]
        total = np.abs(numbers).sum()
        is_large = total > 2 * self.usual
        grew_with_examples = total / examples > self.usual_rate / MAX_INFLATION
        if not (is_large and grew_with_examples):
            return value
        scaled = (numbers * (cap / examples)).tolist()
        return scaled if isinstance(value, list) else scaled[0]

    def could_count_examples(self, row: int, examples: float) -> bool:
        """Return whether a row of `values` could count some of its client's examples, as true positives do."""
        numbers = self.values[row]
        return self.is_count and bool(((numbers >= 0) & (numbers <= examples) & (numbers % 1 == 0)).all())

    def find_extreme_clients(self, examples: Floats, weights: Floats, f: int) -> list[int]:
        """Return at most f clients that each move the mean much. A count must do so per example too.

        The result holds indices of claims. `weights` weigh the mean, and `examples` turn a count into a rate.
        """
        if len(self.clients) <= 2 * f or IDENTITY_KEY.fullmatch(str(self.key[-1])):
            return []
        examples = examples[self.clients]
        weights = weights[self.clients]
        rows = _find_extreme_rows(self.values, weights, f)
        if self.is_count:
            rows &= _find_extreme_rows(self.values / examples[:, None], weights, f)
        return [self.clients[row] for row in sorted(rows)]


def _needs_cap(metrics: Sequence[_Metric], examples: Floats, caps: Floats, f: int) -> bool:
    """Return whether the claims above `caps` must be cut: they inflate the total, or a metric needs the cut."""
    if not (examples > caps).any():
        return False
    is_inflated = examples.sum() > MAX_INFLATION * np.minimum(examples, caps).sum()
    if is_inflated:
        return True
    return any(metric.needs_cap(examples, caps, f) for metric in metrics)


def _scale_counts(metrics: Sequence[_Metric], client: int, own: Claims, examples: float, cap: float) -> dict[Any, Any]:
    """Return a copy of a client's values, with the counts that it would have for `cap` examples."""
    values = dict(own)
    for metric in metrics:
        if metric.is_count and client in metric.clients:
            values[metric.key] = metric.scale_count(client, own[metric.key], examples, cap)
    return values


def _read_metrics(claims: Sequence[Claims], examples_key: Any, examples: Floats, f: int) -> Iterator[_Metric]:
    """Yield each number or list that several clients report, and decide whether it is a count.

    A mean is alike for all clients, and a count is alike per example. In doubt, whole numbers are counts.
    """
    for key, clients, values in list_numeric_claims(claims):
        if key == examples_key or len(clients) < 2:
            continue
        weights = examples[clients]
        smaller = np.argsort(weights, kind="stable")[: max(len(clients) - f, 1)]  # without the f largest claims
        totals = np.nansum(np.abs(values[smaller]), axis=1)
        rates = totals / weights[smaller]
        spread_as_mean = _compute_relative_spread(totals)
        spread_as_count = _compute_relative_spread(rates)
        is_whole = 2 * (values % 1 == 0).all(1).sum() > len(clients)
        if is_whole:  # in doubt, and with NaN, whole numbers are counts
            is_clearly_mean = CLEAR_FIT * spread_as_mean < spread_as_count
            is_count = not is_clearly_mean
        else:
            is_count = CLEAR_FIT * spread_as_count < spread_as_mean
        yield _Metric(key, clients, values, bool(is_count), float(np.median(totals)), float(np.median(rates)))


def _compute_relative_spread(numbers: Floats) -> float:
    """Return how far the numbers usually are from their median, as a share of it."""
    return float(np.median(np.abs(numbers / np.median(numbers) - 1)))


def _find_extreme_rows(values: Floats, weights: Floats, f: int) -> set[int]:
    """Return those of the f most unusual rows that each move the mean of the other rows much, or make it NaN.

    A row of the usual magnitude is not extreme: honest clients differ in settings, such as their privacy budget.
    """
    usual, unusual = np.split(_sort_by_deviation(values), [len(values) - f])
    shares = weights[unusual] / (weights[unusual] + weights[usual].sum())
    changes = shares[:, None] * np.abs(values[unusual] - compute_finite_mean(values[usual], weights[usual]))
    spreads = NAMING_SPREADS * max(1, 4 / (len(usual) - 1))  # the range of fewer than five values is often too small
    is_small = changes <= _compute_tolerance(values[usual], spreads)
    magnitude = np.fmax.reduce(np.abs(values[usual]), axis=None, initial=0) or 1.0
    is_small |= np.abs(values[unusual]) / MAX_OWN_FACTOR <= magnitude
    return set(unusual[(~is_small & np.isfinite(values[usual]).all(0)).any(1)].tolist())


def _sort_by_deviation(values: Floats) -> NDArray[np.intp]:
    """Return the indices of the rows, from the nearest to the median to the farthest. Rows with NaN come last."""
    median = np.sort(values, axis=0)[(len(values) - 1) // 2]
    return np.argsort(np.abs(values - median)[:, np.isfinite(median)].sum(1), kind="stable")


def _compute_tolerance(usual: Floats, spreads: float) -> float:
    """Return the largest change of a mean that is still small, as one number for all columns of `usual`.

    It is MIN_CHANGE of the middle of the usual values, or `spreads` times their range if that is more.
    """
    high = np.fmax.reduce(usual)
    low = np.fmin.reduce(usual)
    by_size = MIN_CHANGE * np.abs(high + low) / 2
    by_range = spreads * (high - low)
    return float(np.fmax.reduce(np.fmax(by_size, by_range), initial=0))


def _format_numbers(value: Any) -> str:
    return f"a list of {len(value)} numbers" if isinstance(value, list) else f"{as_float(value):g}"
