"""Find the participants whose updates stand out round after round. No aggregator depends on the result.

Weights cannot show them: an attack that succeeds gets a high weight, and the plain mean gives all the same. So the
updates are compared on a sample of their coordinates, which takes the same time for each model and aggregator.

Each update gives evidence of some strength, and a sender's score is the mean of its recent rounds. A high score makes
it *suspect*. A lower score, or a fact that often has an innocent cause, makes it *unusual*.
`byzflow benchmark --tasks all` measures the limits.
"""

import math
from collections.abc import Collection, Hashable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import compress
from statistics import median
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from byzflow.aggregation.monitor import changes, opposition
from byzflow.aggregation.monitor.changes import EXTREME_STRENGTH, MIN_UNUSUAL_RATIO, add_to_mean
from byzflow.aggregation.monitor.claims import compare_claim, find_median_claim, shift_losses
from byzflow.aggregation.monitor.comparison import TINY, Comparison, Floats, compare_updates
from byzflow.engine.declared_state import Exclusion, LossReport, read_evidence
from byzflow.rows import MAX_MAGNITUDE
from byzflow.verdicts.evidence import (
    DISAGREES,
    PAUSED,
    PREVALENCE,
    SENTENCES,
    STRONG,
    WEAK,
    Evidence,
    Source,
    infer_source,
    is_credible,
)
from byzflow.verdicts.participants import format_rounds
from byzflow.verdicts.rounds import MIN_COMPARED_ROUNDS

STATE_KEY = "node evidence"  # no extra of an operator has a space
ALL_SENDERS = ""  # the entry of a state that belongs to no node
SAMPLE_COORDINATES = 2048
# Of two senders, either may be the one that differs.
MIN_SENDERS = 3

EXPECTED_COSINE_SHARE = 0.75
# If updates cancel despite such a median cosine, an attacker stalls the training.
MIN_PROGRESS_COSINE = 0.5
MIN_STEADY_COSINE = 0.5  # with the sender's own recent direction; noise has about 0
MIN_REVERSED_OVERLAP = 0.06  # unrelated updates have about 0.035, and half of them seem reversed
OPPOSED_STRENGTH = 0.6  # it makes a suspect in five rounds
# These four are multiples of the round's median.
MAX_LENGTH = 3.5
MAX_CREDIBLE_SIZE = 1000.0
DOUBTED_WORK = 6.0  # what a larger claim explains
EXTREME_RATIO = 10.0
# With a squared error, an honest site reaches this at about 100 times the median level.
EXTREME_LOSS_RATIO = 1e4
# Above these cosines with the others' sum, its size explains why a sender differs from the typical one.
MIN_LARGE_SUPPORT = -0.1
MIN_SMALL_SUPPORT = 0.5
# With skewed validation data, a healthy site may be the only harmful one for fewer rounds, or lag less.
MIN_LONE_HARM_ROUNDS = 8
MAX_LAGGING_COSINE_SHARE = 0.6  # of the median cosine
# A lower cosine has its own tests, because another prevalence may explain it.
MIN_LAGGING_COSINE = 0.1
# Of the first validation loss. Nearer to the optimum, healthy sites lag too.
MIN_REMAINING_LOSS_SHARE = 0.25
# A multiple of the highest loss among the senders that are not excluded.
MIN_EXCLUDED_LOSS_RATIO = 4.0
# Another prevalence makes a loss high from the start. With wrong labels, it grows so much as the model learns.
MIN_LOSS_RISE = 2.0
HIGH_LOSS = f"it keeps being excluded, and reports over {MIN_EXCLUDED_LOSS_RATIO:g} times the others' loss"

USUAL_DECAY = 0.9
MIN_SUSPECT_SCORE = 0.4  # three rounds in a row with strong evidence reach it
MIN_UNUSUAL_SCORE = 0.12  # a suspect stays one until its score falls below it
NO_VALIDATION = LossReport()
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


class Ratings(NamedTuple):
    """The f of an aggregator, the senders that it keeps damping, and those that raise its validation loss."""

    f: int = 0
    damped: Collection[Hashable] = ()
    harmful: Collection[Hashable] = ()


NO_RATINGS = Ratings()


