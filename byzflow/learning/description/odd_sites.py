"""Sites whose data cannot mean the same as those of the others: a column has another unit, or the classes differ."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping

from byzflow.learning.description.schema import RARE, fold_word, join_words, parse_number

Moments = tuple[float, float]  # mean and deviation
# Pounds and kilograms differ by 2.2.
MIN_UNIT_FACTOR = 2
# From this factor on, two sites' values may overlap. From the next, their deviations need to match only roughly.
LARGE_FACTOR = 8
HUGE_FACTOR = 15
MIN_GAP = 1.5
# So many deviations show a unit with another zero, such as Fahrenheit.
MIN_SHIFT_GAP = 20


def list_odd_units(column: str, moments: Mapping[str, tuple[float, float]]) -> Iterator[str]:
    """Yield a line for each site whose mean and deviation are a multiple of those at the median site.

    `moments` has the mean and the deviation of each site. A site is skipped if one of both is 0.
    """
    moments = {site: own for site, own in moments.items() if 0 not in own}
    for site, own in moments.items():
        usual = sorted(moments.values())[(len(moments) - 1) // 2]
        if _has_other_unit(own, usual):
            yield f"{site} has a mean of {own[0]:.3g} in column {column}, and others {usual[0]:.3g}: check the unit"


def _has_other_unit(own: Moments, usual: Moments) -> bool:
    """Return whether two sites differ as by another unit: the deviation grows by about the factor of the mean.

    Means that are very many deviations apart count too. Means of opposite sign, or with a small factor, never do.
    """
    smaller, larger = sorted((own, usual), key=lambda pair: abs(pair[0]))
    low_mean, low_deviation = smaller
    high_mean, high_deviation = larger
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
