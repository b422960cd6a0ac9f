"""Peak extra memory of one call, in a process that has done nothing else; and whether its result is right.

Linux tells the peak of the resident set since it was last reset. The rows are there before, and the result, which
nobody can do without, is taken off.
"""

import ctypes
import gc
import resource
import sys
import time
from collections.abc import Callable
from typing import Any

import torch

from benchmarks.speed.operators import byzflow_calls
from benchmarks.speed.operators.contestants import TOLERANCE, build, difference, peer_for, rows_of, size, small
from benchmarks.speed.operators.limited_process import alarm
from benchmarks.speed.operators.workloads import Workload


def probe(workload: Workload, contestant: str, limit: float) -> dict[str, Any]:
    """One call: seconds, extra bytes at the peak, and how far its result is from byzflow's for the same definition.

    The process ends if the call, or one on few coordinates before it, takes longer than the limit.
    """
    warm = small(workload)
    warm_rows = rows_of(warm)
    first = build(warm, contestant, warm_rows)
    with alarm(limit):
        first.run(first.inputs)  # loads code and starts what is started once
    rows = rows_of(workload)
    case = build(workload, contestant, rows)
    before = [float(row.sum()) for row in rows]
    torch.manual_seed(1)
    with alarm(limit):
        result, seconds, extra = peak(lambda: case.run(case.inputs))
    found: dict[str, Any] = {
        "first_seconds": seconds,
        "extra_bytes": max(0, extra - size(result)) if extra is not None else None,
        "changes_input": before != [float(row.sum()) for row in rows],
    }
    if contestant == "byzflow":
        return found
    peer = peer_for(workload, contestant)
    same = peer.same or workload.spec
    found["same_as"] = str(byzflow_calls.operator(workload, peer.same))
    if peer.random or found["changes_input"]:
        return found | {"agrees": None, "difference": None}
    gap = difference(result, byzflow_calls.call(workload, rows, same)(rows))
    return found | {"agrees": gap <= TOLERANCE, "difference": gap}


def peak(function: Callable[[], Any]) -> tuple[Any, float, int | None]:
    """What the function returns, its seconds, and by how many bytes the resident set rose while it ran."""
    gc.collect()
    _give_back()
    reset = _reset()
    start_bytes = _resident("VmRSS") if reset else _highest()
    start = time.perf_counter()
    result = function()
    seconds = time.perf_counter() - start
    top = _resident("VmHWM") if reset else _highest()
    known = top is not None and start_bytes is not None
    return result, seconds, top - start_bytes if known else None


def _give_back() -> None:
    """Heaps return what is free, so that it counts when it is used again."""
    if sys.platform == "linux":
        trim = getattr(ctypes.CDLL(None), "malloc_trim", None)
        if trim is not None:
            trim(0)


def _reset() -> bool:
    """Sets the peak to what is resident now; False where that cannot be done."""
    try:
        with open("/proc/self/clear_refs", "w") as file:
            file.write("5")
    except OSError:
        return False
    return True


def _resident(key: str) -> int | None:
    with open("/proc/self/status") as lines:
        return next((int(line.split()[1]) << 10 for line in lines if line.startswith(key)), None)


def _highest() -> int:
    """The highest resident set of the process: an upper bound where it cannot be reset."""
    unit = 1 if sys.platform == "darwin" else 1024
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * unit