@dataclass(slots=True)
class _Update:
    """One update. `norm` is absolute. `length` is that norm relative to the median of the round.

    `size`, the sender's number of examples, and `loss` are relative to their medians too. `cosine` is with the
    progress, which is the sum of the unsuspected updates over the rounds.
    """

    norm: float
    length: float
    size: float
    cosine: float
    median_cosine: float
    min_cosine: float
    """A lower cosine is evidence."""
    is_copy: bool
    loss: float = 1.0
    """It is 1 unless most senders report one, and for a loss that is NaN or well below the first round's median."""
    has_progress: bool = True
    """False if the run began at its optimum, so that the sum of its rounds has no meaning."""
    is_screened: bool = False
    """Whether the aggregator can exclude senders."""
    exclusion: Evidence | None = None
    may_differ_in_prevalence: bool = False
    """Whether another prevalence explains the evidence from its direction."""
    may_differ_in_size: bool = False
    """Whether it has far more or fewer examples than others, and does not pull against their sum."""
    is_noise: bool = False
    """Whether it is the short update of a tiny site, as near the optimum of the large ones."""
    has_reversed: bool = False
    """Whether the sender has begun opposed to the others, or has once turned against its own direction."""
    is_trusted: bool = False
    has_extreme_loss: bool = False
    has_high_loss: bool = False
    has_signed_loss: bool = False
    is_damped: bool = False
    is_repeat: bool = False
    is_harmful: bool = False
    is_harmless: bool = False
    """Whether it has not raised the validation loss. False without one."""
    opposition: Evidence | None = None
    """Its disagreement with the majority, if the aggregator has too few places for all such senders."""

    @property
    def work(self) -> float:
        """The length that the sender's examples explain.

        It is at least 1: few examples need not give a short update, because the steps may be fixed.
        """
        return max(1.0, self.size) if self.size <= MAX_CREDIBLE_SIZE else DOUBTED_WORK

    @property
    def is_large(self) -> bool:
        return self.size > MAX_LENGTH

    def is_explained_by_size(self, source: Source) -> bool:
        if source is Source.EXTREME_NORM:
            return self.is_large and self.length / self.work <= MAX_LENGTH
        if source in (Source.CONCENTRATION, Source.PROGRESS):
            return self.is_large and self.may_differ_in_size
        if source is Source.NEW_DIRECTION and self.is_large:  # it turns when it reaches its optimum, before the others
            return changes.MIN_JUMP * self.length < self.work
        if source is Source.NEW_DIRECTION:
            return self.is_noise and self.may_differ_in_size
        return source is Source.AGREEMENT and self.may_differ_in_size


