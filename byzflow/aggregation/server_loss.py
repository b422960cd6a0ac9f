"""The checks of `server_loss`, the function from a model to its loss on clean samples of the server."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from inspect import signature, unwrap
from typing import Any

import numpy as np
import torch

from byzflow.common.global_rngs import fork_global_rngs
from byzflow.errors import ArgumentError, SpecError
from byzflow.operators import Operator
from byzflow.verdicts.rounds import WRONG_LOSS

SERVER_LOSS = "server_loss"
"""The name of the extra. It has this meaning only for an operator with `needs_server_loss`."""
Loss = Callable[[Any], Any]
TEST_INTERVAL_ROUNDS = 5  # after as many first rounds, in which a score may still be at chance
REVERSAL_FACTOR, NOISE_FACTOR = -100, 1000  # of the round's step
MIN_RISE = 1e-6  # of the loss; smaller changes are rounding errors
MIN_FAILURES, MAX_FAILURES = 2, 5  # each passed test takes one back


def check_server_loss(operator: Operator, server_loss: Any, example: str = "loss_on_my_data") -> None:
    """Raise SpecError if the aggregator needs the function and lacks it, or ignores it. `example` stands for one."""
    if server_loss is None:
        if operator.needs_server_loss:
            raise SpecError(f"{operator} needs the loss of a model on the server's data: pass server_loss={example}")
    elif not operator.needs_server_loss:
        fix = "remove server_loss, or use 'auto' with f > 0, or 'loss_selection(progress=true)'"
        raise SpecError(f"{operator} does not use a loss of the server: {fix}")
    elif not callable(server_loss):
        raise ArgumentError(f"server_loss must be a function from a model to a loss, got {type(server_loss).__name__}")
    elif _needs_two_arguments(server_loss):
        raise ArgumentError(
            f"server_loss must take one argument, the model, and yours takes {signature(server_loss)!s:.100}, like "
            "Flower's evaluate_fn: pass a function that returns the loss as one number, on other data than the test set"
        )


def _needs_two_arguments(function: Loss) -> bool:
    # A decorator may supply arguments, but those of torch, such as no_grad, do not.
    inner = unwrap(function, stop=lambda outer: getattr(outer, "__globals__", {}).get("__package__") != "torch.utils")
    try:
        parameters = signature(inner, follow_wrapped=False)
    except (TypeError, ValueError):  # a built-in function
        return False
    try:
        parameters.bind(None)
    except TypeError:
        return len(parameters.parameters) > 1
    return False


class LossCheck:
    """Tests now and then whether the loss rises for a damaged model. `warning` has the result, or is empty.

    It changes no aggregate, or attackers could switch the validation off. A resumed run tests anew, because its
    function may have been corrected.
    """

    def __init__(self) -> None:
        self.warning = ""
        self._rounds = 0
        self._failures = 0

    def wrap_loss(self, loss: Loss, operator: Operator) -> Loss:
        """Return the function for one round. If a test is due, its first call includes that."""
        if not getattr(operator.parts[-1], "harm_tolerance", 0):  # the others' documented calls leave no room for it
            return loss
        self._rounds += 1
        is_early = self._rounds <= TEST_INTERVAL_ROUNDS
        is_due = is_early or self._failures > 0 or self._rounds % TEST_INTERVAL_ROUNDS == 0

        def compute_loss(update: Any) -> Any:
            nonlocal is_due
            if not is_due:
                return loss(update)
            result = self._test_loss(loss, update)
            is_due = False
            return result

        return compute_loss

    def _test_loss(self, loss: Loss, update: Any) -> Any:
        """Return the loss after an update. That call is the last, since its model stays in the user's network."""
        damaged = _compute_damaged_loss(loss, update, lambda array: REVERSAL_FACTOR * array)
        with fork_global_rngs():
            result = loss(update)
        usual = _read_number(result)
        rounding = MIN_RISE * abs(usual)
        if damaged <= usual + rounding:  # a tiny step does no damage, nor does the reversal of an attack
            damaged = _compute_damaged_loss(loss, update, _make_noise)
            result = loss(update)
        if not damaged <= usual + rounding:  # NaN counts as a rise
            self._failures = max(self._failures - 1, 0)
            if not self._failures:
                self.warning = ""
            return result
        self._failures = min(self._failures + 1, MAX_FAILURES)
        if self._failures >= MIN_FAILURES and not self.warning:
            cause = "It may ignore its argument, so validation protects nothing: load the weights that it receives"
            if damaged < usual - rounding:
                cause = (
                    "It may be a score such as accuracy, which reverses the defence: use a value where lower is better"
                )
            values = f"it is {usual:.4g} after the round's step, and {damaged:.4g} for a damaged model"
            self.warning = (
                f"{WRONG_LOSS}: {values}. {cause}, and train again. Its exclusions are no evidence of a fault."
            )
        return result


def _compute_damaged_loss(loss: Loss, update: Any, damage: Callable[[Any], Any]) -> float:
    with fork_global_rngs(), np.errstate(all="ignore"):
        try:
            if isinstance(update, Mapping):
                return _read_number(loss({name: damage(array) for name, array in update.items()}))
            return _read_number(loss(damage(update)))
        except Exception:  # a correct function may refuse such a model
            return math.nan


def _make_noise(array: Any) -> Any:
    """Return an array of the same kind with random signs, and a magnitude of at least 1."""
    if 0 in array.shape:
        return array
    noise = np.random.default_rng(0).standard_normal(array.shape, np.float32)
    np.copysign(max(1.0, NOISE_FACTOR * float(abs(array).max())), noise, out=noise)
    if isinstance(array, torch.Tensor):
        return torch.from_numpy(noise).to(array)
    return noise.astype(array.dtype, copy=False)


def _read_number(result: Any) -> float:
    """Return a finite number, or else NaN. The aggregator reports an invalid result."""
    try:
        number = float(result.item() if hasattr(result, "item") else result)
    except (TypeError, ValueError, RuntimeError):
        return math.nan
    return number if math.isfinite(number) else math.nan
