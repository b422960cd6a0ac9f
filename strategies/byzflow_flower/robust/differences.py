"""Replies that hold differences or gradients, as in SCAFFOLD, in place of weights.

Such a reply is the update itself. If the sent model were subtracted from it, each aggregator that limits the length of
updates would allow attackers the length of the whole model.

The option `differences` names such arrays. Without it, two signs tell them from weights:

* The replies: most of them, and more than f, are far nearer to zero than to the sent model. So f clients cannot give
  this sign. Weights give it only if the clients shrink the whole model in one round.
* The server's step: the app adds the aggregated reply to its model, and does not move the model towards it.

With the first sign alone, replies are read as weights unless that moves the result by more than an update's length.
"""

from __future__ import annotations

import glob
import math
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from fnmatch import fnmatchcase
from logging import getLogger
from statistics import median
from typing import Any, ClassVar, Literal

import numpy as np
from numpy.typing import NDArray

from byzflow.aggregation.model_arrays import find_variances
from byzflow.common.attributes import StoredPart
from byzflow.engine.result import Aggregation
from byzflow.errors import SpecError
from byzflow_flower.arrays.sent_model import Arrays, SentModel
from byzflow_flower.robust import wrapping
from byzflow_flower.robust.metric_functions import is_from_flower
from byzflow_flower.robust.replies import Reply
from byzflow_flower.robust.server_model import ServerModel

logger = getLogger("flwr")  # Flower's own
Reading = Literal["weights", "doubt", "differences"]
Sample = Mapping[str, NDArray[Any]]
STATE_KEY = "reply reading"  # no extra of an operator has a space
SAMPLE_COORDINATES = 2048
CLEARLY_NEARER = 0.5  # the ratio of two distances
# A smaller model is lost when it is added to a reply of 16 bits.
MIN_MODEL_SHARE = 1e-2
MAX_ROUNDING_SHARE = 1e-3
MAX_SINE_ALONG, MIN_SINE_APART = 1e-4, 0.1  # a step is a multiple of one vector, and clearly none of another
# These strategies take small steps towards the aggregated weights.
SERVER_OPTIMIZERS = ("FedOpt", "FedAvgM")


