"""The checks of `server_loss`, the function from a model to its loss on clean samples of the server."""

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from copy import deepcopy
from inspect import unwrap
from numbers import Integral
from typing import Any, ClassVar

import numpy as np
import torch

from byzflow.aggregation.rules.trusted_nodes import is_plain_mean
from byzflow.common.attributes import StoredPart
from byzflow.common.global_rngs import fork_global_rngs
from byzflow.common.type_hints import read_signature
from byzflow.engine.array_passes import Addresses, ModelLoss
from byzflow.errors import ArgumentError, SpecError
from byzflow.operators import Operator

SERVER_LOSS = "server_loss"
"""The name of the extra. It has this meaning only for an operator with `needs_server_loss`."""
MAX_VALIDATED, MAP_LOSSES = "max_validated", "map_losses"
MIN_VALIDATED = 2  # an effect is compared with the others'
Loss = Callable[[Any], Any]
GROWTH = 4
MAX_REVERSAL = GROWTH**4
NOISE_FACTOR = 1000
# An accuracy may rise by a smaller share, by chance.
CLEAR_RISE = 0.1
ROUNDING = 1e-5
CLEAR_POINTS, SLIGHT_POINTS, NO_RISE_POINTS = 4, 1, -2
DECISIVE_BALANCE = 2 * CLEAR_POINTS
# This is half of the relative gain for which an update is dropped.
MAX_JITTER = 1e-3
MAX_JITTER_OF_STEP = 0.02
HALF_PRECISION_BITS = {"bfloat16": 8, "float16": 11}
# So many different losses must use the last two bits of such a type. Exact numbers such as 0.25 have fewer.
MIN_ROUNDED_LOSSES = 3


def check_server_loss(
    operator: Operator,
    server_loss: Any,
    example: str = "loss_on_my_data",
    has_pool: bool = False,
    rule: str = "auto",
    option: str = SERVER_LOSS,
) -> None:
    """Raise SpecError if the aggregator needs the function and lacks it, or ignores it.

    In the messages, `option` takes a function such as `example`, and `rule` is an aggregator that uses one.
    """
    if server_loss is None:
        if operator.needs_server_loss:
            raise SpecError(f"{operator} needs the loss of a model on the server's data: pass {option}={example}")
    elif not operator.needs_server_loss:
        remedy = (
            f"remove {option}, or use {rule!r} {'with f > 0' if is_plain_mean(operator) else 'for the whole model'}"
        )
        raise SpecError(f"{operator} does not use a loss of the server: {remedy}")
    elif isinstance(server_loss, str) and has_pool:
        return  # the name of a function on a remote worker
    elif not callable(server_loss):
        raise ArgumentError(f"{option} must be a function from a model to a loss, got {type(server_loss).__name__}")
    elif _needs_two_arguments(server_loss):
        raise ArgumentError(
            f"{option} must take one argument, the model, and yours takes {read_signature(server_loss)!s:.100}, like "
            "Flower's evaluate_fn: pass a function that returns the loss as one number, on other data than the test set"
        )


def check_max_validated(operator: Operator, max_validated: Any) -> None:
    """Raise SpecError for a number that is out of range, or that the aggregator would ignore."""
    if max_validated is None:
        return
    if not isinstance(max_validated, Integral) or max_validated < MIN_VALIDATED:
        raise SpecError(f"max_validated must be an integer >= {MIN_VALIDATED}, got {max_validated!r:.80}")
    if MAX_VALIDATED not in operator.accepts:
        raise SpecError(f"{operator} ignores max_validated: remove it, or use 'auto' with server_loss")


def measure_loss(loss: Loss, argument: Any) -> float:
    """Return a finite loss, or else NaN. The global random generators keep their state."""
    with fork_global_rngs():
        return _read_number(loss(argument))


def _needs_two_arguments(function: Loss) -> bool:
    # A decorator may supply arguments, but those of torch, such as no_grad, do not.
    inner = unwrap(function, stop=lambda outer: getattr(outer, "__globals__", {}).get("__package__") != "torch.utils")
    try:
        parameters = read_signature(inner, follow_wrapped=False)
    except TypeError, ValueError:  # a built-in function
        return False
    try:
        parameters.bind(None)
    except TypeError:
        return len(parameters.parameters) > 1
    return False


