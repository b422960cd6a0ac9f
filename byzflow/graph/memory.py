"""The memory that a graph's results hold, and the order of steps that frees it soonest."""

import asyncio
import gc
import sys
from collections import Counter, deque
from logging import getLogger
from types import FunctionType, ModuleType
from typing import Any

import numpy as np
from torch import Tensor

from byzflow.actors.waiting import GraphRun, Priority, Step
from byzflow.common.arrays.module_arrays import is_plain_tensor
from byzflow.common.text.name_lists import join_names
from byzflow.graph.nodes import ComputationGraph

# Steps that overtake may wait for those that they have passed, so the order changes only when memory demands it.
MAX_HELD_BYTES = 400_000_000
QUIET_S = 60.0  # so long without a finished step, a reordered graph may hang
MAX_LISTED_STEPS = 10
MAX_MEASURED_OBJECTS = 10_000  # some milliseconds, and enough for the layers of a large module
MAX_MEASURED_ITEMS = 1000  # of one container
CODE_TYPES = (type, ModuleType, FunctionType)  # they belong to the program


class MemoryBudget:
    """Counts the bytes of a run's intermediate results. Beyond the budget, waiting steps go by their priority.

    The largest result is free, because no order avoids holding it. Memory that results share counts once.
    """

    def __init__(self, graph: ComputationGraph) -> None:
        self._run = GraphRun()
        self._priorities = _compute_priorities(graph)
        self._outputs = set(graph.outputs)
        self._blocks: dict[str, Counter[int]] = {}  # of each result
        self._holders: Counter[tuple[int, int]] = Counter()  # the number of results, by a block's address and size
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
            blocks = self._blocks[name] = _estimate_blocks(result)
            self._held_bytes += sum(size for address, size in blocks.items() if not self._holders[address, size])
            self._holders.update(blocks.items())
            self._largest_bytes = max(self._largest_bytes, blocks.total())
        for source in freed:
            for address, size in self._blocks.pop(source).items():
                self._holders[address, size] -= 1
                if not self._holders[address, size]:
                    del self._holders[address, size]
                    self._held_bytes -= size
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


def _estimate_blocks(result: Any) -> Counter[int]:
    """Return the approximate bytes that an object keeps alive, by the address of each block of memory.

    The memory of an array is a block, which its views share. All else counts as one block of the result.
    Of a long container, an even sample stands for all.
    """
    blocks: Counter[int] = Counter()
    seen: set[int] = set()
    pending = deque([(result, 1)])  # each with the number of objects for which it stands
    while pending and len(seen) < MAX_MEASURED_OBJECTS:
        part, weight = pending.popleft()
        if id(part) in seen or issubclass(type(part), CODE_TYPES):
            continue
        seen.add(id(part))
        try:
            if block := _measure_array(part):
                address, size = block
                blocks[address] = weight * size
                continue
            blocks[id(result)] += weight * sys.getsizeof(part, 0)
        except Exception:  # a part without a size, such as a lazy parameter or a dead proxy, must not fail the graph
            continue
        items = gc.get_referents(part)
        stride = (len(items) // MAX_MEASURED_ITEMS) | 1  # an odd one meets keys and values in turn
        pending.extend((item, weight * stride) for item in items[::stride])
    return blocks


def _measure_array(part: Any) -> tuple[int, int] | None:
    """Return the address and the bytes of the whole memory behind an array or an image; None for another object."""
    if isinstance(part, Tensor):
        if not is_plain_tensor(part):
            return id(part), part.numel() * part.element_size()
        storage = part.untyped_storage()
        return storage.data_ptr() or id(part), storage.nbytes()
    if isinstance(part, np.ndarray):
        while isinstance(part.base, np.ndarray):
            part = part.base
        return _measure_array(part.base) or (id(part), part.nbytes)
    if (pillow := sys.modules.get("PIL.Image")) and isinstance(part, pillow.Image):
        return id(part), part.width * part.height * (1 if part.mode in ("1", "L", "P") else 4)
    return None
