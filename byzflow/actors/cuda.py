"""`cuda:N`: a thread worker with its own GPU and stream. Without a GPU it uses the CPU."""

import warnings
from collections.abc import Callable
from functools import partial
from typing import Any, Self

import torch

from byzflow.actors.host import Route
from byzflow.actors.thread import ThreadBackend
from byzflow.errors import ActorError

# Each process takes some hundred MB of the GPU's memory.
MAX_JOBS_ON_GPU = 4


class CudaBackend(ThreadBackend):
    """A worker that runs functions one after the other on its own stream, with its GPU as torch's current device.

    If torch does not find the GPU, the worker runs on the CPU, warns once, and has the capability "cpu" instead of
    "gpu". A call waits first for the GPU's default stream, on which the arguments are usually computed. It ends when
    the worker's own stream has finished.

    torch has one memory limit for each process and GPU. So `share` limits the whole process while the worker runs, and
    the lowest of several shares and the program's own limit holds.
    """

    scheme = "cuda"

    @classmethod
    def from_url(cls, url: str, **options: Any) -> Self:
        """Return a worker for "cuda:0", or for "cuda:". The option `share`, in (0, 1], limits the GPU memory."""
        number = url.partition(":")[2] or "0"
        if not number.isdecimal() or options.keys() - {"share"}:
            raise ActorError(f"a GPU worker is 'cuda:N' with the option share, got {url!r} {options or ''}".rstrip())
        return cls(int(number), **options)

    def __init__(self, number: int = 0, share: float = 1.0) -> None:
        super().__init__()
        if not 0 < share <= 1:
            raise ActorError(f"a GPU worker needs a share of memory in (0, 1], got {share:g}")
        self.number, self.share = number, float(share)  # torch refuses the int 1
        self.device = torch.device("cpu")

    async def start(self, name: str, route: Route | None = None) -> None:
        if self.number < torch.cuda.device_count():
            self.device = torch.device("cuda", self.number)
            if self.share < 1:
                _limits.setdefault(self.device, _MemoryLimit(self.device)).add_share(self)
            stream = torch.cuda.Stream(self.device)  # type: ignore[no-untyped-call]
            self.around = partial(_run_on_stream, self.device, stream)
            self.capabilities = frozenset({"gpu"})
        else:
            count = torch.cuda.device_count()
            warnings.warn(f"worker {name!r}: no GPU {self.number} among {count}; it runs on the CPU", stacklevel=2)
        await super().start(name, route)

    async def close(self) -> None:
        await super().close()
        if self.device in _limits:
            _limits[self.device].remove_share(self)


class _MemoryLimit:
    """The limit of one GPU: the lowest of the program's own, and the shares of the running workers."""

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._shares: dict[CudaBackend, float] = {}
        self._own_limit = 1.0
        self._applied_limit: float | None = None

    def add_share(self, worker: CudaBackend) -> None:
        self._shares[worker] = worker.share
        self._apply()

    def remove_share(self, worker: CudaBackend) -> None:
        if self._shares.pop(worker, None) is not None:
            self._apply()

    def _apply(self) -> None:
        current = torch.cuda.get_per_process_memory_fraction(self._device)
        if current != self._applied_limit:  # the program has set it
            self._own_limit = current
        torch.cuda.set_per_process_memory_fraction(min([self._own_limit, *self._shares.values()]), self._device)
        self._applied_limit = torch.cuda.get_per_process_memory_fraction(self._device)  # torch rounds it to bytes


_limits: dict[torch.device, _MemoryLimit] = {}


def _run_on_stream(device: torch.device, stream: torch.cuda.Stream, fn: Callable[[], Any]) -> Any:
    with torch.cuda.device(device), torch.cuda.stream(stream):
        stream.wait_stream(torch.cuda.default_stream(device))  # it may still compute the arguments
        try:
            return fn()
        finally:
            stream.synchronize()  # also after an error, because memory that the kernels read is released now
