"""Sites whose data cannot mean the same as those of the others: a column has another scale, or the classes differ."""

import math
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from itertools import compress
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from byzflow.learning.description.encoding import Rows, as_numbers, match_columns
from byzflow.learning.description.schema import RARE, Description, Input, Label, fold_word, join_words, parse_number
from byzflow.learning.samples import Numbers, Samples, Words

# Pounds and kilograms differ by 2.2.
MIN_UNIT_FACTOR = 2
# From this factor on, two sites' values may overlap. From the next, their deviations need to match only roughly.
LARGE_FACTOR = 8
HUGE_FACTOR = 15
MIN_GAP = 1.5
# So many deviations show a unit with another zero, such as Fahrenheit.
MIN_SHIFT_GAP = 20
# In 30 healthy tables, such sites widened a scale at most threefold. Glucose in mg/dl beside mmol/l does so 35-fold.
MAX_WIDENING = 5
# The bound whatever the cause. One patient's costs can widen a healthy scale over fivefold, but seldom this far.
MAX_ANY_WIDENING = 20
ROUNDING_ERROR = 1e-12  # relative to its mean, the deviation of a constant
MAX_NAMED_UNITS = 3  # in a verdict


class Moments(NamedTuple):
    """The numbers of one column at one site. A claim has no count, so its site counts once."""

    mean: float
    deviation: float
    rows: int = 1
    extreme: float = math.nan
    """The value that is farthest from the median of all sites. A claim has none."""


class OddUnit(NamedTuple):
    """A column in which some sites seem to have another unit, or widen the scale for all."""

    column: str
    finding: str
    spoils_scale: bool
    extreme: float
    """The most extreme value of those sites. It is one person's, so `finding` lacks it."""


def measure_sites(
    description: Description, samples: Samples, rows: Rows, sites: Words
) -> dict[str, dict[str, Moments]]:
    """Return the moments by column and site, also of a regression's target. `sites` has the site of each of `rows`."""
    columns = {**match_columns(description.columns, samples.columns), description.label.name: samples.labels}
    specs: list[Label | Input] = [description.label, *description.columns]
    moments: dict[str, dict[str, Moments]] = {}
    for spec in specs:
        column = columns.get(spec.name)
        if not spec.scale or not isinstance(column, Numbers):
            continue
        values = as_numbers(spec.name, column, spec.missing)[rows]
        has_value = ~np.isnan(values)
        median = np.median(values[has_value]) if has_value.any() else 0.0
        for code, site in enumerate(sites.words):
            own = values[(sites.codes == code) & has_value]
            if len(own):
                extreme = float(own[np.abs(own - median).argmax()])
                site_moments = Moments(float(own.mean()), float(own.std()), len(own), extreme)
                moments.setdefault(spec.name, {})[site] = site_moments
    return moments


def list_odd_units(moments: Mapping[str, Mapping[str, Moments]], min_rows: int = 1) -> Iterator[OddUnit]:
    """Yield one finding for each column that has any. `moments` are by column and site."""
    for column, by_site in moments.items():
        odd = _find_other_unit(column, {site: own for site, own in by_site.items() if own.rows >= min_rows})
        if odd is None or not odd.spoils_scale:
            odd = _find_widening_sites(column, by_site, min_rows) or odd
        if odd is not None:
            yield odd


