"""Workers for programs that need a process of their own: they seed global generators, and may crash or hang."""

import os
import warnings
from collections.abc import Mapping
from functools import partial
from typing import Any

import torch

from byzflow.actors.cuda import MAX_JOBS_ON_GPU, CudaBackend
from byzflow.actors.host import Route
from byzflow.actors.pool import ActorPoolConfig
from byzflow.actors.process import ProcessBackend
from byzflow.actors.schemes import resolve
from byzflow.actors.thread import ThreadBackend
from byzflow.common.system import count_processors
from byzflow.errors import SpecError

VISIBLE_GPUS = "CUDA_VISIBLE_DEVICES"
REMEDY = "use process:, cuda:0 or ray:"


def configure_isolated_workers(
    on: str | None, jobs: int | None, max_jobs: int, options: Mapping[str, Any] | None = None
) -> ActorPoolConfig:
    """Return the configuration of `jobs` workers at the URL `on`, by default one process for each core.

    `cuda:N` gives processes on that GPU here, not threads. Raises SpecError and ActorError for invalid arguments.
    """
    if jobs is not None and (type(jobs) is not int or jobs < 1):
        raise SpecError(f"jobs must be an integer >= 1, got {jobs!r}")
    if on is None:
        on = "process:"
    if not isinstance(on, str):
        raise SpecError(f"on must be the URL of a backend, got {on!r}: {REMEDY}")
    options = dict(options or {})
    backend = resolve(on, **options)
    if not backend.trusted:
        raise SpecError(f"workers at {on} accept no code from their clients: {REMEDY}")
    if isinstance(backend, CudaBackend):
        count = min(jobs or min(count_processors(), MAX_JOBS_ON_GPU), max_jobs)
        gpus = torch.cuda.device_count()
        if backend.number < gpus:
            return ActorPoolConfig(partial(_GpuProcess, backend.number, backend.share), count, name="cuda")
        warnings.warn(f"no GPU {backend.number} among {gpus}; the workers run on the CPU", stacklevel=3)
        return ActorPoolConfig(partial(_GpuProcess, None, backend.share), count, name="cuda")
    if isinstance(backend, ThreadBackend):
        raise SpecError(f"workers at {on} would share their random generators, and cannot be stopped: {REMEDY}")
    return ActorPoolConfig(on, min(jobs or count_processors(), max_jobs), options=options)


class _GpuProcess(ProcessBackend):
    """A process that sees a single GPU, as "cuda:0". For the number None, it sees none."""

    def __init__(self, number: int | None, share: float) -> None:
        super().__init__()
        self._number = number
        self._share = share

    async def start(self, name: str, route: Route | None = None) -> None:
        await super().start(name, route)
        await self.call(_select_gpu, (self._number, self._share))


def _select_gpu(number: int | None, share: float) -> None:
    """Hide the other GPUs from this process, which has not started CUDA yet."""
    if number is None:
        os.environ[VISIBLE_GPUS] = ""
        return
    visible = os.environ.get(VISIBLE_GPUS)
    os.environ[VISIBLE_GPUS] = visible.split(",")[number].strip() if visible else str(number)
    if share < 1:
        torch.cuda.set_per_process_memory_fraction(share, 0)
