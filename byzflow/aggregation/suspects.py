"""Find the participants whose updates stand out round after round. No aggregator depends on the result.

Weights cannot show them: an attack that succeeds gets a high weight, and the plain mean gives all the same. So the
updates are compared on a sample of their coordinates, which takes the same time for each model and aggregator.

Honest updates differ for three reasons, and none is evidence. A participant with more examples takes more steps. Near
the optimum, updates cancel each other. And there, some are relatively long, because the others have become short. So a
length counts for the work done and against the longest rounds, and a direction only while the others agree.
`python -m benchmarks.verdicts` measures the limits.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Collection, Hashable, Mapping, Sequence
from statistics import median, median_low
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from byzflow.aggregation.state import ByNode, index_state_by_node
from byzflow.engine.extras import PerRow
from byzflow.verdicts.rounds import MIN_COMPARED_ROUNDS

Floats = NDArray[np.float64]
STATE_KEY = "node evidence"  # no extra of an operator has a space
SAMPLE_COORDINATES = 2048
MIN_SENDERS = 3  # of two, either may be the one that differs
MAX_COSINE, MAX_COSINE_DROP = -0.5, 0.4  # with the sum of the other updates; below the sender's usual cosine
MAX_LENGTH, MAX_LENGTH_GROWTH = 2.2, 1.7  # times the median length; times the sender's usual length
MAX_USUAL_LENGTH = 4.0
MAX_EXPLAINED_LENGTH = 20.0  # times the median length: no number of examples hides a longer update
MIN_AGREEMENT = 0.1  # the mean cosine of the other updates with each other; below it, they cancel
MIN_PEAK_SHARE = 1.0  # of the largest median length so far; a shorter update only looks long beside converged ones
MAX_CONTRARY_LENGTH, MAX_CONTRARY_COSINE = 2.2, -0.35  # both together are evidence, as with wrong labels
MIN_EXTREME_LENGTH = 10.0  # such an update counts twice, so that an attack in each fifth round is named
USUAL_DECAY, SCORE_DECAY = 0.9, 0.8  # in each round; a score is the share of recent rounds with evidence
MIN_SUSPECT_SCORE, MAX_CLEARED_SCORE = 0.55, 0.2
MAX_MAGNITUDE = 1e100  # of a coordinate, so that sums of squares are finite
MIN_NOISE_COORDINATES, MAX_NOISE_KURTOSIS = 200, 3.5  # Gaussian noise has 3, and gradients have far more
NEW_SENDER = {"rounds": 0, "score": 0.0, "cosine": 0.0, "length": 1.0, "evidence": "", "is_suspect": False}


class _Update(NamedTuple):
    """One update, compared with the others of its round."""

    cosine: float
    length: float
    """Relative to the median."""
    work: float
    """The length that the sender's examples explain."""
    is_opposed: bool
    is_long: bool
    """Whether it would be long in the earlier rounds, too."""
    is_copy: bool


def count_rounds(state: Mapping[Any, Any]) -> int:
    """Return the most rounds in which one sender of a state was compared."""
    return max((int(entry["rounds"]) for entry in state.values()), default=0)


