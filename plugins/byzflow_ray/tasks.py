"""Functions as tasks of a Ray cluster, which queues them, and repeats them elsewhere if a machine dies."""

import asyncio
import logging
import os
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from importlib import import_module
from typing import Any, Self

from byzflow.actors import SubTask
from byzflow.errors import ActorError, WorkerDied, format_error
from byzflow_ray.cluster import join_cluster

log = logging.getLogger("byzflow")
OPTION_BY_RESOURCE = {"CPU": "num_cpus", "GPU": "num_gpus", "memory": "memory"}
"""Resources for which Ray has an option of their own."""
ACCELERATORS = ("GPU", "TPU", "NPU", "HPU", "RBLN", "neuron_cores")
MIN_AMOUNT = 0.0001


class RayTasks:
    """A pool without workers of its own: each call waits in Ray's queue for its part of the cluster.

    `size` is the number of calls that should be made at the same time, by default as many as the CPUs suffice for.
    `needs` are the resources of a call, as options of Ray: `num_cpus` (default 1), `num_gpus`, `memory` in bytes and
    `resources`. A call that reserves a GPU gets a new process, because a process stays on its first GPU.
    """

    def __init__(
        self, size: int | None = None, address: str | None = None, needs: Mapping[str, Any] | None = None
    ) -> None:
        self.size, self._auto_size, self._address = size or 1, size is None, address
        self._resources = {"num_cpus": 1} | dict(needs or {})
        check_resources(self._resources)
        self._joined = False

    async def __aenter__(self) -> Self:
        self._joined = join_cluster(self._address)
        ray: Any = import_module("ray")
        amounts = get_resource_amounts(self._resources)
        total, free = ray.cluster_resources(), ray.available_resources()
        if self._auto_size:
            self.size = max(1, int(min((total.get(name, 0) / amount for name, amount in amounts.items()), default=1)))
        if shortages := [f"{amount:g} {name}" for name, amount in amounts.items() if free.get(name, 0) < amount]:
            log.warning("the Ray cluster has no free %s: the calls wait until it has; see `ray status`", shortages[0])
        return self

    async def __aexit__(self, *exc_info: object) -> None:
        if self._joined:
            import_module("ray").shutdown()

    async def run_subtask(self, subtask: SubTask) -> Any:
        """Return the result of a call. Raises its error, and WorkerDied if its processes died once too often."""
        import ray
        from ray.exceptions import RayError, RayTaskError

        if subtask.require or subtask.timeout is not None:
            raise ActorError(
                f"a Ray task supports no affinity and no timeout: use a pool of workers for {subtask.label}"
            )
        holds_accelerator = not get_resource_amounts(self._resources).keys().isdisjoint(ACCELERATORS)
        function = ray.remote(max_calls=1)(_at_home_once) if holds_accelerator else ray.remote(_at_home)
        task = function.options(**self._resources, max_retries=subtask.max_retries, name=subtask.label)
        reference = task.remote(os.getcwd(), subtask.fn, subtask.args, subtask.kwargs)
        try:
            return await reference
        except asyncio.CancelledError:
            with suppress(Exception):  # Ray itself may be gone
                ray.cancel(reference, force=True)
            raise
        except RayTaskError as error:
            if "failed to import on the worker" in (message := str(error.cause)):
                cause = message.splitlines()[-1]
                raise ActorError(f"a machine of the Ray cluster lacks a module: {cause}; install it there") from None
            raise error.cause from error  # its text is the worker's traceback
        except RayError as error:
            raise WorkerDied(f"{subtask.label} ended with its process on Ray: {format_error(error)}") from None


def get_resource_amounts(options: Mapping[str, Any]) -> dict[str, float]:
    """Return the amounts above 0 that these options of Ray ask for, by the name of the resource."""
    amounts = {name: options.get(option) for name, option in OPTION_BY_RESOURCE.items()}
    amounts |= options.get("resources") or {}
    return {name: amount for name, amount in amounts.items() if amount}


def check_resources(options: Mapping[str, Any]) -> None:
    """Raise ActorError for resources that Ray would refuse in each call."""
    for name in options.get("resources") or {}:
        if name in OPTION_BY_RESOURCE:
            raise ActorError(f"Ray accepts no {name} in `resources`: use the option {OPTION_BY_RESOURCE[name]}")
        if name in ("object_store_memory", "bundle"):
            raise ActorError(f"a call on Ray cannot reserve {name}: remove that option")
    for name, amount in get_resource_amounts(options).items():
        if amount < MIN_AMOUNT:
            raise ActorError(f"Ray reserves at least {MIN_AMOUNT:g} {name}, got {amount:g}: ask for more")
        if name in ACCELERATORS and amount > 1 and amount % 1:
            whole = f"{int(amount)} or {int(amount) + 1}"
            raise ActorError(f"above 1, Ray reserves a whole number of {name}, got {amount:g}: ask for {whole}")


def _at_home(folder: str, fn: Callable[..., Any], args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
    """Return fn(...), called in the caller's folder if this machine has it. Other machines find it by name."""
    with suppress(OSError):
        os.chdir(folder)
    return fn(*args, **kwargs)


def _at_home_once(*arguments: Any) -> Any:
    """Do the same as `_at_home`. Ray stores one `max_calls` for each function, so another limit needs its own."""
    return _at_home(*arguments)
