"""Leave out a group that deviates in one direction and does not help, as under Min-Max, ALIE or PoisonedFL."""

import math
from collections.abc import Iterator

import numpy as np

from byzflow.gram import Floats, Indices, matmul
from byzflow_aggregators.auto.steps.directions import Directions, choose_partners
from byzflow_aggregators.auto.steps.effects import Harms, LossSizes
from byzflow_aggregators.auto.steps.exclude import Decision, ExclusionState
from byzflow_aggregators.auto.steps.notation import Mask, normalize_rows
from byzflow_aggregators.auto.steps.updates import Updates

# In some tasks, all honest clients form clusters.
COSINE_MARGIN = 0.3
# Among many clients, the very nearest one is similar by chance.
CLIENTS_PER_NEIGHBOUR = 20


def find_useless_group(updates: Updates, directions: Directions, harms: Harms, state: ExclusionState) -> Mask:
    """Return up to f members of the most coherent group that has not clearly lowered the loss."""
    is_member: Mask = np.zeros(updates.n, bool)
    if not harms.is_validated:  # the last group stays out
        is_member[state.decision == Decision.IN_GROUP] = True
        return is_member
    if updates.f < 2:
        return is_member
    judged = updates.judged
    min_gain = LossSizes.from_state(state).useful_gain
    for group in iterate_groups(directions.sample[judged], np.random.default_rng(state.sample_seed)):
        gains = state.recent_gain[judged[group]]
        mean_gain = gains.sum() / max(int(np.count_nonzero(gains)), 1)  # some have not had their turn
        if mean_gain * len(group) / updates.n <= min_gain:
            is_member[judged[group[: updates.f]]] = True
            break
    return is_member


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