class LossCheck(StoredPart):
    """Tests whether the loss rises for a damaged model, and repeats for the same one, until it has passed.

    The damage is a reversed step. It grows only while the loss does not clearly rise, because a model that overflows
    can end a CUDA process, or spoil running statistics. A test takes at most three calls.

    It changes no aggregate, or attackers could switch the validation off. A resumed run tests anew, because its
    function may have been corrected.
    """

    STORED: ClassVar = {
        "is_wrong": "is_wrong",
        "warning": "warning",
        "jitter_warning": "_jitter_warning",
        "balance": "_balance",
        "reversal": "_reversal",
        "first_peak": "_first_peak",
        "short_losses": "_short_losses",
    }
    is_wrong = False
    """Whether the loss has failed the test. `warning` then says how."""
    _option = SERVER_LOSS
    _balance = 0
    _reversal = 1  # in steps
    _first_peak = 0.0  # of a step
    _jitter_warning = ""
    _short_losses: Mapping[float, int] | None = {}  # their bits; None after a longer one

    def __init__(self, option: str = SERVER_LOSS) -> None:
        self.warning = ""
        self._option = option

    def record_digits(self, result: Any) -> None:
        """Note a result of the user's function, unless an earlier one had more digits than half precision."""
        if self._short_losses is None or math.isnan(loss := _read_number(result)):
            return
        numerator, _ = abs(loss).as_integer_ratio()
        bits = len(f"{numerator:b}".rstrip("0"))
        self._short_losses = {**self._short_losses, loss: bits} if bits <= HALF_PRECISION_BITS["float16"] else None

    def describe_rounding(self) -> str:
        """Return a warning if all results so far were rounded to half precision; otherwise ""."""
        counts = list((self._short_losses or {}).values())
        for dtype, bits in HALF_PRECISION_BITS.items():
            if sum(count >= bits - 1 for count in counts) >= MIN_ROUNDED_LOSSES and max(counts) <= bits:
                return (
                    f"{self._option} has only the digits of {dtype}, which hide the effect of one client: use "
                    "byzflow.ValidationLoss, or evaluate the model in float32."
                )
        return ""

    def wrap_loss(self, loss: Loss, operator: Operator) -> Loss:
        """Return the function for one round. If a test is due, its first call with a nonzero update includes that."""
        if not operator.parts[-1].declare_traits().allows_loss_test:
            return loss
        if self._balance >= DECISIVE_BALANCE:
            return loss
        return _TestedLoss(loss, self._test_loss)

    def _test_loss(self, loss: Loss, update: Any, peak: float) -> Any:
        """Return the loss after an update. That call is the last, since its model stays in the user's network."""
        with fork_global_rngs():
            result = _call_with_copy(loss, update, deepcopy)  # the function may change its argument
        usual = _read_number(result)
        if math.isnan(usual):
            return result
        self._first_peak = self._first_peak or peak
        reversed_loss = self._reverse_step(loss, update, peak)
        damaged = reversed_loss
        is_last_resort = self._reversal >= MAX_REVERSAL
        if not self._record_rise(usual, damaged):
            if not is_last_resort:
                damaged = self._reverse_step(loss, update, peak)
                self._record_rise(usual, damaged)
            elif not _has_risen(usual, damaged):  # a tiny step does no damage, nor does the reversal of an attack
                noise_loss = _compute_damaged_loss(loss, update, _make_noise)
                if _has_clearly_risen(usual, noise_loss):  # noise may beat an accuracy that is still at chance
                    self._record_rise(usual, noise_loss)
                damaged = min(damaged, noise_loss)
        result = loss(update)
        self._compare_repeated(usual, _read_number(result), reversed_loss)
        if self._balance > 0:
            self.is_wrong = False
            self.warning = self._jitter_warning
        elif is_last_resort and self._balance == -DECISIVE_BALANCE and not self.is_wrong:
            self.is_wrong = True
            self.warning = _describe_wrong_loss(self._option, usual, damaged)
        return result

    def _record_rise(self, usual: float, damaged: float) -> bool:
        """Add a damaged model's points, and return whether its loss rose clearly. Otherwise the damage grows."""
        if _has_clearly_risen(usual, damaged):
            self._balance = max(self._balance, 0) + CLEAR_POINTS
            return True
        points = SLIGHT_POINTS if _has_risen(usual, damaged) else NO_RISE_POINTS
        self._balance = max(self._balance + points, -DECISIVE_BALANCE)
        self._reversal = min(GROWTH * self._reversal, MAX_REVERSAL)
        return False

    def _reverse_step(self, loss: Loss, update: Any, peak: float) -> float:
        """Return the loss for the present damage. That does not grow with the steps, as in a warm-up."""
        factor = max(1.0, self._reversal * min(1.0, self._first_peak / peak))
        return _compute_damaged_loss(loss, update, lambda array: (-factor * array)[...])  # keeps a 0-d array

    def _compare_repeated(self, first: float, second: float, reversed_loss: float) -> None:
        step_effect = abs(reversed_loss - first) / 2
        tolerance = max(min(MAX_JITTER * abs(first), MAX_JITTER_OF_STEP * step_effect), ROUNDING * abs(first))
        if abs(first - second) > tolerance and not self._jitter_warning:
            self._jitter_warning = (
                f"{self._option} gave {first:.6g} and {second:.6g} for the same model, so healthy updates may be "
                "dropped by chance: evaluate the same samples each time, with a seeded split, and without shuffling "
                "or dropout."
            )