class ReplyReader(StoredPart):
    """Decides for each round whether its replies hold weights or differences.

    `patterns` is the option `differences` of `Robust`. With None, the signs of this module decide. `fixes_buffers`
    is set for an explicit `buffers="median"`: the signs then decide only about the weights, until the replies have a
    negative variance. That shows that they hold differences of the buffers too.
    """

    STORED: ClassVar = {
        "has_buffer_differences": "has_buffer_differences",
        "server_takes": "_server_takes",
        "has_seen_sign": "_has_seen_sign",
        "has_warned": "_has_warned",
        "last_round": "_last_round",
    }
    fixes_buffers = False
    has_buffer_differences = False

    def __init__(self, patterns: Sequence[str] | None, strategy: Any = None, fixes_buffers: bool = False) -> None:
        self.fixes_buffers = fixes_buffers
        self.patterns = patterns
        self._has_own_step = strategy is not None and bool(wrapping.find_custom_step(strategy, wrapping.TRAIN_STEPS))
        self._has_optimizer = strategy is not None and _has_server_optimizer(strategy)
        self._looks_for_signs = patterns is None and (self._has_own_step or not self._has_optimizer)
        self._server_takes: Reading = "doubt"
        self._has_seen_sign = self._has_warned = False
        self._last_round: dict[str, Sample] = {}  # the model that was sent, and the aggregated reply

    def select_named_arrays(self, sent: SentModel) -> frozenset[str]:
        """Return the arrays that the option names. Raises SpecError for a pattern that names none."""
        names: set[str] = set()
        for pattern in self.patterns or ():
            matches = {name for name in sent.arrays if fnmatchcase(name, pattern)}
            if not matches:
                examples = ", ".join(list(sent.arrays)[:5])
                raise SpecError(f"differences={pattern!r} names none of the arrays that clients train: {examples}, ...")
            names |= matches
        return frozenset(names)

    def read_replies(self, sent: SentModel, replies: Sequence[Reply], f: int) -> Reading:
        """Return the reading of a round's replies, by the signs. With the option, the signs do not count."""
        if not self._looks_for_signs:
            return "weights"
        if self._last_round:
            self._judge_server_step(_sample_arrays(sent, sent.arrays))
        if self._server_takes == "weights":
            return "weights"
        lengths = _measure_replies(sent, replies)
        majority = max(f, len(lengths) // 2) + 1
        if self._server_takes == "differences":
            near_model = sum(length.from_model < CLEARLY_NEARER * length.from_zero for length in lengths)
            return "weights" if near_model >= majority else "differences"
        near_zero = sum(length.from_zero < CLEARLY_NEARER * length.from_model for length in lengths)
        if near_zero < majority:
            return "weights"
        self._has_seen_sign = True
        return "doubt" if self._has_own_step else "weights"

    def read_buffers(self, sent: SentModel, replies: Sequence[Reply], f: int) -> None:
        """Set `has_buffer_differences` for the rest of the run, once more than f replies have a negative variance."""
        if self.has_buffer_differences or not self.fixes_buffers:
            return
        variances = [name for name in find_variances(sent.arrays) if name in sent.buffers]
        negative = 0
        for reply in replies:
            negative += any(bool((reply.arrays[name] < 0).any()) for name in variances if name in reply.arrays)
        self.has_buffer_differences = negative > f

    def mark_differences(
        self, model: ServerModel, reading: Reading, replies: Sequence[Reply], f: int, keeps_buffers: bool
    ) -> None:
        """Set `model.differences` and `model.open_buffers` for this round.

        The former are the arrays whose replies hold differences. The latter are the buffers whose next values the
        strategy makes itself, from the median of the replies.
        """
        sent = model.sent
        differences = self.select_named_arrays(sent)
        open_buffers = differences.intersection(sent.buffers)
        if reading == "differences":
            differences = frozenset(sent.weights)
        if reading != "weights":
            self.read_buffers(sent, replies, f)
        takes_median = self.fixes_buffers and not self.has_buffer_differences
        if reading != "weights" and not takes_median:  # only the strategy knows what a buffer's reply is
            senders = Counter(name for reply in replies for name in reply.arrays)
            open_buffers = frozenset(name for name in sent.buffers if senders[name] > 2 * f)
        model.differences = differences
        model.open_buffers = frozenset() if keeps_buffers else open_buffers

    def choose_safe_reading(
        self, model: ServerModel, replies: Sequence[Reply], step: Aggregation, aggregate: Callable[[], Aggregation]
    ) -> tuple[Aggregation, Reading]:
        """Aggregate the replies again as differences, and return one of both results with its reading.

        `step` has read them as weights. It is returned if both results agree, and else the new one. `model.differences`
        is set to match.
        """
        sent = model.sent
        model.differences = frozenset(sent.weights)
        as_differences = aggregate()
        if not self.do_results_agree(sent, replies, step.value, as_differences.value):
            return as_differences, "differences"
        model.differences = frozenset()
        return step, "weights"

    def do_results_agree(self, sent: SentModel, replies: Sequence[Reply], update: Arrays, difference: Arrays) -> bool:
        """Return whether the results of both readings are at most the length of a usual reply apart."""
        if update.keys() != difference.keys():
            return False
        model, first, second = (_sample_arrays(sent, arrays) for arrays in (sent.arrays, update, difference))
        gap = _join(model, first) + _join(first, first) - _join(second, first)
        return _measure(gap) <= median(length.from_zero for length in _measure_replies(sent, replies))

    def record_result(self, sent: SentModel, update: Arrays, reading: Reading) -> None:
        """Keep a sample of the aggregated reply, to compare it with the model of the next round."""
        if reading == "differences":
            self._warn_once(sent)
        if not self._looks_for_signs:
            return
        reply = _sample_arrays(sent, update)
        model = {name: values for name, values in _sample_arrays(sent, sent.arrays).items() if name in reply}
        if reading != "differences":
            reply = {name: values + model[name] for name, values in reply.items()}
        self._last_round = {"model": model, "reply": reply}

    def _judge_server_step(self, current: Sample) -> None:
        """Find out from the model of this round how the app has used the aggregated reply of the last one."""
        last, self._last_round = self._last_round, {}
        names = last["model"]
        if not names or any(name not in current or current[name].shape != names[name].shape for name in names):
            return
        before, reply, after = (_join(sample, names) for sample in (last["model"], last["reply"], current))
        step, model_length = after - before, _measure(before)
        if not MIN_MODEL_SHARE * _measure(reply) < model_length:  # both readings gave the same
            return
        is_replaced = _measure(after - reply) < MAX_ROUNDING_SHARE * model_length
        if is_replaced or _is_only_along(step, reply - before, reply):
            self._server_takes = "weights"
            return
        if self._server_takes == "weights":  # never for good: in one round, attackers may have made both agree
            self._server_takes = "doubt"
        is_reply_short = _measure(reply) < CLEARLY_NEARER * _measure(reply - before)
        has_stayed = is_reply_short and _measure(step) < CLEARLY_NEARER * _measure(after - reply)
        if self._has_seen_sign and has_stayed and not self._has_optimizer:
            self._server_takes = "differences"
        if _is_only_along(step, reply, reply - before):
            self._server_takes = "differences"

    def _warn_once(self, sent: SentModel) -> None:
        if not self._has_warned:
            self._has_warned = True
            patterns = '"*"'
            on_buffers = ""
            if self.fixes_buffers and sent.buffers and not self.has_buffer_differences:
                patterns = _format_weight_patterns(sent)
                on_buffers = '. For differences of the buffers too, pass differences="*"'
            logger.warning(
                "aggregate_train: the replies seem to be differences or gradients, so Robust does not subtract the "
                "model from them. If that is right, pass differences=%s. If they are weights, pass differences=()%s",
                patterns,
                on_buffers,
            )

    def get_state(self) -> dict[str, Any]:
        """Return the entries for a checkpoint. A run without any sign of differences has none."""
        if not self._has_seen_sign and self._server_takes != "differences":
            return {}
        state: dict[str, Any] = {"server takes": self._server_takes, "last round": self._last_round}
        if self.has_buffer_differences:
            state["buffer differences"] = 1
        return {STATE_KEY: state}

    def set_state(self, saved: Mapping[str, Any]) -> None:
        if STATE_KEY in saved:
            self._has_seen_sign = True
            self._server_takes = saved[STATE_KEY]["server takes"]
            self._last_round = dict(saved[STATE_KEY]["last round"])
            self.has_buffer_differences = "buffer differences" in saved[STATE_KEY]


def _format_weight_patterns(sent: SentModel) -> str:
    """Return a value of `differences` that matches all weights, and no buffer."""
    patterns = []
    for name in sent.weights:
        ending = "." + name.rpartition(".")[2]
        if name.endswith(ending) and not any(buffer.endswith(ending) for buffer in sent.buffers):
            patterns.append("*" + glob.escape(ending))
        else:
            patterns.append(glob.escape(name))
    return repr(list(dict.fromkeys(patterns)))


def check_strategy_adds_replies(strategy: Any) -> None:
    """Raise SpecError if only Flower's own steps get the differences. They would take them for the next model."""
    if not wrapping.find_custom_step(strategy, (*wrapping.TRAIN_STEPS, "configure_train", "start")):
        raise SpecError(
            f"{type(strategy).__name__} treats the average of the replies as weights: add it to the model in an "
            "aggregate_train of your own, or let clients send weights and remove differences"
        )


@dataclass(frozen=True)
class _Lengths:
    """The distances of a reply from zero and from the sent model, on a sample of the coordinates."""

    from_zero: float
    from_model: float


def _measure_replies(sent: SentModel, replies: Sequence[Reply]) -> list[_Lengths]:
    """Return the lengths of the finite replies."""
    model, lengths = _sample_arrays(sent, sent.arrays), []
    for reply in replies:
        sample = _sample_arrays(sent, reply.arrays)
        values = _join(sample, sample)
        if math.isfinite(from_zero := _measure(values)):
            lengths.append(_Lengths(from_zero, _measure(values - _join(model, sample))))
    return lengths


def _sample_arrays(sent: SentModel, arrays: Arrays) -> dict[str, NDArray[Any]]:
    """Return the same coordinates of each weight among these arrays."""
    size = sum(sent.arrays[name].size for name in sent.weights)
    stride = -(-size // SAMPLE_COORDINATES) | 1  # odd, to vary the column of a matrix
    with np.errstate(invalid="ignore"):  # a signalling NaN
        return {name: arrays[name].flat[::stride].astype(np.float64) for name in sent.weights if name in arrays}


def _join(sample: Sample, names: Sample) -> NDArray[Any]:
    return np.concatenate([np.zeros(0), *(sample[name] for name in names)])


def _measure(vector: NDArray[Any]) -> float:
    with np.errstate(all="ignore"):
        return float(np.linalg.norm(vector))


def _is_only_along(step: NDArray[Any], one: NDArray[Any], other: NDArray[Any]) -> bool:
    """Return whether a step is a multiple of one vector, and clearly none of the other."""
    return _compute_sine(step, one) < MAX_SINE_ALONG and _compute_sine(step, other) > MIN_SINE_APART


def _compute_sine(one: NDArray[Any], other: NDArray[Any]) -> float:
    """Return the sine of the angle between two vectors; NaN if one is zero."""
    with np.errstate(all="ignore"):
        along = other * (one @ other) / (other @ other)
        return float(np.linalg.norm(one - along) / np.linalg.norm(one))


def _has_server_optimizer(strategy: Any) -> bool:
    classes = (base for layer in wrapping.list_nested_strategies(strategy) for base in type(layer).__mro__)
    return any(base.__name__ in SERVER_OPTIMIZERS and is_from_flower(base) for base in classes)
