"""Detect that a sender has abruptly stopped behaving like itself, while most others have not.

With non-IID data, a faulty update may differ from the others no more than an honest one. But each sender keeps pulling
towards its own data, so a fault that begins midway shows against the sender's own history.

The functions update the senders' states in place, and replace the arrays in them.
`benchmarks.accuracy.flower_advice` measures the thresholds.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from statistics import median
from typing import Any, NamedTuple

import numpy as np

from byzflow.aggregation.comparison import TINY, Floats

SenderState = dict[str, Any]

STALE = "it repeats its previous reply, as with a stale model"
LOSS_JUMP = "its reported loss has jumped, as after a change of its labels or units"
NEW_DIRECTION = "its updates have abruptly changed direction, as after a change of its data, labels or code"
NORM_JUMP = "the norm of its updates has jumped, as after a change of its learning rate or units"
CONCENTRATION_JUMP = "its updates have abruptly become concentrated on fewer parameters, as after a change of its code"

MAX_COORDINATES = 512  # of a stored direction
DIRECTION_DECAY = 0.7
COSINE_DECAY = 0.8  # of the mean and the variance of a sender's cosines with its own direction
MIN_COSINES = 3  # from which they are known
MIN_COSINE_DROP = 0.3
MIN_COSINE_DEVIATIONS = 2.5
MAX_KEPT_SHARE = 0.4  # of the expected cosine, in a change
RETURN_SHARE = 0.6  # of the usual cosine, at which a change has ended
RETURN_MARGIN = 0.25  # it also ends with an update that is so much nearer to the old direction than to the new one
CONFIRMING_ROUNDS = 3
MIN_OVERLAPS = 3.0  # in a drop; with a single output, updates lie near one line, and honest ones reverse too
CERTAIN_COSINE_DROP = 1.5  # it counts at any overlap
STRONG_COSINE_DROP = 0.8  # a smaller one must last longer to make a suspect
MAX_PARTNERS = 4

MIN_MODEL_CHANGE = 1e-4  # relative to an update; near a fixed point, honest replies repeat by rounding

LEVEL_DECAY = 0.8
MIN_LEVEL_ROUNDS = 5
MIN_LEVEL_DEVIATIONS = 4.0  # of its logarithm
JUMP_STRENGTH = 0.6  # it makes a suspect in five rounds
STALE_STRENGTH = 1.5  # in two rounds

LOSS_DECAY = 0.6  # of a sender's usual loss, which falls quickly
LOSS_RATIO_DECAY = 0.8
MIN_SHARE_OF_FIRST_LOSS = 0.6  # a lower loss shows that the model has learned the sender's data
MIN_LOSS_JUMP = 2.5  # times a sender's usual loss, both absolute and relative to the median
MIN_LASTING_LOSS_JUMP = 2.0  # the same after a jump, relative to the median: the model adapts to the new data
MIN_LOSS_DEVIATIONS = 3.0  # of its logarithm
CERTAIN_LOSS_DEVIATIONS = 4.0  # such a jump counts at any level of the loss


class Level(NamedTuple):
    """A positive measure of updates, with the factors on its usual value at which a jump begins, and lasts."""

    name: str
    min_jump: float
    min_lasting_jump: float
    evidence: str


NORM = Level("norm", 2.0, 1.6, NORM_JUMP)
CONCENTRATION = Level("concentration", 1.5, 1.3, CONCENTRATION_JUMP)


def weigh_change(state: Mapping[str, Any]) -> tuple[float, str]:
    """Return the strength of the evidence that a sender has changed, and its text; "" without a change."""
    findings = [(0.0, "")]
    if state.get("is stale"):
        findings.append((STALE_STRENGTH, STALE))
    if state.get("has loss jump"):
        findings.append((JUMP_STRENGTH if state.get("has small loss") else 1.0, LOSS_JUMP))
    if state.get("changed rounds"):
        findings.append((min(state["cosine drop"] / STRONG_COSINE_DROP, 1.0), NEW_DIRECTION))
    for level in (NORM, CONCENTRATION):
        if state.get(f"has {level.name} jump"):
            findings.append((JUMP_STRENGTH, level.evidence))
    return max(findings, key=lambda finding: finding[0])


def add_to_mean(mean: float, value: float, decay: float) -> float:
    """Return an exponential moving average after one more value."""
    return decay * mean + (1 - decay) * value


def track_checksums(states: Sequence[SenderState], checksums: Sequence[int], norms: Sequence[float]) -> None:
    """Mark each sender that repeats its reply to a new model, if most do not. With an exact local solver, all do."""
    repeats = [state.get("checksum") == checksum for state, checksum in zip(states, checksums, strict=True)]
    num_known = sum("checksum" in state for state in states)
    is_minority = 2 * sum(repeats) < num_known
    for state, checksum, norm, is_repeat in zip(states, checksums, norms, repeats, strict=True):
        if not (is_repeat and is_minority):
            state["is stale"] = False
        elif not math.isclose(norm, state["last norm"], rel_tol=MIN_MODEL_CHANGE):
            state["is stale"] = True
        state["checksum"] = checksum


def track_loss(state: SenderState, loss: float, ratio: float, first_loss: float) -> None:
    """Update a sender's usual loss, and whether its reported one has jumped. `ratio` is relative to the median."""
    if not 0 < loss < math.inf:
        return
    usual = state.setdefault("usual loss", loss)
    usual_ratio = state.setdefault("usual loss ratio", ratio)
    log_growth = math.log(max(ratio, TINY) / max(usual_ratio, TINY))
    variance = state.get("loss variance", 0.0)
    growth = ratio / max(usual_ratio, 1.0)
    state["has small loss"] = loss <= MIN_SHARE_OF_FIRST_LOSS * first_loss
    if state.get("has loss jump"):
        state["has loss jump"] = growth > MIN_LASTING_LOSS_JUMP and loss > usual
    else:
        deviations = CERTAIN_LOSS_DEVIATIONS if state["has small loss"] else MIN_LOSS_DEVIATIONS
        is_significant = log_growth > deviations * math.sqrt(variance)
        state["has loss jump"] = is_significant and growth > MIN_LOSS_JUMP and loss > MIN_LOSS_JUMP * usual
    if not state["has loss jump"]:
        state["usual loss"] = add_to_mean(usual, loss, LOSS_DECAY)
        state["usual loss ratio"] = add_to_mean(usual_ratio, ratio, LOSS_RATIO_DECAY)
    state["loss variance"] = add_to_mean(variance, log_growth**2, LOSS_RATIO_DECAY)


