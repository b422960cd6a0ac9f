"""The global random generators of torch, numpy and Python, which users' code draws from, and seeds by name."""

import random
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from contextvars import ContextVar
from threading import RLock

import numpy as np
import torch

from byzflow.common.devices import is_started, list_gpu_kinds, list_started_gpus
from byzflow.common.torch_internals import keep_queued_seeds

_GLOBAL_RNG_LOCK = RLock()  # other threads would draw from the same generators
_BORROWED_LOCK: ContextVar[RLock] = ContextVar("byzflow_rng_lock")


def derive_seed(seed: int, name: str, count: int) -> int:
    """Return a seed below 2^63 for each (seed, name, count)."""
    mixed = seed
    for word in (*name.encode(), count):
        mixed = (mixed * 6364136223846793005 + word + 1442695040888963407) % 2**63
    return mixed


@contextmanager
def fork_global_rngs(gpus: Sequence[torch.device] | None = None) -> Iterator[None]:
    """Restore the global generators of torch, numpy and Python after the block. One thread at a time can be in it.

    `gpus` are all GPUs or none. By default their generators are restored too, and no GPU is started for that.
    """
    with _BORROWED_LOCK.get(_GLOBAL_RNG_LOCK), ExitStack() as stack:
        idle_kinds = [kind for kind in list_gpu_kinds() if not is_started(kind)] if gpus is None else []
        gpus = list_started_gpus() if gpus is None else gpus
        stack.enter_context(torch.random.fork_rng(range(len(gpus)), device_type=gpus[0].type if gpus else "cuda"))
        for kind in idle_kinds:
            stack.enter_context(keep_queued_seeds(getattr(torch, kind)))
        numpy_state, python_state = np.random.get_state(), random.getstate()
        try:
            yield
        finally:
            np.random.set_state(numpy_state)
            random.setstate(python_state)


@contextmanager
def borrow_global_rngs() -> Iterator[None]:
    """Let this thread enter `fork_global_rngs`, although another thread waits for it within that block."""
    token = _BORROWED_LOCK.set(RLock())
    try:
        yield
    finally:
        _BORROWED_LOCK.reset(token)
