"""Detect that a sender has abruptly stopped behaving like itself, while most others have not.

With non-IID data, a faulty update may differ from the others no more than an honest one. But each sender keeps pulling
towards its own data, so a fault that begins midway shows against the sender's own history.

The functions update the senders' states in place, and replace the arrays in them.
`benchmarks.accuracy.flower_advice` measures the thresholds.
"""

import math
from collections.abc import Mapping, Sequence
from functools import cache
from statistics import median
from typing import Any, NamedTuple

import numpy as np

from byzflow.aggregation.monitor.comparison import TINY, Floats
from byzflow.verdicts.evidence import STRONG, Evidence, Source
from byzflow.verdicts.rounds import MIN_COMPARED_ROUNDS

SenderState = dict[str, Any]

DECAY = 0.8
MAX_COORDINATES = 512
DIRECTION_DECAY = 0.7
MAX_KEPT_SHARE = 0.4
# With a single output, updates lie near one line, and honest ones reverse too.
MIN_OVERLAPS = 3.0
CERTAIN_COSINE_DROP = 1.5  # it counts at any overlap
STRONG_COSINE_DROP = 0.8  # a smaller one must last longer to make a suspect
REVERSED_COSINE = -0.3  # with the sender's own direction; a gradual change stays above it
MAX_PARTNERS = 4

MIN_MODEL_CHANGE = 1e-4  # relative to an update; near a fixed point, honest replies repeat by rounding
MAX_REPEAT_CHANGE = 0.1  # relative to an update; an iterative solver ends only near its last result
MODEL_COORDINATES = 32
MIN_JUMP = 2.0
MIN_CONCENTRATION_JUMP = 1.5
MIN_DEVIATIONS = 4.0
MIN_UNUSUAL_RATIO = 2.5
JUMP_STRENGTH = 0.6  # it makes a suspect in five rounds
EXTREME_STRENGTH = 1.9  # one such round makes no suspect, but one in five does
MIN_SHARE_OF_FIRST_LOSS = 0.6  # a lower loss shows that the model has learned the sender's data


class Level(NamedTuple):
    """A positive measure of a sender, and the conditions of a jump."""

    name: str
    min_jump: float
    """The factor on its usual value relative to the others. The jump lasts while the root of it is exceeded."""
    min_rise: float
    """The factor on its last absolute value, so that the others' progress is no jump."""
    min_rounds: int = round(1 / (1 - DECAY))
    """Early updates vary, so the average must first span a whole window."""
    min_usual_ratio: float = TINY


NORM = Level("norm", MIN_JUMP, math.sqrt(MIN_JUMP))
CONCENTRATION = Level("concentration", MIN_CONCENTRATION_JUMP, math.sqrt(MIN_CONCENTRATION_JUMP))
LOSS = Level("loss", MIN_UNUSUAL_RATIO, MIN_UNUSUAL_RATIO, min_rounds=1, min_usual_ratio=1.0)


@cache
def _name_stored_keys(name: str) -> tuple[str, str, str, str, str]:
    """Return the keys of a sender's history in one `Level`. A jump leaves the other four as they were before it."""
    return f"has {name} jump", f"{name} rounds", f"last {name}", f"usual log {name}", f"{name} variance"


def _name_jump(level: Level) -> str:
    return _name_stored_keys(level.name)[0]


def list_changes(state: Mapping[str, Any]) -> list[Evidence]:
    """Return the evidence that a sender has changed."""
    evidence = []
    if state.get("is stale"):
        evidence.append(Evidence(Source.STALE, EXTREME_STRENGTH))
    if state.get(_name_jump(LOSS)):
        evidence.append(Evidence(Source.LOSS_JUMP, JUMP_STRENGTH if state.get("has small loss") else STRONG))
    if state.get("changed rounds"):
        strength = min(state["cosine drop"] / STRONG_COSINE_DROP, STRONG)
        evidence.append(Evidence(Source.NEW_DIRECTION, strength, state["changed rounds"]))
    if state.get(_name_jump(NORM)):
        evidence.append(Evidence(Source.NORM_JUMP, JUMP_STRENGTH))
    if state.get(_name_jump(CONCENTRATION)):
        evidence.append(Evidence(Source.CONCENTRATION_JUMP, JUMP_STRENGTH))
    return evidence


def add_to_mean(mean: float, value: float, decay: float = DECAY) -> float:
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
        elif not math.isclose(norm, state.get("last norm", 0), rel_tol=MIN_MODEL_CHANGE):
            state["is stale"] = True
        state["checksum"] = checksum