def track_level(state: SenderState, level: Level, value: float, ratio: float) -> None:
    """Update whether a measure of a sender's updates has jumped. `ratio` is its `value` relative to the others'."""
    name = level.name
    log_ratio = math.log(max(ratio, TINY))
    usual = state.setdefault(f"usual log {name}", log_ratio)
    variance = state.get(f"{name} variance", 0.0)
    count = state.get(f"{name} rounds", 0)
    growth = log_ratio - usual
    has_jump = False
    if state.get(f"has {name} jump"):
        has_jump = growth > math.log(level.min_lasting_jump)
    elif count >= MIN_LEVEL_ROUNDS and value > level.min_lasting_jump * state[f"last {name}"]:
        has_jump = growth > max(math.log(level.min_jump), MIN_LEVEL_DEVIATIONS * math.sqrt(variance))
    state[f"has {name} jump"] = has_jump
    if not has_jump:
        state[f"{name} rounds"] = count + 1
        state[f"last {name}"] = value
        state[f"usual log {name}"] = add_to_mean(usual, log_ratio, LEVEL_DECAY)
        state[f"{name} variance"] = add_to_mean(variance, growth**2, LEVEL_DECAY)


def track_directions(states: Sequence[SenderState], rows: Floats) -> None:
    """Compare each row with its sender's recent direction, and count the rounds since an abrupt change."""
    units = _reduce_to_units(rows)
    cosines = []
    for state, unit in zip(states, units, strict=True):
        state.setdefault("direction", np.zeros_like(unit))
        cosines.append(_compute_cosine(unit, state["direction"]))
    drops = [state.get("usual cosine", cosine) - cosine for state, cosine in zip(states, cosines, strict=True)]
    common_drop = max(median(drops), 0.0)
    for state, unit, cosine, overlap in zip(states, units, cosines, _measure_overlaps(units), strict=True):
        if state.get("changed rounds"):
            _follow_change(state, unit, cosine)
        elif _is_abrupt(state, cosine, common_drop):
            state["changed rounds"] = 1
            state["common drop"] = common_drop
            state["cosine drop"] = state["usual cosine"] - common_drop - cosine
            state["old direction"] = state["direction"]
        elif cosine:
            _add_cosine(state, cosine)
        if not state.get("changed rounds"):
            state["overlap"] = add_to_mean(state.get("overlap", overlap), overlap, COSINE_DECAY)
        state["direction"] = DIRECTION_DECAY * state["direction"] + unit