def choose_coordinates(size: int, number: int) -> slice:
    """Return the sample of round `number`: coordinates at equal distances. Later rounds take the others."""
    stride = -(-size // SAMPLE_COORDINATES) | 1  # odd, to vary the column of a matrix
    return slice(number % stride, size, stride)


def judge_updates(
    sample: NDArray[Any],
    senders: Sequence[Hashable],
    before: Mapping[Any, Any],
    members: Collection[Hashable] | None,
    sizes: Sequence[float] = (),
) -> ByNode:
    """Return the state of each sender after one more round.

    `sample` has coordinates of finite updates, (n, k). `sizes` are the senders' numbers of examples, if they are known.
    """
    if len(senders) < MIN_SENDERS:
        return ByNode(before)
    rows = sample.astype(np.float64)
    rows.clip(-MAX_MAGNITUDE, MAX_MAGNITUDE, out=rows)  # also Inf, to which a difference of 16 bits may overflow
    norms = np.sqrt(np.einsum("ij,ij->i", rows, rows)).tolist()  # lists are faster than arrays for few senders
    if not (usual_norm := median(norms)) > 0:
        return ByNode(before)
    states = [before.get(node, NEW_SENDER) for node in senders]
    lengths = [norm / usual_norm for norm in norms]
    cosines = _compute_cosines(rows, lengths, usual_norm, [not state["is_suspect"] for state in states])
    limit = (median_low(cosines) - 1) / 2  # lower, where most updates cancel each other
    opposed = [cosine < min(limit, MAX_COSINE) for cosine in cosines]
    if any(opposed) and _measure_agreement(rows, norms, cosines) < MIN_AGREEMENT:
        opposed = [False] * len(senders)
    peak_norm = max(usual_norm, *(state.get("peak", 0.0) for state in states))  # version 0.3 stored none
    works = _estimate_works(sizes) or [1.0] * len(senders)
    copies = _find_copies(rows, lengths)
    entries = []
    for k, state in enumerate(states):
        is_long = norms[k] / works[k] > MIN_PEAK_SHARE * peak_norm
        update = _Update(cosines[k], lengths[k], works[k], opposed[k], is_long, copies[k])
        entries.append(_judge_sender(state, update) | {"peak": peak_norm})
    merged = index_state_by_node({STATE_KEY: PerRow(entries)}, senders, {STATE_KEY: before}, members)
    return ByNode(merged[STATE_KEY])


def list_suspects(state: Mapping[Any, Any], members: Collection[Hashable] | None = None) -> dict[Any, str] | None:
    """Return the evidence against each suspect among the members; None if no sender was compared often enough."""
    if count_rounds(state) < MIN_COMPARED_ROUNDS:
        return None
    suspects = {node: entry["evidence"] for node, entry in state.items() if entry["is_suspect"]}
    return {node: evidence for node, evidence in suspects.items() if members is None or node in members}


def is_mostly_noise(sample: NDArray[Any]) -> bool:
    """Return whether most updates, (n, k), look like Gaussian noise, as with differential privacy."""
    with np.errstate(all="ignore"):
        squares = np.square(sample, dtype=np.float64)
        kurtosis = np.square(squares).mean(1) / squares.mean(1) ** 2
    return bool(sample.shape[1] >= MIN_NOISE_COORDINATES and 2 * np.sum(kurtosis < MAX_NOISE_KURTOSIS) > len(sample))


def _compute_cosines(rows: Floats, lengths: Sequence[float], unit: float, trusted: Sequence[bool]) -> list[float]:
    """Return the cosine of each row with the sum of the other trusted ones. Each is cut to the length 1 before."""
    factors = [1 / (unit * max(length, 1)) for length in lengths]
    total = np.einsum("i,ij->j", np.multiply(factors, trusted), rows)
    products, total_square = (np.einsum("ij,j->i", rows, total) * factors).tolist(), float(total @ total)
    cosines = []
    for product, length, is_trusted in zip(products, lengths, trusted, strict=True):
        square = min(length, 1) ** 2
        others_square = total_square - (2 * product - square) * is_trusted
        cosines.append((product - square * is_trusted) / math.sqrt(max(square * others_square, 1e-20)))
    return cosines


def _measure_agreement(rows: Floats, norms: Sequence[float], cosines: Sequence[float]) -> float:
    """Return the mean cosine within the majority of the rows that is least opposed to the others."""
    count = len(rows) // 2 + 1
    factors = np.zeros(len(rows))
    for k in np.argsort(cosines)[-count:]:
        factors[k] = 1 / norms[k] if norms[k] else 0.0
    total = np.einsum("i,ij->j", factors, rows)
    return (float(total @ total) - count) / (count * (count - 1))


def _estimate_works(sizes: Sequence[float]) -> list[float]:
    """Return the length that each size explains. A small size explains none, because the steps may be fixed."""
    if not sizes or not (usual_size := median(sizes)) > 0:
        return []
    return [min(max(1.0, size / usual_size), MAX_EXPLAINED_LENGTH / MAX_LENGTH) for size in sizes]


def _find_copies(rows: Floats, lengths: Sequence[float]) -> list[bool]:
    """Return whether each row equals another one, unless half of all rows are equal to it."""
    keys: list[Any] = [round(length, 9) for length in lengths]
    counts = Counter(keys)
    if len(counts) < len(keys):
        keys = [row.tobytes() if counts[key] > 1 else key for row, key in zip(rows, keys, strict=True)]
        counts = Counter(keys)
    return [1 < counts[key] < len(keys) / 2 for key in keys]


def _describe_evidence(before: Mapping[str, Any], update: _Update) -> str:
    """Return the evidence that one update gives against its sender, or ""."""
    length = update.length / update.work
    if update.is_opposed and update.cosine < before["cosine"] - MAX_COSINE_DROP:
        return f"its updates point against the others' (cosine {update.cosine:.2f})"
    has_grown = length > max(MAX_LENGTH, MAX_LENGTH_GROWTH * before["length"])
    is_contrary = length > MAX_CONTRARY_LENGTH and update.cosine < MAX_CONTRARY_COSINE
    if update.is_long and (has_grown or is_contrary):
        text = f"its updates are {update.length:.3g} times as long as the median"
        if update.work >= 1.5:
            text += f", and its examples explain {update.work:.2g} times"
        return text
    if not length:
        return "its updates are zero"
    if update.is_copy:
        return "its updates equal those of another participant"
    return ""


def _judge_sender(before: Mapping[str, Any], update: _Update) -> dict[str, Any]:
    """Return the state of a sender after one more update. The usual values of a suspect stay as they were."""
    evidence = _describe_evidence(before, update)
    cosine = update.cosine
    length = update.length / update.work
    rounds = before["rounds"] + 1
    decay = min(SCORE_DECAY, 1 - 1 / rounds)
    weight = 2 if update.is_long and length > MIN_EXTREME_LENGTH else bool(evidence)
    score = min(decay * before["score"] + (1 - decay) * weight, 1.0)
    evidence = evidence or before["evidence"]
    min_score = MAX_CLEARED_SCORE if before["is_suspect"] else MIN_SUSPECT_SCORE
    if rounds >= MIN_COMPARED_ROUNDS and score >= min_score:
        return {**before, "rounds": rounds, "score": score, "evidence": evidence, "is_suspect": True}
    usual_cosine = USUAL_DECAY * before["cosine"] + (1 - USUAL_DECAY) * cosine
    usual_length = USUAL_DECAY * before["length"] + (1 - USUAL_DECAY) * min(length, MAX_USUAL_LENGTH)
    usual = {"cosine": usual_cosine, "length": usual_length}
    return {**usual, "rounds": rounds, "score": score, "evidence": evidence, "is_suspect": False}
