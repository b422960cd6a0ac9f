"""Compare directions, and flag the senders that keep opposing the others. Peers share the scores.

A sender's *agreement* is the mean cosine between its updates and those of the others. Different data lower it to
about 0. Wrong labels and reversed updates make it negative: the others keep undoing what this sender does. So the
evidence of a round is how far the agreement lies below both chance and the (f + 1)-th lowest one. The score is a moving
average of that. `byzflow benchmark` measures the thresholds.
"""

import zlib
from enum import IntEnum
from typing import NamedTuple

import numpy as np

from byzflow.errors import ExtraError
from byzflow.gram import Floats, Indices, matmul
from byzflow.operators import Exclusion, Source, make_exclusion, sender_state, shared_state
from byzflow.passes import ArrayNorms
from byzflow_aggregators.auto.steps.clip import Clipping
from byzflow_aggregators.auto.steps.notation import (
    TINY,
    Mask,
    clip_sample,
    compute_norms,
    find_reference,
    normalize_rows,
    pick_sample,
    resize_table,
)
from byzflow_aggregators.auto.steps.updates import Updates
from byzflow_aggregators.clamped_mean import FADING_NORM_RATIO

SCORE, EXCLUDED_ROUNDS, IS_STRONG, CAUSE, AGREEMENT, UNUSED, COLUMNS = range(7)
"""The first numbers of a sender's entry, as checkpoints hold them. At a server, its recent direction follows."""
LASTING_STATE = {"sender_evidence": COLUMNS}  # a sender that is absent for long loses its direction

SCORE_DECAY = 0.6
# One round so never excludes a sender by itself.
MAX_EVIDENCE = 0.27
EXCLUSION_SCORE = 0.11
RETURN_SCORE = 0.05
STRONG_SCORE = 0.21  # a round without a client costs little, and an accusation much
LASTING_ROUNDS = 8
MIN_SCORE = 1e-3  # a lower one is forgotten
USUAL_AGREEMENT = 0.08
MIN_CONCENTRATION_RATIO = 2.5
# This keeps the time linear in n.
MAX_PARTNERS = 101
DIRECTION_DECAY = 0.7
SEED_STEPS_PER_OCTAVE = 64  # coarse, so that rounding errors rarely change the seed
READMISSION = 0.5  # of "auto"; screened_mean has it as a parameter


class DirectionState:
    sender_evidence: Floats = sender_state(vector=True)
    sample_seed: int | None = shared_state()


class Shape(IntEnum):
    """The shape of an update, as the column CAUSE stores it. A normal one is excluded only for its direction."""

    NORMAL = 0
    CONCENTRATED = 1
    OVERSIZED = 2


class Directions(NamedTuple):
    """k coordinates of the clipped updates, (n, k), each sender's agreement, and who is flagged: at most f."""

    clipped: Floats
    sample: Floats
    """The same, divided by the largest limit, so that no product overflows."""
    agreements: Floats
    is_flagged: Mask


def compare_directions(updates: Updates, clipping: Clipping, readmission: float, state: DirectionState) -> Directions:
    """Add this round to the senders' scores. An array that one site trains says nothing about its direction."""
    if state.sample_seed is None:
        state.sample_seed = _derive_seed(updates.norms)
    elif not isinstance(state.sample_seed, int) or state.sample_seed < 0:
        raise ExtraError(f"{updates.rule}: sample_seed must be an int >= 0, got {state.sample_seed!r:.80}")
    generator = np.random.default_rng(state.sample_seed)
    limits = clipping.usual_limits[:, :1]  # all updates have the same
    clipped = clip_sample(*pick_sample(updates.arrays, limits, generator), clipping.usual_scales, limits)
    sample = clipped / max(float(limits.max()), TINY)

    evidence = state.sender_evidence = resize_table(state.sender_evidence, COLUMNS + sample.shape[1])
    agreements, coordinates = track_directions(evidence[:, COLUMNS:], sample, updates.f, generator)
    if updates.sizes is not None:  # the model fits a large site best, so all others pull away from that site
        agreements += np.maximum(updates.sizes - updates.sizes.mean(), 0) / updates.sizes.sum()
    shared_norms = ArrayNorms(*(values * ~clipping.is_own for values in updates.norms))
    causes = find_abnormal_shapes(shared_norms, updates.f, updates.is_trusted)
    if updates.is_trusted is not None:
        agreements[updates.is_trusted] = 1
        causes[updates.is_trusted] = Shape.NORMAL
        evidence[updates.is_trusted, :COLUMNS] = 0
    is_flagged = add_round(evidence, agreements, causes, coordinates, updates.f, readmission)
    return Directions(clipped, sample, agreements, is_flagged)


def _derive_seed(norms: ArrayNorms) -> int:
    levels = np.round(SEED_STEPS_PER_OCTAVE * np.log2(np.maximum(norms.l2[:8], TINY)))
    return zlib.crc32(np.sort(levels).astype("<i8").tobytes())


def track_directions(directions: Floats, sample: Floats, f: int, generator: np.random.Generator) -> tuple[Floats, int]:
    """Add a sample to the senders' recent directions. Return their agreements, and the number of used coordinates.

    Each coordinate is divided by its spread first. Otherwise a few large ones decide, such as the class biases.
    """
    directions *= DIRECTION_DECAY
    directions += sample / np.maximum(compute_norms(sample.T), TINY)
    units = normalize_rows(directions)
    partners = units[choose_partners(len(units), generator)]
    return compute_agreements(matmul(units, partners.T), f), int(partners.any(0).sum())


def choose_partners(n: int, generator: np.random.Generator) -> Indices | slice:
    """Return the rows with which each of n rows is compared."""
    return generator.choice(n, MAX_PARTNERS, replace=False) if n > MAX_PARTNERS else slice(None)


def compute_agreements(cosines: Floats, f: int) -> Floats:
    """Return the mean of each sender's cosines with m of the n senders, (..., n, m), without the f largest of n.

    Those may be with the sender itself and with its accomplices.
    """
    n, partners = cosines.shape[-2:]
    agreements: Floats = np.sort(cosines)[..., : max(1, partners * (n - f) // n)].mean(-1)
    return agreements


def find_abnormal_shapes(norms: ArrayNorms, f: int, is_trusted: Mask | None = None) -> Floats:
    """Return the `causes` of `add_round`, (..., n)."""
    lengths = np.sqrt(norms.row_squares)
    peaks = norms.peaks.max(-2)
    shares = peaks / np.maximum(lengths, TINY)
    reference = find_reference(lengths, f, is_trusted)
    has_high_peak = peaks > MIN_CONCENTRATION_RATIO * find_reference(peaks, f, is_trusted)
    is_narrow = shares > MIN_CONCENTRATION_RATIO * find_reference(shares, f, is_trusted)
    causes = np.where(has_high_peak & is_narrow, Shape.CONCENTRATED, Shape.NORMAL)
    causes[lengths > FADING_NORM_RATIO * reference] = Shape.OVERSIZED
    return np.where(reference > 0, causes, Shape.NORMAL)  # if most senders are missing, there is no comparison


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