def _find_other_unit(column: str, by_site: Mapping[str, Moments]) -> OddUnit | None:
    """Return the sites whose mean and deviation are a multiple of the median site's. A 0 in either is not compared."""
    compared = {site: own for site, own in by_site.items() if own.mean and own.deviation}
    if not compared:
        return None
    usual = sorted(compared.values())[(len(compared) - 1) // 2]
    odd = [site for site, own in compared.items() if _has_other_unit(own, usual)]
    if not odd:
        return None
    widening = _measure_widenings(by_site, np.isin([[*by_site]], odd), 1)[0]
    means = join_words(f"{by_site[site].mean:.3g}" for site in odd)
    verb = "has" if len(odd) == 1 else "have"
    finding = f"{join_words(odd)} {verb} a mean of {means} in column {column:.80}, and others {usual.mean:.3g}"
    if widening > MAX_WIDENING:
        finding += f", which widens its scale {widening:,.0f}-fold"
    extreme = max((by_site[site].extreme for site in odd), key=lambda value: abs(value - usual.mean))
    return OddUnit(column, finding, widening > MAX_WIDENING, extreme)


def _find_widening_sites(column: str, by_site: Mapping[str, Moments], min_rows: int) -> OddUnit | None:
    """Return the site that alone widens a scale too far, or else the sites that do so with one value, such as -999."""
    extremes = np.array([own.extreme for own in by_site.values()])
    alike = extremes[:, None] == extremes
    alike[2 * alike.sum(1) > len(extremes)] = False  # what most sites have is usual
    for suspected in (np.eye(len(extremes), dtype=bool), alike):
        widenings = _measure_widenings(by_site, suspected, min_rows)
        worst = np.argmax(widenings)
        if widenings[worst] >= MAX_ANY_WIDENING:
            odd = [*compress(by_site, suspected[worst])]
            verb = "widens" if len(odd) == 1 else "widen"
            finding = f"{join_words(odd)} {verb} the scale of column {column:.80} {widenings[worst]:,.0f}-fold"
            return OddUnit(column, finding, True, float(extremes[worst]))
    return None


def _measure_widenings(by_site: Mapping[str, Moments], suspected: NDArray[np.bool_], min_rows: int) -> list[float]:
    """Return the deviation of all rows over that without the sites in each row of `suspected` (k, sites).

    The result is 1 where the other sites have no scale to lose: they have too few values, or a constant.
    """
    means, deviations, rows, _ = np.array([*by_site.values()]).T
    counts = np.vstack([rows, rows * ~suspected])
    shares = counts / counts.sum(1, keepdims=True).clip(min=1)
    centres = (shares * means).sum(1)
    scales = np.sqrt((shares * (deviations**2 + (means - centres[:, None]) ** 2)).sum(1))
    has_scale = (counts.sum(1) >= min_rows) & (scales > ROUNDING_ERROR * np.abs(centres))
    widenings: list[float] = np.divide(scales[0], scales, out=np.ones_like(scales), where=has_scale)[1:].tolist()
    return widenings


def _has_other_unit(own: Moments, usual: Moments) -> bool:
    """Return whether two sites differ as by another unit: the deviation grows by about the factor of the mean.

    Means that are very many deviations apart count too. Means of opposite sign, or with a small factor, never do.
    """
    smaller, larger = sorted((own, usual), key=lambda moments: abs(moments.mean))
    low_mean, low_deviation = smaller[:2]
    high_mean, high_deviation = larger[:2]
    factor = high_mean / low_mean
    if factor < MIN_UNIT_FACTOR:
        return False
    relative_growth = high_deviation / low_deviation / factor  # 1 if the deviation grows with the mean
    gap = abs(high_mean - low_mean) / max(low_deviation, high_deviation)
    if gap > MIN_SHIFT_GAP:
        return True
    if factor >= HUGE_FACTOR:
        return 1 / 3 < relative_growth < 3
    are_apart = gap > MIN_GAP or factor >= LARGE_FACTOR
    return are_apart and 2 / 3 < relative_growth < 1.5


def list_odd_classes(classes: Mapping[str, Iterable[str]]) -> Iterator[str]:
    """Yield a line for each site that shares no class with the others.

    A site with one class is named only if it writes a number where the others write words, or the reverse.
    """
    sites = {}
    for site, names in classes.items():
        own = set(map(fold_word, names)) - {RARE}
        if own:
            sites[site] = own
    votes = Counter(name for own in sites.values() for name in own)
    has_shared_class = max(votes.values(), default=0) > 1
    if len(sites) != 2 and not has_shared_class:  # each site may have its own classes by design
        return
    for site, own in sites.items():
        if any(votes[name] > 1 for name in own):
            continue
        if len(own) > 1 or _find_notations(own).isdisjoint(_find_notations(votes.keys() - own)):
            yield f"{site} shares no class with the others, it has {join_words(sorted(own))}: write them alike"


def _find_notations(classes: Iterable[str]) -> set[str]:
    """Return how these classes are written: a set with "word", "number" or both."""
    notations = set()
    for name in classes:
        notations.add("word" if math.isnan(parse_number(name)) else "number")
    return notations
