"""Sites whose data cannot mean the same as those of the others: a column has another unit, or the classes differ."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from typing import NamedTuple

import numpy as np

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


class Moments(NamedTuple):
    """The numbers of one column at one site. A claim has no count, so its site counts once."""

    mean: float
    deviation: float
    rows: int = 1


class OddUnit(NamedTuple):
    """A column in which some sites seem to have another unit, with its centre and scale without and with them."""

    column: str
    finding: str
    spoils_scale: bool
    without_them: tuple[float, float]
    with_them: tuple[float, float]


def measure_sites(
    description: Description, samples: Samples, rows: Rows, sites: Words, min_rows: int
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
        for code, site in enumerate(sites.words):
            own = values[(sites.codes == code) & ~np.isnan(values)]
            if len(own) >= min_rows:
                moments.setdefault(spec.name, {})[site] = Moments(float(own.mean()), float(own.std()), len(own))
    return moments


def list_odd_units(moments: Mapping[str, Mapping[str, Moments]]) -> Iterator[OddUnit]:
    """Yield each column in which the mean and deviation of a site are a multiple of those at the median site.

    `moments` are by column and site. A site is not compared if one of both is 0.
    """
    for column, by_site in moments.items():
        compared = {site: own for site, own in by_site.items() if own.mean and own.deviation}
        if not compared:
            continue
        usual = sorted(compared.values())[(len(compared) - 1) // 2]
        odd = [site for site, own in compared.items() if _has_other_unit(own, usual)]
        if not odd:
            continue
        without_them = _pool_moments([own for site, own in by_site.items() if site not in odd])
        with_them = _pool_moments([*by_site.values()])
        widening = with_them[1] / without_them[1] if without_them[1] else 1.0
        means = join_words(f"{by_site[site].mean:.3g}" for site in odd)
        verb = "has" if len(odd) == 1 else "have"
        finding = f"{join_words(odd)} {verb} a mean of {means} in column {column:.80}, and others {usual.mean:.3g}"
        if widening > MAX_WIDENING:
            finding += f", which widens its scale {widening:,.0f}-fold"
        yield OddUnit(column, finding, widening > MAX_WIDENING, without_them, with_them)


def _pool_moments(sites: list[Moments]) -> tuple[float, float]:
    """Return the mean and the deviation of all rows of these sites."""
    means, deviations, rows = np.array(sites).T
    centre = np.average(means, weights=rows)
    return float(centre), math.sqrt(np.average(deviations**2 + (means - centre) ** 2, weights=rows))


def _has_other_unit(own: Moments, usual: Moments) -> bool:
    """Return whether two sites differ as by another unit: the deviation grows by about the factor of the mean.

    Means that are very many deviations apart count too. Means of opposite sign, or with a small factor, never do.
    """
    smaller, larger = sorted((own, usual), key=lambda moments: abs(moments.mean))
    low_mean, low_deviation, _ = smaller
    high_mean, high_deviation, _ = larger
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