def _reduce_to_units(rows: Floats) -> Floats:
    """Return unit vectors with MAX_COORDINATES each, also if the number of sampled coordinates changes."""
    units = np.zeros((len(rows), MAX_COORDINATES), np.float32)
    for start in range(0, rows.shape[1], MAX_COORDINATES):
        block = rows[:, start : start + MAX_COORDINATES]
        units[:, : block.shape[1]] += block
    norms = np.linalg.norm(units, axis=1, keepdims=True)
    result: Floats = np.divide(units, norms, out=units, where=norms > 0)
    return result


def _measure_overlaps(units: Floats) -> list[float]:
    """Return the mean absolute cosine of each vector with a few others."""
    shifts = range(1, min(len(units), MAX_PARTNERS + 1))
    cosines = [np.einsum("ij,ij->i", units, np.roll(units, shift, 0)) for shift in shifts]
    overlaps: list[float] = np.abs(cosines).mean(0).tolist()
    return overlaps


def _compute_cosine(unit: Floats, direction: Floats) -> float:
    return float(unit @ direction) / max(math.sqrt(direction @ direction), TINY)


def _is_abrupt(state: SenderState, cosine: float, common_drop: float) -> bool:
    if state.get("cosines", 0) < MIN_COSINES:
        return False
    expected = state["usual cosine"] - common_drop
    deviation = math.sqrt(state["cosine variance"])
    innocent_drop = min(MIN_OVERLAPS * state["overlap"], CERTAIN_COSINE_DROP)
    min_drop = max(MIN_COSINE_DROP, MIN_COSINE_DEVIATIONS * deviation, innocent_drop)
    return bool(cosine < min(MAX_KEPT_SHARE * expected, expected - min_drop))


def _follow_change(state: SenderState, unit: Floats, cosine: float) -> None:
    """Count one more round of a change, or end it."""
    common_drop = state["common drop"]  # of its first round: later, the others may only be reacting to it
    old_cosine = _compute_cosine(unit, state["old direction"])
    if state["changed rounds"] < CONFIRMING_ROUNDS:
        has_ended = not _is_abrupt(state, old_cosine, common_drop)
    else:
        has_ended = old_cosine > min(RETURN_SHARE * state["usual cosine"], max(cosine, 0.0) + RETURN_MARGIN)
    if has_ended:
        state["changed rounds"] = 0
        state["direction"] = state.pop("old direction")
        _add_cosine(state, old_cosine)
    else:
        state["changed rounds"] += 1
        state["cosine drop"] = state["usual cosine"] - common_drop - old_cosine


def _add_cosine(state: SenderState, cosine: float) -> None:
    count = state.get("cosines", 0)
    usual = state.get("usual cosine", cosine)
    decay = min(COSINE_DECAY, count / (count + 1))
    state["cosines"] = count + 1
    state["usual cosine"] = add_to_mean(usual, cosine, decay)
    state["cosine variance"] = add_to_mean(state.get("cosine variance", 0.0), (cosine - usual) ** 2, decay)
