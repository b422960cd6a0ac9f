"""The evidence by which `screened_mean` and `screened_gossip` exclude a sender.

A sender's *agreement* is the mean cosine between its updates and those of the others. Different data lower it to
about 0. Wrong labels and reversed updates make it negative: the others keep undoing what this sender does. So the
evidence of a round is how far the agreement lies below both chance and the (f + 1)-th lowest one. The score is a moving
average of that. `byzflow benchmark` measures the thresholds.
"""

from __future__ import annotations

from enum import IntEnum

import numpy as np
from numpy.typing import NDArray

from byzflow.gram import Floats
from byzflow.operators import Exclusion, Source, make_exclusion

Mask = NDArray[np.bool_]
SCORE, EXCLUDED_ROUNDS, IS_STRONG, CAUSE, AGREEMENT, UNUSED, COLUMNS = range(7)
"""The first numbers of a sender's entry, as checkpoints hold them. At a server, its recent direction follows."""

SCORE_DECAY = 0.6
# One round so never excludes a sender by itself.
MAX_EVIDENCE = 0.27
EXCLUSION_SCORE = 0.11
RETURN_SCORE = 0.05
STRONG_SCORE = 0.21  # a round without a client costs little, and an accusation much
LASTING_ROUNDS = 8
MIN_SCORE = 1e-3  # a lower one is forgotten
USUAL_AGREEMENT = 0.08


class Shape(IntEnum):
    """The shape of an update, as the column CAUSE stores it. A normal one is excluded only for its direction."""

    NORMAL = 0
    CONCENTRATED = 1
    OVERSIZED = 2


def find_reference(values: Floats, f: int, is_trusted: Mask | None = None) -> Floats:
    """Return the (f + 1)-th largest of n values, (..., 1). f senders cannot raise it above all honest ones.

    The value of a trusted sender counts as the smallest, so that it raises no limit for the others.
    """
    if is_trusted is not None:
        values = np.where(is_trusted, values.min(-1, keepdims=True), values)
    return np.sort(values)[..., -1 - f, None]


def resize_table(table: Floats, columns: int) -> Floats:
    """Return a copy of the senders' entries with so many columns. Missing numbers are 0."""
    resized = np.zeros((*table.shape[:-1], columns))
    shared = min(columns, table.shape[-1])
    resized[..., :shared] = table[..., :shared]
    return resized


def compute_agreements(cosines: Floats, f: int) -> Floats:
    """Return the mean of each sender's cosines with m of the n senders, (..., n, m), without the f largest of n.

    Those may be with the sender itself and with its accomplices.
    """
    n, partners = cosines.shape[-2:]
    agreements: Floats = np.sort(cosines)[..., : max(1, partners * (n - f) // n)].mean(-1)
    return agreements


def add_round(
    table: Floats, agreements: Floats, causes: Floats, coordinates: int, f: int, readmission: float = 0.0
) -> Mask:
    """Update the entries, (..., n, columns), in place, and return which senders are excluded: at most f.

    `causes` has the `Shape` of each update. The cosines were measured on `coordinates` numbers.
    """
    chance = USUAL_AGREEMENT - max(coordinates, 1) ** -0.5
    lowest_usual = -find_reference(-agreements, f)
    was_excluded = table[..., EXCLUDED_ROUNDS] > 0
    expected = np.minimum(lowest_usual, chance)
    if readmission:  # if the others agree well, being unrelated to them is no recovery
        raised = np.maximum(expected, readmission * lowest_usual + RETURN_SCORE)
        expected = np.where(was_excluded & (lowest_usual > chance), raised, expected)
    shortfalls = (expected - agreements).clip(-MAX_EVIDENCE, MAX_EVIDENCE)
    evidence = np.where(causes == Shape.NORMAL, shortfalls, MAX_EVIDENCE)
    scores = SCORE_DECAY * table[..., SCORE] + (1 - SCORE_DECAY) * evidence
    thresholds = np.where(was_excluded, RETURN_SCORE, EXCLUSION_SCORE)
    is_excluded: Mask = scores > np.maximum(thresholds, find_reference(scores, f))
    is_telling = evidence > table[..., SCORE] / 2  # so a weak round does not replace the reason
    table[..., SCORE] = scores
    table[..., EXCLUDED_ROUNDS] = np.where(is_excluded, table[..., EXCLUDED_ROUNDS] + 1, 0)
    is_strong = (scores > STRONG_SCORE) | (table[..., EXCLUDED_ROUNDS] >= LASTING_ROUNDS)
    table[..., IS_STRONG] = is_excluded & (is_strong | (table[..., IS_STRONG] > 0))
    table[is_telling, CAUSE] = causes[is_telling]
    table[is_telling, AGREEMENT] = agreements[is_telling]
    table[scores < MIN_SCORE, :COLUMNS] = 0
    return is_excluded


def explain_entry(entry: Floats, is_confirmed: bool = True) -> Exclusion | None:
    """Return why the sender with this entry is excluded, or None. Unless `is_confirmed`, the evidence is weak."""
    if len(entry) < COLUMNS or not entry[EXCLUDED_ROUNDS]:
        return None
    is_strong = bool(entry[IS_STRONG]) and is_confirmed
    rounds = int(entry[EXCLUDED_ROUNDS])
    if entry[CAUSE] == Shape.CONCENTRATED:
        return make_exclusion(Source.CONCENTRATION, is_strong, rounds=rounds)
    if entry[CAUSE] == Shape.OVERSIZED:
        return make_exclusion(Source.EXTREME_NORM, is_strong, rounds=rounds)
    return make_exclusion(Source.AGREEMENT, is_strong, rounds=rounds, agreement=float(entry[AGREEMENT]))
