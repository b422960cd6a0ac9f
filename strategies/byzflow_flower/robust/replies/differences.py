"""Replies that hold differences or gradients, as in SCAFFOLD, in place of weights.

Such a reply is the update itself. If the sent model were subtracted from it, each aggregator that limits the length of
updates would allow attackers the length of the whole model.

Only the option `differences` names such arrays. Without it, replies are weights, and the run is refused if they lie far
nearer to zero than to the sent model.
"""

import glob
from collections.abc import Sequence
from fnmatch import fnmatchcase
from typing import Any, ClassVar

import numpy as np
from numpy.typing import NDArray

from byzflow.common.attributes import StoredPart
from byzflow.errors import FederationError, SpecError
from byzflow_flower.arrays.sent_model import Arrays, SentModel
from byzflow_flower.robust.replies.validation import Reply
from byzflow_flower.robust.wrapped import wrapping
from byzflow_flower.robust.wrapped.metric_functions import is_from_flower

SAMPLE_COORDINATES = 2048
CLEARLY_NEARER = 0.5  # the ratio of two distances
# After a model of zeros, differences lie near the model for a round or two.
CHECKED_ROUNDS = 3
# These strategies take small steps towards the aggregated weights.
SERVER_OPTIMIZERS = ("FedOpt", "FedAvgM")


class ReplyReader(StoredPart):
    """Knows which arrays of the replies hold differences. `patterns` is the option `differences` of `Robust`."""

    STORED: ClassVar = {"rounds_to_check": "_rounds_to_check"}

    def __init__(self, patterns: Sequence[str] | None, strategy: Any) -> None:
        self.patterns = patterns
        self._rounds_to_check = CHECKED_ROUNDS
        has_own_step = bool(wrapping.find_custom_step(strategy, wrapping.TRAIN_STEPS))
        if patterns is not None or (_has_server_optimizer(strategy) and not has_own_step):
            self._rounds_to_check = 0

    def prepare_start(self, strategy: Any) -> None:
        """Raise SpecError if only Flower's own steps get differences. They take each average for the next model."""
        if wrapping.find_custom_step(strategy, (*wrapping.TRAIN_STEPS, "configure_train", "start")):
            return
        if self.patterns:
            raise SpecError(
                f"{type(strategy).__name__} treats the average of the replies as weights: add it to the model in an "
                "aggregate_train of your own, or let clients send weights and remove differences"
            )
        self._rounds_to_check = 0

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

    def check_replies(self, sent: SentModel, replies: Sequence[Reply], f: int, has_loss: bool) -> bool:
        """Raise FederationError if most replies, and more than f, look like differences that nobody has declared.

        So f clients can neither cause the refusal, nor prevent it among 2f + 1 by replies that look like weights.
        Only rounds whose replies clearly look like weights count as checked. Beside a tiny model, both look alike.
        Return False if most replies look like differences, but f clients could have sent them: the round is refused.
        """
        if not self._rounds_to_check:
            return True
        near_zero = near_model = 0
        for reply in replies:
            from_zero, from_model = _measure_distances(sent, reply.arrays)
            near_zero += from_zero < CLEARLY_NEARER * from_model
            near_model += from_model < CLEARLY_NEARER * from_zero
        half = len(replies) // 2  # any minority may have gross faults, such as a model of zeros
        if near_zero > max(f, half):
            raise FederationError(
                f"{near_zero} of {len(replies)} replies look like differences or gradients. "
                f"{_describe_answers(sent, has_loss)}"
            )
        if near_model > half:
            self._rounds_to_check -= 1
        return near_zero <= half


def _describe_answers(sent: SentModel, has_loss: bool) -> str:
    answer = 'If they are, pass differences="*" to Robust'
    if sent.buffers:
        answer += f", or differences={_format_weight_patterns(sent)} if clients send the values of their buffers"
    if has_loss:
        answer += "; for gradients, also remove server_loss, which adds them to the model"
    return f"{answer}. If they are weights, pass differences=()"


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


def _measure_distances(sent: SentModel, arrays: Arrays) -> tuple[float, float]:
    """Return how far a reply is from zero and from the sent model, on a sample of the weights. Both may be NaN."""
    size = sum(sent.arrays[name].size for name in sent.weights)
    stride = -(-size // SAMPLE_COORDINATES) | 1  # odd, to vary the column of a matrix
    names = [name for name in sent.weights if name in arrays]

    def take_sample(source: Arrays) -> NDArray[np.float64]:
        return np.concatenate([np.zeros(0), *(source[name].flat[::stride] for name in names)])

    with np.errstate(all="ignore"):
        values = take_sample(arrays)
        return float(np.linalg.norm(values)), float(np.linalg.norm(values - take_sample(sent.arrays)))


def _has_server_optimizer(strategy: Any) -> bool:
    classes = (base for layer in wrapping.list_nested_strategies(strategy) for base in type(layer).__mro__)
    return any(base.__name__ in SERVER_OPTIMIZERS and is_from_flower(base) for base in classes)