def find_repeats(states: Sequence[SenderState], models: Sequence[Floats], rows: Floats) -> list[bool]:
    """Return whether each sender has returned about the same model as before, if most have, as after a full refit.

    A model that opposes the median model does not count: chance turns an update, but not a whole fit.
    """
    stride = (rows.shape[1] // MODEL_COORDINATES) | 1
    repeats = []
    for state, model, row in zip(states, models, rows[:, ::stride].tolist(), strict=True):
        part = model[::stride]
        known = state["model"].tolist() if "model" in state else ()
        is_repeat = len(known) == len(part) and math.dist(known, part.tolist()) < MAX_REPEAT_CHANGE * math.hypot(*row)
        repeats.append(is_repeat)
        if not is_repeat:  # so small changes add up
            state["model"] = part.astype(np.float64)
    if 2 * sum(repeats) <= len(repeats):
        return [False] * len(repeats)
    table = np.array(models, np.float64)
    with np.errstate(all="ignore"):
        return list((table @ np.median(table, axis=0) >= 0) & repeats)


def track_loss(state: SenderState, loss: float, ratio: float, first_loss: float) -> None:
    """Update whether a sender's reported loss has jumped. `ratio` is relative to the median, and must be unusual."""
    if -math.inf < loss <= 0:
        state[_name_jump(LOSS)] = False
    elif 0 < loss < math.inf:
        state["has small loss"] = loss <= MIN_SHARE_OF_FIRST_LOSS * first_loss
        track_level(state, LOSS, loss, ratio)


def track_level(state: SenderState, level: Level, value: float, ratio: float) -> None:
    """Update whether a measure of a sender has jumped. `ratio` is its `value` relative to the others'."""
    jump_key, rounds_key, last_key, usual_key, variance_key = _name_stored_keys(level.name)
    rounds = state.get(rounds_key, 0)
    variance = state.get(variance_key, 0)
    log_ratio = math.log(min(max(ratio, TINY), 1 / TINY))  # a huge norm over a tiny claimed size may be Inf
    usual = state.get(usual_key, 0) if rounds else log_ratio
    growth = log_ratio - max(usual, math.log(level.min_usual_ratio))
    has_jump = False
    if state.get(jump_key):
        has_jump = growth > math.log(level.min_jump) / 2
    elif rounds >= level.min_rounds and value > level.min_rise * state.get(last_key, 0):
        has_jump = growth > max(math.log(level.min_jump), MIN_DEVIATIONS * math.sqrt(variance))
    state[jump_key] = has_jump
    if not has_jump:
        state[rounds_key] = rounds + 1
        state[last_key] = value
        state[usual_key] = add_to_mean(usual, log_ratio)
        state[variance_key] = add_to_mean(variance, (log_ratio - usual) ** 2)


def track_directions(states: Sequence[SenderState], rows: Floats) -> None:
    """Compare each row with its sender's recent direction, and count the rounds since an abrupt change."""
    units = reduce_to_units(rows)
    cosines = []
    for state, unit in zip(states, units, strict=True):
        if "direction" not in state:
            state["direction"] = np.zeros_like(unit)
        cosines.append(_compute_cosine(unit, state["direction"]))
    drops = [state.get("usual cosine", cosine) - cosine for state, cosine in zip(states, cosines, strict=True)]
    common_drop = max(median(drops), 0.0)
    for state, unit, cosine, overlap in zip(states, units, cosines, _measure_overlaps(units), strict=True):
        if cosine < REVERSED_COSINE:
            state["has reversed"] = True
        if state.get("changed rounds"):
            _follow_change(state, unit)
        elif _is_abrupt(state, cosine, common_drop):
            state["changed rounds"] = 1
            state["common drop"] = common_drop
            state["cosine drop"] = state["usual cosine"] - common_drop - cosine
            state["old direction"] = state["direction"]
        elif cosine:
            _add_cosine(state, cosine)
        if not state.get("changed rounds"):
            state["overlap"] = add_to_mean(state.get("overlap", overlap), overlap)
        state["direction"] = DIRECTION_DECAY * state["direction"] + unit


def reduce_to_units(rows: Floats) -> Floats:
    """Return unit vectors with MAX_COORDINATES each, also if the number of sampled coordinates changes."""
    units: Any = np.zeros((len(rows), MAX_COORDINATES), np.float32)
    for start in range(0, rows.shape[1], MAX_COORDINATES):
        block = rows[:, start : start + MAX_COORDINATES]
        units[:, : block.shape[1]] += block
    norms = np.linalg.norm(units, axis=1, keepdims=True)
    result: Floats = np.divide(units, norms, out=units, where=norms > 0)
    return result


def _measure_overlaps(units: Floats) -> list[float]:
    """Return the mean absolute cosine of each vector with a few others."""
    n = len(units)
    partners = min(n - 1, MAX_PARTNERS)
    cycle = np.concatenate([units[n - partners :], units])
    cosines = [np.einsum("ij,ij->i", units, cycle[start : start + n]) for start in reversed(range(partners))]
    overlaps: list[float] = np.abs(cosines).mean(0).tolist()
    return overlaps


def _compute_cosine(unit: Floats, direction: Floats) -> float:
    return float(unit.dot(direction)) / max(math.sqrt(direction.dot(direction)), TINY)


def _is_abrupt(state: SenderState, cosine: float, common_drop: float) -> bool:
    if state.get("cosines", 0) < MIN_COMPARED_ROUNDS:
        return False
    expected = state["usual cosine"] - common_drop
    min_drop = min(MIN_OVERLAPS * state["overlap"], CERTAIN_COSINE_DROP)
    return bool(cosine < min(MAX_KEPT_SHARE * expected, expected - min_drop))


def _follow_change(state: SenderState, unit: Floats) -> None:
    """Count one more round of a change, or end it."""
    common_drop = state["common drop"]  # of its first round: later, the others may only be reacting to it
    old_cosine = _compute_cosine(unit, state["old direction"])
    if _is_abrupt(state, old_cosine, common_drop):
        state["changed rounds"] += 1
        state["cosine drop"] = state["usual cosine"] - common_drop - old_cosine
    else:
        state["changed rounds"] = 0
        state["direction"] = state.pop("old direction")
        _add_cosine(state, old_cosine)


def _add_cosine(state: SenderState, cosine: float) -> None:
    count = state.get("cosines", 0)
    state["cosines"] = count + 1
    state["usual cosine"] = add_to_mean(state.get("usual cosine", cosine), cosine, min(DECAY, count / (count + 1)))
