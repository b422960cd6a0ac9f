"""Find the participants whose updates stand out round after round. No aggregator depends on the result.

Weights cannot show them: an attack that succeeds gets a high weight, and the plain mean gives all the same. So the
updates are compared on a sample of their coordinates, which takes the same time for each model and aggregator.

Each update gives evidence of some strength, and a sender's score is the mean of its recent rounds. A high score makes
it *suspect*. A lower score, or a fact that often has an innocent cause, makes it *unusual*.
`byzflow benchmark --tasks all` measures the limits.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Hashable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from statistics import median, median_low
from typing import Any

from numpy.typing import NDArray

from byzflow.aggregation import changes
from byzflow.aggregation.changes import EXTREME_STRENGTH, MIN_SHARE_OF_FIRST_LOSS, MIN_UNUSUAL_RATIO, add_to_mean
from byzflow.aggregation.comparison import Comparison, compare_updates
from byzflow.aggregation.state import ByNode, index_state_by_node
from byzflow.engine.declared_state import Exclusion
from byzflow.engine.extras import PerRow
from byzflow.rows import MAX_MAGNITUDE
from byzflow.verdicts.rounds import MIN_COMPARED_ROUNDS

STATE_KEY = "node evidence"  # no extra of an operator has a space
ALL_SENDERS = ""  # the entry of a state that belongs to no node
SAMPLE_COORDINATES = 2048
MIN_SENDERS = 3  # of two, either may be the one that differs

EXPECTED_COSINE_SHARE = 0.75  # of the median cosine with the progress; a lower cosine is evidence
MIN_PROGRESS_COSINE = 0.5  # of the median update, if the updates cancel: then an attacker stalls the training
MIN_LINE_OVERLAP = 0.25  # the mean absolute cosine of updates that lie near one line
MIN_OPPOSED_SHARE = 0.8  # of that overlap, in the disagreement of a sender that opposes nearly all others
MAX_LENGTH = 3.5  # times the median length, for the same work
MAX_WORK = 6.0  # times the median work: no number of examples explains more
EXTREME_RATIO = 10.0  # to the median; in a mean of lengths or losses, one round counts no more than that
WEAK_STRENGTH = 0.3  # it makes a sender unusual, but never suspect

USUAL_DECAY = 0.9  # of a sender's usual norm, in each round
MIN_SUSPECT_SCORE = 0.4  # three rounds in a row with strong evidence reach it
MIN_UNUSUAL_SCORE = 0.12  # a suspect stays one until its score falls below it
NEW_SENDER = {
    "rounds": 0,
    "score": 0.0,
    "evidence": "",
    "is_suspect": False,
    "is_long": False,  # its last update
    "longest": 0.0,  # of its updates that were long
    "length": 1.0,  # these two are means of recent rounds, relative to the median
    "loss": 1.0,
    "size": 1.0,  # its last number of examples, relative to the median
}


@dataclass(slots=True)
class _Update:
    """One update. `norm` is absolute. `length` is that norm relative to the median of the round.

    `size`, the sender's number of examples, and `loss` are relative to their medians too. `cosine` is with the
    progress, which is the sum of the unsuspected updates over the rounds.
    """

    norm: float
    length: float
    size: float
    loss: float
    cosine: float
    median_cosine: float
    min_cosine: float
    """A lower cosine is evidence."""
    is_copy: bool
    max_direction_strength: float = 1.0
    exclusion: str = ""
    """The evidence by which the aggregator excludes the sender, and its strength."""
    exclusion_strength: float = -math.inf
    has_other_reason: bool = False
    """Whether that evidence says more than that the direction differs."""

    @property
    def work(self) -> float:
        """The length that the sender's examples explain.

        It is from 1 to MAX_WORK: few examples need not give a short update, because the steps may be fixed.
        """
        return min(max(1.0, self.size), MAX_WORK)


def count_rounds(state: Mapping[Any, Any]) -> int:
    """Return the most rounds in which one sender of a state was compared."""
    return max((int(entry["rounds"]) for _, entry in _iterate_senders(state, None)), default=0)


def choose_coordinates(size: int, number: int = 0) -> slice:
    """Return sample `number`: coordinates at equal distances. A run keeps the first, so that its rounds add up.

    The slice picks at most SAMPLE_COORDINATES of `size` coordinates. `number` shifts its start.
    """
    stride = -(-size // SAMPLE_COORDINATES)  # rounded up
    stride |= 1  # odd, to vary the column of a matrix
    return slice(number % stride, size, stride)


def judge_updates(
    sample: NDArray[Any],
    senders: Sequence[Hashable],
    before: Mapping[Any, Any],
    members: Collection[Hashable] | None,
    sizes: Sequence[float] = (),
    losses: Sequence[float] = (),
    exclusions: Mapping[Any, Exclusion] | None = None,
    checksums: Sequence[int] = (),
    trusted: Collection[Hashable] = (),
) -> ByNode:
    """Return the state of each sender after one more round.

    `sample` has coordinates of finite updates, (n, k). `sizes` are the senders' numbers of examples, and `losses` the
    losses that they report, with NaN for none. Both are claims: a size explains a length within a limit, and a loss
    only counts against its sender.

    Pass `exclusions` if the aggregator can exclude senders. A direction then makes a sender suspect only by that
    evidence, or by an abrupt change. `checksums` are those of the replies, and show a stale one. A `trusted` sender
    is compared, but keeps no evidence.

    `before` is the result of the last call, and is not changed. A copy of it is returned for fewer than three senders,
    or if most updates are zero.
    """
    if len(senders) < MIN_SENDERS:
        return ByNode(before)
    earlier = dict(before)
    common = earlier.pop(ALL_SENDERS, {})
    states = [NEW_SENDER | earlier.get(node, {}) for node in senders]  # version 0.3 stored fewer keys
    comparison = compare_updates(sample, common.get("progress"), [not state["is_suspect"] for state in states])
    if comparison is None:
        return ByNode(before)
    peak_norm = max(common.get("peak norm", 0.0), comparison.median_norm)
    first_loss = common.get("first loss") or _find_median(losses)
    updates = _list_updates(comparison, sizes, _compare_losses(losses, first_loss))
    is_moving = not comparison.is_balanced or median(comparison.cosines) > MIN_PROGRESS_COSINE
    has_progress = is_moving or common.get("has progress", bool(common))
    if not has_progress:  # the run began at its optimum, so the sum of its rounds has no meaning
        for update in updates:
            update.max_direction_strength = 0.0
    if median_loss := _find_median(losses):
        for state, loss in zip(states, losses, strict=True):
            changes.track_loss(state, loss, _compare_claim(loss, median_loss), first_loss)
    if exclusions is not None:
        if checksums:
            changes.track_checksums(states, checksums, [update.norm for update in updates])
        median_concentration = median(comparison.concentrations)
        for node, state, update, concentration in zip(senders, states, updates, comparison.concentrations, strict=True):
            _add_exclusion(state, update, exclusions.get(node))
            changes.track_level(state, changes.NORM, update.norm, update.length / max(update.size, 1 / MAX_MAGNITUDE))
            changes.track_level(state, changes.CONCENTRATION, concentration, concentration / median_concentration)
        changes.track_directions(states, comparison.scaled_rows)
    entries = [_judge_sender(state, update, peak_norm) for state, update in zip(states, updates, strict=True)]
    for node, entry in zip(senders, entries, strict=True):
        if node in trusted:
            entry |= {"score": 0.0, "is_suspect": False, "note": ""}
    after = ByNode(index_state_by_node({STATE_KEY: PerRow(entries)}, senders, {STATE_KEY: earlier}, members)[STATE_KEY])
    after[ALL_SENDERS] = {"progress": comparison.progress, "peak norm": peak_norm, "first loss": first_loss}
    after[ALL_SENDERS]["has progress"] = has_progress
    return after


def list_suspects(state: Mapping[Any, Any], members: Collection[Hashable] | None = None) -> dict[Any, str] | None:
    """Return the evidence against each suspect among the members; None if no sender was compared often enough."""
    if count_rounds(state) < MIN_COMPARED_ROUNDS:
        return None
    return {node: entry["evidence"] for node, entry in _iterate_senders(state, members) if entry["is_suspect"]}


def list_unusual(state: Mapping[Any, Any], members: Collection[Hashable] | None = None) -> dict[Any, str]:
    """Return a fact with its likely cause for each member that stands out, but is not suspect."""
    return {node: entry["note"] for node, entry in _iterate_senders(state, members) if entry.get("note")}


def _iterate_senders(state: Mapping[Any, Any], members: Collection[Hashable] | None) -> Iterator[tuple[Any, Any]]:
    for node, entry in state.items():
        is_member = members is None or node in members
        if is_member and node != ALL_SENDERS:
            yield node, entry


def _find_median(claims: Sequence[float]) -> float:
    """Return the lower median of the claims that are positive and finite; 0 unless most claims are so."""
    valid = [claim for claim in claims if 0 < claim < math.inf]
    return median_low(valid) if 2 * len(valid) > len(claims) else 0.0


def _compare_claim(claim: float, median_claim: float) -> float:
    """Return a claim relative to the median, as a finite number; 1 for an invalid claim."""
    return min(claim / median_claim, MAX_MAGNITUDE) if claim > 0 else 1.0


def _compare_losses(losses: Sequence[float], first_loss: float) -> list[float]:
    """Return each loss relative to the median; [] unless most senders report one.

    A loss that is NaN, or well below `first_loss`, the median of the first round, counts as 1.
    """
    median_loss = _find_median(losses)
    if not median_loss:
        return []
    ratios = []
    for loss in losses:
        if loss > MIN_SHARE_OF_FIRST_LOSS * first_loss:
            ratios.append(_compare_claim(loss, median_loss))
        else:
            ratios.append(1.0)
    return ratios


def _list_updates(comparison: Comparison, sizes: Sequence[float], losses: Sequence[float]) -> list[_Update]:
    median_size = _find_median(sizes)
    median_cosine = median(comparison.cosines)
    random_cosine = 1 / math.sqrt(comparison.coordinates)
    min_cosine = EXPECTED_COSINE_SHARE * median_cosine - random_cosine
    updates = []
    for k, length in enumerate(comparison.lengths):
        norm = length * comparison.median_norm
        size = _compare_claim(sizes[k], median_size) if median_size else 1.0
        loss = losses[k] if losses else 1.0
        cosine = comparison.cosines[k]
        updates.append(_Update(norm, length, size, loss, cosine, median_cosine, min_cosine, comparison.copies[k]))
    return updates


def _add_exclusion(state: changes.SenderState, update: _Update, exclusion: Exclusion | None) -> None:
    """Add the aggregator's own evidence. Unless that is strong, a direction alone makes no suspect."""
    is_strong = exclusion is not None and exclusion.is_strong
    if exclusion is not None:
        if is_strong and exclusion.agreement is not None and not state["is_suspect"]:
            is_strong = not _resembles_label_skew(exclusion.agreement, state.get("overlap", 0.0))
        update.exclusion = exclusion.reason
        update.has_other_reason = exclusion.agreement is None
        update.exclusion_strength = 1.0 if is_strong else WEAK_STRENGTH
    if not is_strong:
        update.max_direction_strength = min(update.max_direction_strength, WEAK_STRENGTH)


