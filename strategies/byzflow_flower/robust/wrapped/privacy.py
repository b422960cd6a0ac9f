"""Flower's wrappers for differential privacy: the one combination whose guarantee holds. All others are refused.

Flower's noise is made for a mean that one of n clients moves by at most the clipping norm / n. Only "clipping | mean"
with a fixed divisor is such a mean, and only if the strategy inside the wrapper leaves it unchanged. The noise comes
from the system's generator, because Flower would take NumPy's, which is not cryptographic and which any code of the app
may seed.
"""

import inspect
import json
import os
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from logging import getLogger
from typing import Any

import numpy as np
import torch
from flwr.app import ArrayRecord
from flwr.serverapp.strategy import FedAvg
from numpy.typing import NDArray

import byzflow
from byzflow.engine.result import Aggregation
from byzflow.errors import CheckpointError, SpecError
from byzflow.registry.auto import expand_auto, names_auto
from byzflow_flower.arrays.npy import encode_array
from byzflow_flower.internals import CHECK_REPLIES_STEP, NOISE_STEP
from byzflow_flower.robust.wrapped.metric_functions import is_from_flower
from byzflow_flower.robust.wrapped.wrapping import list_nested_strategies

logger = getLogger("flwr")  # Flower's own
DOES_NOT_HOLD = "Flower's privacy guarantee does not hold"
VALIDATORS_SEE_UPDATES = (
    "ClientLoss sends models without noise, from which a validator can compute other clients' updates: remove it, or "
    "the server-side differential privacy"
)
WRAPPER_NAMES = ("DifferentialPrivacy", "DPFedAvg")


def is_privacy_wrapper(strategy: object) -> bool:
    """Return whether a strategy is one of Flower's wrappers for differential privacy, of either API."""
    return any(is_from_flower(base) and base.__name__.startswith(WRAPPER_NAMES) for base in type(strategy).__mro__)


def find_privacy_wrappers(strategy: object) -> list[Any]:
    return [inner for inner in list_nested_strategies(strategy) if is_privacy_wrapper(inner)]


def find_noisy_wrappers(strategy: object) -> list[Any]:
    return [wrapper for wrapper in find_privacy_wrappers(strategy) if wrapper.noise_multiplier]


@dataclass(frozen=True)
class ServerNoise:
    """A wrapper of the Message API with fixed clipping, whose guarantee `Robust` keeps true."""

    wrapper: Any

    @property
    def clients(self) -> int:
        """The number of clients for which the noise is made."""
        return int(self.wrapper.num_sampled_clients)

    def check_aggregator(self, operator: byzflow.Operator, options: Sequence[str] = ()) -> None:
        """Raise SpecError unless the aggregator is the proven one. `options` are settings that would change it."""
        _check_wrapper(self.wrapper, operator)
        if options or operator.parts != byzflow.parse(_format_proven_aggregator(self.wrapper)).parts:
            raise SpecError(
                f"{DOES_NOT_HOLD} with {' and '.join(options) or operator}: {_describe_remedies(self.wrapper)}"
            )

    def divide_by_sampled(self, step: Aggregation, num_replies: int, num_sampled: int) -> Aggregation:
        """Return the mean of these replies as a mean of all sampled clients, in which the others count as zero."""
        share = (num_replies - len(step.rejected)) / max(self.clients, num_sampled)
        update = {name: np.asarray(values * share, values.dtype) for name, values in step.value.items()}
        return replace(step, value=update, weights=None if step.weights is None else step.weights * share)

    @contextmanager
    def replace_generator(self) -> Iterator[None]:
        """Let the wrapper add noise from the system's generator, unless the app has its own step for the noise."""
        with ExitStack() as stack:
            if is_from_flower(getattr(self.wrapper, NOISE_STEP, None)):
                setattr(self.wrapper, NOISE_STEP, self._add_noise)
                stack.callback(delattr, self.wrapper, NOISE_STEP)
            yield

    def _add_noise(self, arrays: ArrayRecord) -> ArrayRecord:
        deviation = float(self.wrapper.noise_multiplier * self.wrapper.clipping_norm / self.clients)
        noisy = ArrayRecord()
        for name, array in arrays.items():
            values = array.numpy()
            noise = deviation * draw_system_normals(values.size).reshape(values.shape)
            noisy[name] = encode_array(np.asarray(values + noise, values.dtype))
        logger.info("aggregate_train: central DP noise with %.4f stdev added, from the system's generator", deviation)
        return noisy

    @property
    def _accountant(self) -> Any:
        return getattr(self.wrapper, "accountant", None)

    def dump_accountant(self) -> str | None:
        return None if self._accountant is None else json.dumps(self._accountant.state_dict())

    def restore_accountant(self, state: str | None, file: object) -> None:
        """Give the accountant the state of a checkpoint. Raises CheckpointError if it has none, or another one's."""
        if self._accountant is None:
            return
        if not state:
            raise CheckpointError(
                f"{file} holds no privacy accountant, so the epsilon of its rounds is unknown: use another folder"
            )
        try:
            self._accountant.load_state_dict(json.loads(state))
        except ValueError as error:
            raise CheckpointError(
                f"{file} holds another privacy accountant ({error}): use its PrivacyConfig, or another folder"
            ) from None