class _TestedLoss(ModelLoss):
    """A round's loss, with one test."""

    def __init__(self, loss: Loss, test: Callable[[Loss, Any, float], Any]) -> None:
        self._loss = loss
        self._test = test
        self._is_due = True
        self.can_write = False

    def __call__(self, update: Any) -> Any:
        peak = _measure_peak(update) if self._is_due else 0.0
        if not peak:
            return self._loss(update)
        result = self._test(self._loss, update, peak)
        self._is_due = False
        self.can_write = isinstance(self._loss, ModelLoss)
        return result

    def evaluate_written(self, names: Sequence[str], write: Callable[[Addresses, Addresses], None]) -> Any:
        assert isinstance(self._loss, ModelLoss)
        return self._loss.evaluate_written(names, write)


class _ChangedArrays(Mapping[str, Any]):
    """Computes each array when it is read, which saves the memory of a model."""

    def __init__(self, arrays: Mapping[str, Any], change: Callable[[Any], Any]) -> None:
        self._arrays = arrays
        self._change = change

    def __getitem__(self, name: str) -> Any:
        return self._change(self._arrays[name])

    def __contains__(self, name: object) -> bool:
        return name in self._arrays

    def __iter__(self) -> Iterator[str]:
        return iter(self._arrays)

    def __len__(self) -> int:
        return len(self._arrays)


def _call_with_copy(loss: Loss, update: Any, change: Callable[[Any], Any]) -> Any:
    if not isinstance(update, Mapping):
        return loss(change(update))
    arrays = _ChangedArrays(update, change)
    return loss(arrays if isinstance(loss, ModelLoss) else dict(arrays))


def _has_risen(usual: float, damaged: float) -> bool:
    return damaged > usual + ROUNDING * abs(usual)


def _has_clearly_risen(usual: float, damaged: float) -> bool:
    return math.isnan(damaged) or damaged > usual + CLEAR_RISE * max(abs(usual), 1)


def _describe_wrong_loss(option: str, usual: float, damaged: float) -> str:
    cause = "It may ignore its argument, so validation protects nothing: load the weights that it receives"
    if damaged < usual - ROUNDING * abs(usual):
        cause = "It may be a score such as accuracy, which reverses the defence: use a value where lower is better"
    values = f"it is {usual:.4g} after the round's step, and {damaged:.4g} for a damaged model"
    return (
        f"{option} does not behave like a loss: {values}. {cause}, and train again. "
        "Its exclusions are no evidence of a fault."
    )


def _measure_peak(update: Any) -> float:
    arrays = update.values() if isinstance(update, Mapping) else [update]
    return max((float(abs(array).max()) for array in arrays if 0 not in array.shape), default=0.0)


def _compute_damaged_loss(loss: Loss, update: Any, damage: Callable[[Any], Any]) -> float:
    with fork_global_rngs(), np.errstate(all="ignore"):
        try:
            return _read_number(_call_with_copy(loss, update, damage))
        except Exception:  # a correct function may refuse such a model
            return math.nan


def _make_noise(array: Any) -> Any:
    """Return an array of the same kind with random signs, and a magnitude of at least 1.

    Its zeros stay, also in a flat model, or a loss that reads only frozen arrays would pass.
    """
    if not array.any():
        return deepcopy(array)
    noise = np.random.default_rng(0).standard_normal(array.shape, np.float32)
    np.copysign(max(1.0, NOISE_FACTOR * float(abs(array).max())), noise, out=noise)
    if isinstance(array, torch.Tensor):
        return torch.from_numpy(noise).to(array).masked_fill_(array == 0, 0)
    np.putmask(noise, array == 0, 0)
    return noise.astype(array.dtype, copy=False)


def _read_number(result: Any) -> float:
    """Return a finite number, or else NaN. The aggregator reports an invalid result."""
    try:
        number = float(result.item() if hasattr(result, "item") else np.asarray(result).item())
    except TypeError, ValueError, RuntimeError:
        return math.nan
    return number if math.isfinite(number) else math.nan