def _resembles_label_skew(agreement: float, overlap: float) -> bool:
    """Return whether a sender's cosines are large, but of both signs, as with two classes in different shares."""
    return overlap > MIN_LINE_OVERLAP and -agreement < MIN_OPPOSED_SHARE * overlap


def _weigh_evidence(update: _Update, is_long: bool) -> tuple[float, str]:
    """Return the strength of the evidence in one update, and its text, which is "" without evidence.

    A strength of 1 is strong, and only an extreme length has more. One below 0 lowers the sender's score.
    """
    length_per_work = update.length / update.work
    if is_long and length_per_work > EXTREME_RATIO:
        return EXTREME_STRENGTH, _describe_length(update.length, update.size)
    if not length_per_work:
        return 1.0, "its updates are zero"
    strength = (update.min_cosine - update.cosine) * max(length_per_work, 1.0)
    strength = min(strength, update.max_direction_strength)
    if strength >= 1:
        return 1.0, update.exclusion if update.has_other_reason else _describe_direction(update)
    if is_long:
        return 1.0, _describe_length(update.length, update.size)
    if update.is_copy:
        return 1.0, "its updates equal those of another participant"
    if update.exclusion_strength > strength:
        return update.exclusion_strength, update.exclusion
    if strength > 0:
        return strength, _describe_direction(update)
    return strength, ""


