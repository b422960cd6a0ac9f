"""The memory that a graph's results hold, and the order of steps that frees it soonest."""

from __future__ import annotations

import asyncio
import gc
import sys
from collections import deque
from logging import getLogger
from types import FunctionType, ModuleType
from typing import Any

import numpy as np
from torch import Tensor

from byzflow.actors.waiting import GraphRun, Priority, Step
from byzflow.common.name_lists import join_names
from byzflow.graph.nodes import ComputationGraph

# Steps that overtake may wait for those that they have passed, so the order changes only when memory demands it.
MAX_HELD_BYTES = 400_000_000
QUIET_S = 60.0  # so long without a finished step, a reordered graph may hang
MAX_LISTED_STEPS = 10
MAX_MEASURED_OBJECTS = 10_000  # some milliseconds, and enough for the layers of a large module
MAX_MEASURED_ITEMS = 1000  # of one container


class MemoryBudget:
    """Counts the bytes of a run's intermediate results. Beyond the budget, waiting steps go by their priority.

    The largest result is free, because no order avoids holding it.
    """

    def __init__(self, graph: ComputationGraph) -> None:
        self._run = GraphRun()
        self._priorities = _compute_priorities(graph)
        self._outputs = set(graph.outputs)
        self._sizes: dict[str, int] = {}
        self._held_bytes = 0
        self._largest_bytes = 0
        self._was_exceeded = False
        self._has_logged = False
        self._quiet_timer: asyncio.TimerHandle | None = None

    def describe_step(self, name: str) -> Step:
        return Step(self._run, name, self._priorities[name])

    def finish_step(self, name: str, result: Any, freed: list[str]) -> None:
        """Count a step's result, and forget those that it was the last to need."""
        if name not in self._outputs:
            self._sizes[name] = _estimate_bytes(result)
            self._held_bytes += self._sizes[name]
            self._largest_bytes = max(self._largest_bytes, self._sizes[name])
        for source in freed:
            self._held_bytes -= self._sizes.pop(source)
        self._run.is_short_of_memory = self._held_bytes - self._largest_bytes > MAX_HELD_BYTES
        self._was_exceeded |= self._run.is_short_of_memory
        self.cancel_timer()
        if self._was_exceeded and not self._has_logged:
            self._quiet_timer = asyncio.get_running_loop().call_later(QUIET_S, self._log_waiting_steps)

    def cancel_timer(self) -> None:
        if self._quiet_timer is not None:
            self._quiet_timer.cancel()

    def _log_waiting_steps(self) -> None:
        if names := [repr(name) for name, calls in self._run.waiting_steps.items() if calls]:
            self._has_logged = True
            getLogger("byzflow").warning(
                "no step of a graph has finished for %g s, and these wait for a worker: %s. Its results exceeded %d "
                "MB, so their consumers went first. If those wait for such a step, give them its result as an input",
                QUIET_S,
                join_names(names, MAX_LISTED_STEPS),
                MAX_HELD_BYTES // 1_000_000,
            )


def _compute_priorities(graph: ComputationGraph) -> dict[str, Priority]:
    """Return each node's priority. That favours deep nodes, and keeps the inputs of one node together."""
    depths: dict[str, int] = {}
    for name, node in graph.nodes.items():
        depths[name] = 1 + max((depths[source] for source in node.dependencies()), default=0)
    priorities: dict[str, Priority] = {}
    outputs = set(graph.outputs)
    pending = [name for name in depths if name not in outputs]  # a program may have replaced the outputs
    pending += [name for name in reversed(depths) if name in outputs]
    while pending:
        name = pending.pop()
        if name not in priorities:
            priorities[name] = -depths[name], len(priorities)
            pending += reversed(graph.nodes[name].dependencies())
    return priorities


def _estimate_bytes(result: Any) -> int:
    """Return the approximate size of an object and its parts. Of a long container, an even sample stands for all."""
    total = 0
    seen: set[int] = set()
    pending = deque([(result, 1)])  # each with the number of objects for which it stands
    while pending and len(seen) < MAX_MEASURED_OBJECTS:
        part, weight = pending.popleft()
        if id(part) in seen or isinstance(part, type | ModuleType | FunctionType):  # code belongs to the program
            continue
        seen.add(id(part))
        if isinstance(part, Tensor):
            total += weight * part.numel() * part.element_size()
        elif isinstance(part, np.ndarray):
            total += weight * part.nbytes
        else:
            total += weight * sys.getsizeof(part, 0)
            items = gc.get_referents(part)
            stride = (len(items) // MAX_MEASURED_ITEMS) | 1  # an odd one meets keys and values in turn
            pending.extend((item, weight * stride) for item in items[::stride])
    return total
