"""Sites whose data cannot mean the same as those of the others: a column has another unit, or the classes differ."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping

from byzflow.learning.description.schema import RARE, fold_word, join_words, parse_number


def list_odd_units(column: str, moments: Mapping[str, tuple[float, float]]) -> Iterator[str]:
    """Yield a line for each site whose mean and deviation are a multiple of those at the median site."""
    moments = {site: (mean, deviation) for site, (mean, deviation) in moments.items() if mean and deviation}
    for site, own in moments.items():
        usual = sorted(moments.values())[(len(moments) - 1) // 2]
        (low, low_deviation), (high, high_deviation) = sorted((own, usual), key=lambda pair: abs(pair[0]))
        if (factor := high / low) < 2:
            continue
        spread, gap = high_deviation / low_deviation / factor, abs(high - low) / max(low_deviation, high_deviation)
        is_multiple = 1 / 3 < spread < 3 if factor >= 15 else 2 / 3 < spread < 1.5 and (gap > 1.5 or factor >= 8)
        if is_multiple or gap > 20:  # the gap finds a unit with another zero, such as Fahrenheit
            yield f"{site} has a mean of {own[0]:.3g} in column {column}, and others {usual[0]:.3g}: check the unit"


def list_odd_classes(classes: Mapping[str, Iterable[str]]) -> Iterator[str]:
    """Yield a line for each site that shares no class with the others. One class counts only in another notation."""
    sites = {site: own for site, names in classes.items() if (own := {*map(fold_word, names)} - {RARE})}
    votes = Counter(name for own in sites.values() for name in own)
    for site, own in sites.items() if len(sites) == 2 or max(votes.values(), default=0) > 1 else ():
        if all(votes[name] == 1 for name in own):
            notations = [{math.isnan(parse_number(name)) for name in names} for names in (own, votes.keys() - own)]
            if len(own) > 1 or notations[0].isdisjoint(notations[1]):
                yield f"{site} shares no class with the others, it has {join_words(sorted(own))}: write them alike"