def _describe_direction(update: _Update) -> str:
    cosines = f"cosine {update.cosine:.2f}, median {update.median_cosine:.2f}"
    if update.cosine < 0:
        return f"its updates point against the others' progress ({cosines})"
    return f"its updates barely align with the others' progress ({cosines})"


def _describe_length(length: float, size: float) -> str:
    text = f"its updates are {length:.3g} times as long as the median"
    if round(size) > 1:
        return f"{text}, and it has {size:.3g} times the examples"
    return text


def _judge_sender(before: Mapping[str, Any], update: _Update, peak_norm: float) -> dict[str, Any]:
    """Return the state of a sender after one more update.

    `peak_norm` is the largest median norm of any round so far. It stands for the usual norm of a new sender.
    """
    state = dict(before)
    state["rounds"] += 1
    norm = update.norm / update.work
    usual_norm = before.get("norm", peak_norm)
    has_grown = before["is_long"] or norm > changes.MIN_JUMP * usual_norm  # else the others have only converged
    state["is_long"] = has_grown and update.length / update.work > MAX_LENGTH
    if state["is_long"]:
        state["norm"] = usual_norm  # a long update must not become the usual one
        state["longest"] = max(before["longest"], update.length / update.work)
    else:
        state["norm"] = add_to_mean(usual_norm, norm, USUAL_DECAY)
    if before["is_suspect"] and update.max_direction_strength <= WEAK_STRENGTH:  # weak evidence keeps no suspect
        update = replace(update, max_direction_strength=0.0)
    strength, evidence = _weigh_evidence(update, state["is_long"])
    change_strength, change = changes.weigh_change(state)
    if change and change_strength > strength:
        strength = change_strength
        evidence = change
    if state["longest"] > EXTREME_RATIO:  # good rounds in between must not hide extreme ones
        strength = max(strength, 0.0)
    state["score"] = min(max(add_to_mean(before["score"], strength), 0.0), 1.0)
    if evidence and strength >= before["score"] / 2:  # so a weak round does not replace the reason
        state["evidence"] = evidence
    state["length"] = add_to_mean(before["length"], min(update.length, EXTREME_RATIO))
    state["loss"] = add_to_mean(before["loss"], min(update.loss, EXTREME_RATIO))
    state["size"] = update.size
    min_score = MIN_UNUSUAL_SCORE if before["is_suspect"] else MIN_SUSPECT_SCORE
    state["is_suspect"] = state["rounds"] >= MIN_COMPARED_ROUNDS and state["score"] >= min_score
    if state["is_suspect"]:
        state["note"] = ""
    elif update.exclusion:
        state["note"] = f"it is excluded, because {update.exclusion}"
    else:
        state["note"] = _describe_unusual(state, update)
    return state


