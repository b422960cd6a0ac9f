"""Groups of updates that deviate from the others in one common direction, as under Min-Max, ALIE or PoisonedFL."""

from __future__ import annotations

import math
from collections.abc import Iterator

import numpy as np

from byzflow.gram import Floats, Indices, matmul
from byzflow_aggregators.auto.screened_mean import choose_partners, normalize_rows

# In some tasks, all honest clients form clusters.
COSINE_MARGIN = 0.3
# Among many clients, the very nearest one is similar by chance.
CLIENTS_PER_NEIGHBOUR = 20


def iterate_groups(sample: Floats, generator: np.random.Generator) -> Iterator[Indices]:
    """Yield the rows of each group, beginning with the largest sum of cosines. The most central rows come first.

    A group is one update with those that are unusually similar to it: at least two, and at most half of all.
    """
    n = len(sample)
    if n < 4:
        return
    centres = choose_partners(n, generator)
    cosines, neighbour_cosines = _compare_deviations(sample, centres)
    min_cosine = (1 + max(np.median(neighbour_cosines), 0)) / 2
    others = sample[centres][neighbour_cosines <= min_cosine]
    if len(others) > 1:  # they are compared anew, since a large group shifts the median and makes them look alike
        _, usual_cosines = _compare_deviations(others, slice(None))
        min_cosine = max(min_cosine, np.median(usual_cosines) + COSINE_MARGIN)
    is_member = cosines > min_cosine
    for centre in np.argsort(-(cosines * is_member).sum(1), kind="stable"):
        members = np.flatnonzero(is_member[centre])
        if 2 <= len(members) <= n / 2:
            yield members[np.argsort(-cosines[centre, members], kind="stable")]


def _compare_deviations(sample: Floats, centres: Indices | slice) -> tuple[Floats, Floats]:
    """Return the cosines of each centre's deviation from the median: with all rows, and with its near neighbour."""
    deviations = sample - np.median(sample, 0)
    units = normalize_rows(normalize_rows(deviations.T).T)
    cosines = matmul(units[centres], units.T)
    place = -1 - math.ceil(len(sample) / CLIENTS_PER_NEIGHBOUR)
    return cosines, np.partition(cosines, place)[:, place]