def draw_system_normals(count: int) -> NDArray[np.float64]:
    """Return standard normal numbers from the system's generator."""
    total = np.zeros(count)
    for _ in range(4):  # a sum hides the gaps between floats, as in the secure_mode of Opacus
        uniform = ((np.frombuffer(os.urandom(8 * count), np.uint64) >> 12) + 0.5) / 2**52
        total += torch.special.ndtri(torch.from_numpy(uniform)).numpy()
    return total / 2


def choose_private_aggregator(strategy: object, aggregator: Any, has_f: bool) -> Any:
    """Return the aggregator of `Robust`. Around a wrapper with noise, "auto" is the chain that keeps its guarantee.

    Raises SpecError if f is given then, because that chain has none.
    """
    noisy = find_noisy_wrappers(strategy)
    if not noisy or not names_auto(aggregator):
        return aggregator
    for wrapper in noisy:
        _check_wrapper(wrapper, aggregator)
    chain = _format_proven_aggregator(noisy[0])
    if has_f:
        raise SpecError(
            f"with noise at the server, auto selects {chain!r}, the only chain with a valid epsilon. It limits each "
            "client, and has no f: remove f and fraction"
        )
    logger.info("%s", f'the aggregator "auto" selects {chain}, which preserves the privacy guarantee')
    return expand_auto(aggregator, chain, f=1)


def find_server_noise(strategy: object, operator: byzflow.Operator, options: Sequence[str]) -> ServerNoise | None:
    """Return the wrapper in a strategy that adds noise, or None. Raises SpecError if its guarantee would not hold.

    `options` are the settings of `Robust` under which no guarantee holds.
    """
    noise = None
    for wrapper in find_noisy_wrappers(strategy):
        noise = ServerNoise(wrapper)
        noise.check_aggregator(operator, options)
        logger.info(
            "The noise covers the model alone: metrics, the log and the audit reveal facts about single clients"
        )
        logger.info("Each malicious client moves a step by up to %g / %d", wrapper.clipping_norm, noise.clients)
    return noise


def describe_false_guarantee(wrapper: Any, aggregator: object) -> str:
    if _can_keep_guarantee(wrapper) and (step := _find_step_before_noise(wrapper)):
        return (
            f"{DOES_NOT_HOLD} with {step}, which gets the mean before the noise is added: put FedAvg or FedProx "
            "inside the wrapper, and save models in the evaluate_fn of start"
        )
    return f"{DOES_NOT_HOLD} with {aggregator} around {type(wrapper).__name__}: {_describe_remedies(wrapper)}"


def refuse_outer_wrapper(strategy: object) -> None:
    """Raise SpecError if a wrapper with noise is among the callers, and is not inside `strategy`."""
    inner = [vars(wrapper) for wrapper in find_privacy_wrappers(strategy)]  # a loop runs on a view with this state
    frame = inspect.currentframe()
    while frame := frame and frame.f_back:
        caller: Any = frame.f_locals.get("self") if "self" in frame.f_code.co_varnames else None
        if is_privacy_wrapper(caller) and caller.noise_multiplier and not any(vars(caller) is state for state in inner):
            problem = f"{DOES_NOT_HOLD} with Robust inside {type(caller).__name__}"
            raise SpecError(f"{problem}: put Robust outside, and {_describe_remedies(caller)}")


@contextmanager
def allow_zero_step(wrappers: Sequence[Any]) -> Iterator[None]:
    """Let the wrappers take a step of exactly zero, without any change to the step.

    Flower scales it by min(1, clipping norm / its norm). For a NumPy number, that division gives Inf and no error.
    """
    clipping = [wrapper for wrapper in wrappers if hasattr(wrapper, "clipping_norm")]
    for wrapper in clipping:
        wrapper.clipping_norm = np.float64(wrapper.clipping_norm)
    try:
        with np.errstate(divide="ignore" if clipping else None):
            yield
    finally:
        for wrapper in clipping:
            wrapper.clipping_norm = float(wrapper.clipping_norm)


def _check_wrapper(wrapper: Any, aggregator: object) -> None:
    if not _can_keep_guarantee(wrapper) or _find_step_before_noise(wrapper):
        raise SpecError(describe_false_guarantee(wrapper, aggregator))


def _find_step_before_noise(wrapper: Any) -> str:
    """Return a method of the wrapper's strategy that is not FedAvg's own and gets the mean without noise, or "".

    A server optimizer lengthens one client's share of that mean, and a method that saves it publishes it.
    """
    inner = wrapper.strategy
    for name in ("aggregate_train", CHECK_REPLIES_STEP):
        if name in vars(inner) or getattr(type(inner), name, None) is not getattr(FedAvg, name):
            return f"{type(inner).__name__}.{name}"
    return ""


def _can_keep_guarantee(wrapper: Any) -> bool:
    """Adaptive clipping needs each client's own norm, and the older API cannot be given replies of missing clients."""
    bases = type(wrapper).__mro__
    return any(base.__module__.startswith("flwr.serverapp.") and "FixedClipping" in base.__name__ for base in bases)


def _format_proven_aggregator(wrapper: Any) -> str:
    return f"clipping(c={float(wrapper.clipping_norm)}) | mean"


def _describe_remedies(wrapper: Any) -> str:
    remedy = "fixed clipping of flwr.serverapp inside Robust(wrapper)"
    if _can_keep_guarantee(wrapper):
        remedy = f"{_format_proven_aggregator(wrapper)!r} alone"
    return f"use {remedy}, or add the noise at the sites with Opacus"