def _choose_shown_ratio(capped_mean: float, latest: float) -> float:
    """Return the mean of recent ratios, or the latest one if the cap has falsified that mean."""
    return round(latest) if latest > EXTREME_RATIO else round(capped_mean, 1)


def _describe_unusual(state: Mapping[str, Any], update: _Update) -> str:
    """Return the most telling fact about a sender that is not suspect, with its likely cause; or ""."""
    if state["longest"] > EXTREME_RATIO:
        return f"an update had {state['longest']:.3g} times the median norm, as after a bad batch"
    if state["rounds"] < MIN_COMPARED_ROUNDS:
        return ""
    if state["loss"] > MIN_UNUSUAL_RATIO:
        ratio = _choose_shown_ratio(state["loss"], update.loss)
        return f"it reports {ratio:,g} times the median loss, as with wrong labels or harder data"
    if state["score"] > MIN_UNUSUAL_SCORE:
        if ", as " in state["evidence"]:  # it names its cause already
            return str(state["evidence"])
        return f"{state['evidence']}, as with non-IID data or wrong labels"
    if state["length"] <= MIN_UNUSUAL_RATIO:
        return ""
    text = _describe_length(_choose_shown_ratio(state["length"], update.length), state["size"])
    return text if round(state["size"]) > 1 else f"{text}, as with more steps or harder data"
