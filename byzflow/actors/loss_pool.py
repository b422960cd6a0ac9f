"""The option `pool` of a server with `server_loss`: the aggregator stays in the server, and workers compute losses."""

import pickle
import random
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from typing import Any, NamedTuple
from uuid import uuid4
from weakref import WeakKeyDictionary

import numpy as np
import torch

from byzflow.actors.allowlist import EXCLUSIVE
from byzflow.actors.backend import Backend
from byzflow.actors.calls import map_concurrently
from byzflow.actors.host import Host, here
from byzflow.actors.pool import ActorPool
from byzflow.actors.round_pool import RoundPool
from byzflow.actors.subtask import SubTask
from byzflow.actors.thread import ThreadBackend
from byzflow.aggregation.validation.server_loss import Loss
from byzflow.aggregation.validation_loss import ValidationLoss
from byzflow.common.global_rngs import borrow_global_rngs, fork_global_rngs
from byzflow.errors import ArgumentError, SpecError, format_error
from byzflow.operators import Operator
from byzflow.transport.objects import pickle_code, pickle_whole

MAX_KEPT_LOSSES = 8  # on a worker, which may outlive many servers
_kept_losses: WeakKeyDictionary[Host, dict[str, Loss]] = WeakKeyDictionary()


class LossPool(RoundPool):
    """Each worker gets its own copy of the loss once. A remote one accepts no code, so it has the loss by name."""

    def __init__(self, pool: str | ActorPool, operator: Operator, loss: Loss | str) -> None:
        self._loss = loss
        self._key = uuid4().hex
        super().__init__(pool, operator)

    def __getstate__(self) -> dict[str, Any]:
        return super().__getstate__() | {"own": (self._loss, self._has_threads, self._may_overlap)}

    def __setstate__(self, state: dict[str, Any]) -> None:
        super().__setstate__({name: value for name, value in state.items() if name != "own"})
        self._loss, self._has_threads, self._may_overlap = state["own"]
        self._key = uuid4().hex

    def start(self, operator: Operator) -> None:
        """Start the workers, and check that they can load the loss."""
        self._run(self._start_workers)

    def compute_losses(self, models: Iterable[Any], on_result: Callable[[Any], None]) -> list[Any]:
        """Return the loss of each model. A model is drawn only when a worker is free for it."""
        with fork_global_rngs():  # threads draw from this process's generators
            states = _get_rng_states()
            results: list[Any] = self._run(partial(self._compute_losses, models, on_result, states))
            if _get_rng_states() != states:
                self._may_overlap = not self._has_threads
        return results

    def _check_workers(self, operator: Operator, backends: list[Backend]) -> None:
        is_named = isinstance(self._loss, str)
        for backend in backends:
            if backend.trusted and is_named:
                raise SpecError(
                    f"{backend.scheme}: workers need server_loss as a function, got the name {self._loss!r}"
                )
            if not backend.trusted and not is_named:
                raise SpecError(
                    f"{backend.scheme}:// workers accept no code, so server_loss must be the name of a function in "
                    'their group byzflow.remote, such as "mypackage.validation:loss"'
                )
        self._has_threads = any(isinstance(backend, ThreadBackend) for backend in backends)
        # A copy of a function may still use a global model, which threads would share.
        self._may_overlap = not self._has_threads or isinstance(self._loss, ValidationLoss)

    async def _start_workers(self) -> None:
        await self._pool.start()
        if not isinstance(self._loss, str):
            arguments = self._key, self._pickle_loss()
            await self._pool.run_many(SubTask(_keep_loss, arguments, affinity=name) for name in self._pool.workers)

    async def _compute_losses(
        self, models: Iterable[Any], on_result: Callable[[Any], None], states: bytes
    ) -> list[Any]:
        async def compute_and_report(model: Any) -> Any:
            result = await self._compute_loss(model, states)
            on_result(result)
            return result

        return await map_concurrently(compute_and_report, models, self._pool.size if self._may_overlap else 1)

    async def _compute_loss(self, model: Any, states: bytes) -> Any:
        make_task = partial(SubTask, name="server_loss", max_retries=self._pool.size)  # all may have died unnoticed
        if isinstance(self._loss, str):
            name = EXCLUSIVE + self._loss  # the workers of an actor server are threads, which share its model
            return await self._pool.run_subtask(make_task(name, [_convert_record(model)]))  # type: ignore[arg-type]
        if not self._has_threads:  # each array of its own would cost further messages
            model = np.frombuffer(pickle_whole(model), np.uint8)
        arguments = self._key, model, not self._has_threads, states
        result = await self._pool.run_subtask(make_task(_call_loss, arguments))
        if isinstance(result, _LacksLoss):
            task = make_task(_call_loss, [*arguments, self._pickle_loss()], affinity=result.worker)
            return await self._pool.run_subtask(task)
        return result

    def _pickle_loss(self) -> bytes:
        try:
            return pickle_code(self._loss)
        except Exception as error:
            problem = f"server_loss cannot be copied to the workers ({format_error(error)})"
            raise ArgumentError(f"{problem}: use a byzflow.ValidationLoss, or remove pool") from None


def make_pool(pool: str | ActorPool, operator: Operator, loss: Loss | str | None) -> RoundPool:
    """Return a server's pool, which computes the losses if there are any, and otherwise aggregates."""
    return RoundPool(pool, operator) if loss is None else LossPool(pool, operator, loss)


def unpack_pool(state: dict[str, Any], loss: Loss | str | None) -> RoundPool:
    """Return a pool from the `__getstate__` of one that `make_pool` has made."""
    pool = object.__new__(RoundPool if loss is None else LossPool)
    pool.__setstate__(state)
    return pool


class _LacksLoss(NamedTuple):
    worker: str


def _keep_loss(key: str, pickled: bytes) -> None:
    losses = _kept_losses.setdefault(here(), {})
    losses[key] = pickle.loads(pickled)  # these are the bytes of the worker's owner
    if len(losses) > MAX_KEPT_LOSSES:
        del losses[next(iter(losses))]


def _call_loss(key: str, model: Any, is_packed: bool, states: bytes, pickled: bytes = b"") -> Any:
    if pickled:
        _keep_loss(key, pickled)
    loss = _kept_losses.get(here(), {}).get(key)
    if loss is None:
        return _LacksLoss(here().name)
    _set_rng_states(states)  # as in the server's own call
    with borrow_global_rngs():
        return loss(pickle.loads(model) if is_packed else model)


def _convert_record(model: Any) -> Any:
    """Return a model as plain data for the wire. Flower's record becomes a state dict."""
    if isinstance(model, Mapping) and not isinstance(model, dict):
        return {name: torch.from_numpy(array.numpy()) for name, array in model.items()}
    return dict(model) if isinstance(model, dict) else model


def _get_rng_states() -> bytes:
    """Return the states of the generators on the CPU, for `_set_rng_states` in a worker of this process."""
    return pickle.dumps((torch.get_rng_state().numpy(), np.random.get_state(), random.getstate()))


def _set_rng_states(states: bytes) -> None:
    torch_state, numpy_state, python_state = pickle.loads(states)
    torch.set_rng_state(torch.from_numpy(torch_state))
    np.random.set_state(numpy_state)
    random.setstate(python_state)