def choose_coordinates(size: int) -> slice:
    """Return at most SAMPLE_COORDINATES at equal distances. All rounds use the same, so that they add up."""
    stride = -(-size // SAMPLE_COORDINATES)  # rounded up
    stride |= 1  # odd, to vary the column of a matrix
    return slice(0, size, stride)


def judge_updates(
    sample: NDArray[Any],
    senders: Sequence[Hashable],
    before: Mapping[Any, Any],
    sizes: Sequence[float] = (),
    losses: Sequence[float] = (),
    exclusions: Mapping[Any, Exclusion] | None = None,
    checksums: Sequence[int] = (),
    trusted: Collection[Hashable] = (),
    validation: LossReport = NO_VALIDATION,
    ratings: Ratings = NO_RATINGS,
    models: Sequence[NDArray[Any]] = (),
    test_losses: Sequence[float] = (),
) -> dict[Any, Any]:
    """Return the states of these senders, and of ALL_SENDERS, after one more round.

    `sample` has coordinates of finite updates, (n, k). `sizes` are the senders' numbers of examples, and `losses` the
    losses that they report, with NaN for none. Both are claims: a size explains a length within a limit, and a loss
    only counts against its sender. `test_losses` are like `losses`, from the latest evaluation of the global model.

    Pass `exclusions` if the aggregator can exclude senders. A direction then makes a sender suspect only by that
    evidence, by an abrupt change, or if more than f senders oppose the majority. `checksums` are those of the
    replies, and show a stale one. `models` are their values. A `trusted` sender is compared, but keeps no evidence.

    A sender that has trained before may pause: its zero update is noted, and compared with nothing.

    `before` is not changed. Nothing is compared for fewer than three senders, or if most updates are zero.
    """
    is_zero: list[bool] = np.logical_not(sample.any(axis=1)).tolist()
    if len(senders) < MIN_SENDERS or all(is_zero):
        return {}
    paused = [node for node in compress(senders, is_zero) if _has_trained(before.get(node, {}))]
    notes = {node: _note_pause(before[node], node in trusted) for node in paused}
    if 2 * sum(is_zero) > len(senders):  # the few others may all be faulty
        trained = compress(senders, np.logical_not(is_zero))
        return notes | {node: NEW_SENDER | before.get(node, {}) | {"has trained": True} for node in trained}
    if notes:
        is_active = [node not in notes for node in senders]
        columns: tuple[Sequence[Any], ...] = senders, sizes, losses, checksums, models, test_losses
        senders, sizes, losses, checksums, models, test_losses = (list(compress(own, is_active)) for own in columns)
        claims = sizes, losses, exclusions, checksums, trusted, validation, ratings, models, test_losses
        return notes | judge_updates(sample[is_active], senders, before, *claims)
    common = before.get(ALL_SENDERS, {})
    states = [NEW_SENDER | before.get(node, {}) for node in senders]
    comparison = compare_updates(sample, common.get("progress"), [not state["is_suspect"] for state in states])
    if comparison is None:
        return {}
    peak_norm = max(common.get("peak norm", 0.0), comparison.median_norm)
    losses, loss_spread = shift_losses(losses, common.get("loss spread"))
    first_loss = common.get("first loss") or find_median_claim(losses)
    updates = _list_updates(comparison, sizes)
    do_most_agree = median(comparison.cosines) > MIN_PROGRESS_COSINE
    has_progress = do_most_agree or not comparison.is_balanced or common.get("has progress", bool(common))
    repeats = changes.find_repeats(states, models, sample) if models else [False] * len(states)
    for update, is_repeat in zip(updates, repeats, strict=True):
        update.has_progress = has_progress
        update.is_repeat = is_repeat and not do_most_agree and update.length / update.work <= MAX_LENGTH
        update.has_signed_loss = loss_spread is not None
    if median_loss := find_median_claim(losses):
        for state, update, loss in zip(states, updates, losses, strict=True):
            usual_loss = max(median_loss, first_loss)  # the others may reach 0
            update.has_extreme_loss = EXTREME_LOSS_RATIO * usual_loss < loss < math.inf
            ratio = compare_claim(loss, median_loss)
            if loss > changes.MIN_SHARE_OF_FIRST_LOSS * first_loss:
                update.loss = ratio
            changes.track_loss(state, loss, ratio, first_loss)
    _mark_size_effects(states, updates, sample, peak_norm)
    best_agreement = common.get("agreement", 0.0)
    if exclusions is not None:
        if checksums:
            changes.track_checksums(states, checksums, [update.norm for update in updates])
        median_concentration = median(comparison.concentrations)
        for node, state, update, concentration in zip(senders, states, updates, comparison.concentrations, strict=True):
            update.is_screened = True
            update.is_trusted = node in trusted
            update.is_harmless = validation.latest is not None and node not in ratings.harmful
            update.exclusion = read_evidence(exclusions[node]) if node in exclusions else None
            _confirm_lone_harm(update, validation, ratings)
            changes.track_level(state, changes.NORM, update.norm, update.length / max(update.size, 1 / MAX_MAGNITUDE))
            changes.track_level(state, changes.CONCENTRATION, concentration, concentration / median_concentration)
        changes.track_directions(states, comparison.scaled_rows)
        directions = np.array([state["direction"] for state in states], np.float64)
        agreements = opposition.measure_agreements(directions)
        opposition.mark_reversed_starts(states, agreements)
        for state, update in zip(states, updates, strict=True):
            update.has_reversed = state.get("has reversed", False)
        _mark_opponents(updates, directions, comparison.progress, agreements, ratings.f)
        _mark_high_losses(states, updates, test_losses or losses, "test loss" if test_losses else "loss", ratings.f)
        best_agreement = max(best_agreement, min(agreements))
    elif best_agreement < opposition.MIN_TELLING_AGREEMENT:
        best_agreement = min(opposition.measure_agreements(comparison.scaled_rows))
    for node, state, update in zip(senders, states, updates, strict=True):
        update.is_damped = node in ratings.damped
        update.is_harmful = node in ratings.harmful
        state["has trained"] = update.norm > 0
        _track_sizes(state, update, peak_norm)
        judge_sender(state, update, node in trusted, validation)
    after = dict(zip(senders, states, strict=True))
    after[ALL_SENDERS] = {"progress": comparison.progress, "peak norm": peak_norm, "first loss": first_loss}
    after[ALL_SENDERS]["has progress"] = has_progress
    after[ALL_SENDERS]["agreement"] = best_agreement
    if loss_spread is not None:
        after[ALL_SENDERS]["loss spread"] = loss_spread
    return after


def _has_trained(state: Mapping[str, Any]) -> bool:
    if "has trained" in state:
        return bool(state["has trained"])
    return bool(state.get("rounds")) and state.get("evidence") != SENTENCES[Source.ZERO]


def _note_pause(before: Mapping[str, Any], is_trusted: bool) -> changes.SenderState:
    """Return a sender's state after a zero update, which neither adds to its score nor lowers it."""
    state = {**NEW_SENDER, **before, "note": "", "note source": Source.ZERO.value}
    state["rounds"] += 1
    state["zero rounds"] = state.get("zero rounds", 0) + 1
    zeros = f"it sent a zero update in {format_rounds(state['zero rounds'])}"
    if is_trusted:
        return state | {"score": 0.0, "is_suspect": False}
    if state["is_suspect"]:
        return state
    if state["longest"] > EXTREME_RATIO:
        state["note"] = f"{zeros}, and one with {state['longest']:.3g} times the median norm"
    else:
        state["note"] = f"{zeros}, {PAUSED}"
    return state


def lacks_agreement(state: Mapping[Any, Any]) -> bool:
    """Return whether the senders have never agreed well enough for a faulty one to stand out."""
    return bool(state.get(ALL_SENDERS, {}).get("agreement", 1.0) < opposition.MIN_TELLING_AGREEMENT)


def list_suspects(state: Mapping[Any, Any], members: Collection[Hashable] | None = None) -> dict[Any, str] | None:
    """Return the evidence against each suspect among the members; None if no sender was compared often enough."""
    entries = {node: entry for node, entry in state.items() if node != ALL_SENDERS}
    most_rounds = max((int(entry["rounds"]) for entry in entries.values()), default=0)
    if most_rounds < MIN_COMPARED_ROUNDS:
        return None
    members = entries if members is None else members
    return {node: entry["evidence"] for node, entry in entries.items() if node in members and entry.get("is_suspect")}


def _list_updates(comparison: Comparison, sizes: Sequence[float]) -> list[_Update]:
    median_size = find_median_claim(sizes)
    median_cosine = median(comparison.cosines)
    random_cosine = 1 / math.sqrt(comparison.coordinates)
    min_cosine = EXPECTED_COSINE_SHARE * median_cosine - random_cosine
    updates = []
    for k, length in enumerate(comparison.lengths):
        norm = length * comparison.median_norm
        size = compare_claim(sizes[k], median_size) if median_size else 1.0
        cosine = comparison.cosines[k]
        updates.append(_Update(norm, length, size, cosine, median_cosine, min_cosine, comparison.copies[k]))
    return updates


def _mark_size_effects(
    states: Sequence[changes.SenderState], updates: Sequence[_Update], sample: NDArray[Any], peak_norm: float
) -> None:
    """Set `may_differ_in_size`. Many local steps lead elsewhere than few, and few examples give a noisy direction."""
    largest = max(update.size for update in updates)
    if largest <= MAX_LENGTH * min(update.size for update in updates):
        return
    supports = opposition.measure_supports(sample, [min(update.length, update.work) for update in updates])
    for state, update, support in zip(states, updates, supports, strict=True):
        has_shrunk = changes.MIN_JUMP * update.norm < peak_norm
        update.is_noise = has_shrunk and largest > EXTREME_RATIO * max(update.size, 1.0)
        state.setdefault("support", support)
        if not update.is_noise:
            state["support"] = add_to_mean(state["support"], support)
        if update.is_large:
            update.may_differ_in_size = state["support"] > MIN_LARGE_SUPPORT
        elif largest > MAX_LENGTH * update.size:
            update.may_differ_in_size = state["support"] > MIN_SMALL_SUPPORT


def _confirm_lone_harm(update: _Update, validation: LossReport, ratings: Ratings) -> None:
    """Make the exclusion of the only harmful sender strong, if it has lasted and the update lags behind the progress.

    Neither the size of the rise nor an opposed direction shows wrong labels in a slow training: each step is small,
    and all sites still learn the same common part.
    """
    exclusion = update.exclusion
    if exclusion is None or exclusion.source is not Source.VALIDATION or exclusion.rounds < MIN_LONE_HARM_ROUNDS:
        return
    if len(ratings.harmful) != 1 or validation.first is None or validation.latest is None:
        return
    is_learning = update.has_progress and validation.latest > MIN_REMAINING_LOSS_SHARE * validation.first
    is_lagging = MIN_LAGGING_COSINE < update.cosine < MAX_LAGGING_COSINE_SHARE * update.median_cosine
    if is_learning and is_lagging and not update.may_differ_in_size:
        update.exclusion = exclusion._replace(strength=STRONG)


def _mark_opponents(
    updates: Sequence[_Update], directions: Floats, progress: Floats, agreements: Sequence[float], f: int
) -> None:
    """Set `opposition` and `may_differ_in_prevalence`.

    With a place left, the aggregator has decided, and validation data overrule a direction.
    """
    opponents = {row for row in opposition.find_opponents(agreements) if not updates[row].is_harmless}
    excluded = {row for row, update in enumerate(updates) if update.exclusion is not None}
    doubted = opponents | excluded
    if not doubted:
        return
    progress = changes.reduce_to_units(progress[None] / max(np.abs(progress).max(), TINY))[0]  # it must fit float32
    unusual = doubted | {row for row, update in enumerate(updates) if update.is_trusted}  # those are never excluded
    lacks_places = 0 < f < len(doubted)
    for row in doubted:
        update = updates[row]
        is_opposed = lacks_places and row in opponents
        exclusion = update.exclusion
        if is_opposed or (exclusion and exclusion.agreement is not None):
            raises_loss = exclusion is not None and exclusion.source is Source.VALIDATION
            update.may_differ_in_prevalence = opposition.resembles_other_prevalence(
                directions, progress, row, unusual, raises_loss, update.has_reversed
            )
        is_explained = update.may_differ_in_prevalence or update.may_differ_in_size
        if is_opposed and not is_explained and not update.is_large:  # small sites are no majority of the data
            update.opposition = Evidence(Source.AGREEMENT, OPPOSED_STRENGTH, agreement=agreements[row])


def _mark_high_losses(
    states: Sequence[changes.SenderState], updates: Sequence[_Update], losses: Sequence[float], name: str, f: int
) -> None:
    """Set `has_high_loss`. It compares with the highest loss of more than f others, which f liars cannot lower."""
    reported = [row for row, loss in enumerate(losses) if 0 < loss < math.inf]
    others = [losses[row] for row in reported if not _is_charge(updates[row].exclusion)]
    limit = MIN_EXCLUDED_LOSS_RATIO * max(others) if len(others) > f else math.inf
    for row in reported:
        state = states[row]
        loss = losses[row]
        first = state.setdefault(f"first {name}", loss)
        lowest = state[f"lowest {name}"] = min(loss, state.get(f"lowest {name}", loss))
        if updates[row].may_differ_in_prevalence:
            state["other prevalence"] = True
        is_explained = state.get("other prevalence", False) and loss < MIN_LOSS_RISE * lowest
        updates[row].has_high_loss = loss > max(limit, changes.MIN_SHARE_OF_FIRST_LOSS * first) and not is_explained


def _is_charge(exclusion: Evidence | None) -> bool:
    return exclusion is not None and exclusion.source not in (Source.GROUP, Source.DRIFT)


def judge_sender(state: changes.SenderState, update: _Update, is_trusted: bool, validation: LossReport) -> None:
    """Turn the evidence of one round into the finding in a sender's state. Nothing else makes a suspect at a server."""
    was_suspect = state["is_suspect"]
    exclusion = update.exclusion
    if exclusion and not is_credible(exclusion.source, bool(validation.warning)):
        exclusion = None
    is_explained = update.may_differ_in_prevalence and not was_suspect
    if is_explained and exclusion and exclusion.agreement is not None:
        exclusion = exclusion._replace(strength=0.0)
    charge = exclusion if _is_charge(exclusion) else None

    is_confirmed = charge is not None and charge.strength >= STRONG
    if charge and update.is_explained_by_size(charge.source):
        charge = None
        is_confirmed &= not update.may_differ_in_size
    max_direction_strength = STRONG
    if not update.has_progress or update.is_explained_by_size(Source.PROGRESS):
        max_direction_strength = 0.0
    elif update.is_screened and not is_confirmed:  # a direction alone then makes no suspect, and keeps none
        max_direction_strength = 0.0 if was_suspect or is_explained else WEAK
    items = _list_evidence(state, update, charge, max_direction_strength)
    if validation.excuses_changes and not validation.warning:
        items = (_excuse_change(item, is_excluded=charge is not None) for item in items)
    if update.is_repeat:
        items = (_discount_repeat(item, state["score"]) for item in items)
    evidence = max(items, key=lambda item: item.strength)

    strength = evidence.strength
    if strength > 0 and strength >= state["score"] / 2:  # so a weak round does not replace the reason
        state["evidence"] = evidence.describe()
        state["source"] = evidence.source.value
    if state["longest"] > EXTREME_RATIO:  # good rounds in between must not hide extreme ones
        strength = max(strength, 0.0)
    state["rounds"] += 1
    state["score"] = 0.0 if is_trusted else min(max(add_to_mean(state["score"], strength), 0.0), 1.0)
    min_score = MIN_UNUSUAL_SCORE if was_suspect else MIN_SUSPECT_SCORE
    state["is_suspect"] = state["rounds"] >= MIN_COMPARED_ROUNDS and state["score"] >= min_score
    state["note"] = ""
    if not (state["is_suspect"] or is_trusted):
        source, state["note"] = _describe_unusual(state, update, exclusion)
        state["note source"] = str(source)


def get_source(state: Mapping[str, Any]) -> str:
    """Return the `Source` of the finding on a suspect or unusual sender."""
    if state.get("note"):
        return str(state.get("note source") or infer_source(state["note"]))
    return str(state.get("source") or infer_source(state["evidence"]))


def _excuse_change(evidence: Evidence, is_excluded: bool) -> Evidence:
    """Weaken a jump of the norm, which is clipped, and a new direction in which the aggregator finds no harm."""
    is_harmless_direction = evidence.source is Source.NEW_DIRECTION and not is_excluded
    if is_harmless_direction or evidence.source is Source.NORM_JUMP:
        return evidence._replace(strength=min(evidence.strength, WEAK))
    return evidence


def _discount_repeat(evidence: Evidence, score: float) -> Evidence:
    """A repeated direction is no new evidence, so it can only keep the score."""
    is_direction = evidence.source in (Source.PROGRESS, Source.AGREEMENT)
    return evidence._replace(strength=min(evidence.strength, score)) if is_direction else evidence


def _list_evidence(
    state: Mapping[str, Any], update: _Update, exclusion: Evidence | None, max_direction_strength: float
) -> Iterator[Evidence]:
    """Yield the evidence of one round. Of two that are equally strong, the more telling one comes first."""
    length_per_work = update.length / update.work
    if update.has_extreme_loss:
        yield Evidence(Source.LOSS_RATIO, EXTREME_STRENGTH, size=update.loss)
    if not length_per_work:
        yield Evidence(Source.ZERO, STRONG)
    strength = min((update.min_cosine - update.cosine) * max(length_per_work, 1.0), max_direction_strength)
    if strength >= STRONG and exclusion:
        says_more = exclusion.agreement is None or exclusion.source is Source.VALIDATION
        if says_more:
            yield exclusion
    yield Evidence(Source.PROGRESS, strength, size=update.cosine, reference=update.median_cosine)
    if state["is_long"]:
        strength = EXTREME_STRENGTH if length_per_work > EXTREME_RATIO else STRONG
        if _may_have_new_data(state, update):
            strength = WEAK
        yield Evidence(Source.NORM, strength, size=update.length, reference=update.size)
    if update.is_copy:
        yield Evidence(Source.COPY, STRONG)
    if exclusion and update.has_high_loss:
        yield Evidence(Source.OTHER, STRONG, reason=HIGH_LOSS)
    if exclusion:
        yield exclusion
    if update.opposition:
        yield update.opposition
    yield from (change for change in changes.list_changes(state) if not update.is_explained_by_size(change.source))


def _may_have_new_data(state: Mapping[str, Any], update: _Update) -> bool:
    """Return whether a sender has been as long since its first round, in one direction, and has done no harm.

    Without a loss, the others must lack a common direction, as near their optimum, and it must not reverse theirs.
    Labels that were wrong from the start look the same, so only an exclusion then makes a suspect.
    """
    keeps_norm = update.norm / update.work < changes.MIN_JUMP * state.get("first long norm", 0.0)
    keeps_direction = update.is_screened and state.get("usual cosine", 1.0) > MIN_STEADY_COSINE
    reverses_others = update.has_reversed and state["overlap"] > MIN_REVERSED_OVERLAP
    is_plausible = update.median_cosine < MIN_PROGRESS_COSINE and not (update.is_harmful or reverses_others)
    return keeps_norm and keeps_direction and (update.is_harmless or is_plausible)


def _track_sizes(state: changes.SenderState, update: _Update, peak_norm: float) -> None:
    """Add an update to its sender's usual norm, length and loss.

    `peak_norm` is the largest median norm of any round so far. It stands for the usual norm of a new sender.
    """
    norm = update.norm / update.work
    usual_norm = state.setdefault("norm", peak_norm)
    if not state["rounds"] and update.length / update.work > changes.MIN_JUMP:
        state["first long norm"] = norm
    has_grown = state["is_long"] or norm > changes.MIN_JUMP * usual_norm  # else the others have only converged
    state["is_long"] = has_grown and update.length / update.work > MAX_LENGTH
    if state["is_long"]:  # it must not become the usual norm
        state["longest"] = max(state["longest"], update.length / update.work)
    else:
        state["norm"] = add_to_mean(usual_norm, norm, USUAL_DECAY)
    state["length"] = add_to_mean(state["length"], min(update.length, EXTREME_RATIO))
    state["loss"] = add_to_mean(state["loss"], min(update.loss, EXTREME_RATIO))
    state["size"] = update.size


def _choose_shown_ratio(capped_mean: float, latest: float) -> float:
    """Return the mean of recent ratios, or the latest one if the cap has falsified that mean."""
    return round(latest) if latest > EXTREME_RATIO else round(capped_mean, 1)


def _describe_unusual(state: Mapping[str, Any], update: _Update, exclusion: Evidence | None) -> tuple[str, str]:
    """Return the source and the text of the most telling fact about a sender that is not suspect; or "" twice."""
    if exclusion:
        text = f"it is excluded, because {exclusion.describe()}"
        return PREVALENCE if update.may_differ_in_prevalence else exclusion.source, text
    if update.is_damped:
        return Source.DRIFT, Evidence(Source.DRIFT, WEAK).describe()
    if state["is_long"] and _may_have_new_data(state, update):
        text = Evidence(Source.NORM, WEAK, size=update.length, reference=update.size).describe()
        return Source.NORM, f"{text}, as with new data, or labels that were wrong from its first round"
    if state["longest"] > EXTREME_RATIO:
        return Source.NORM, f"an update had {state['longest']:.3g} times the median norm, as after a bad batch"
    if state["rounds"] < MIN_COMPARED_ROUNDS:
        return "", ""
    if update.may_differ_in_prevalence:
        return PREVALENCE, DISAGREES
    if state["loss"] > MIN_UNUSUAL_RATIO and not update.has_signed_loss:
        ratio = _choose_shown_ratio(state["loss"], update.loss)
        causes = "wrong labels, other units or harder data"
        return Source.OTHER, f"it reports {ratio:,g} times the median loss, as with {causes}"
    if state["score"] > MIN_UNUSUAL_SCORE:
        source = get_source(state)
        cause = ", as with non-IID data or wrong labels" if source in (Source.PROGRESS, Source.AGREEMENT) else ""
        return source, state["evidence"] + cause
    if state["length"] <= MIN_UNUSUAL_RATIO:
        return "", ""
    length = _choose_shown_ratio(state["length"], update.length)
    cause = "" if round(state["size"]) > 1 else ", as with more steps or harder data"
    return Source.NORM, Evidence(Source.NORM, WEAK, size=length, reference=state["size"]).describe() + cause
