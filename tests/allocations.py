"""The memory that torch allocates in a call, also inside its own operations."""

import warnings
from collections.abc import Callable

from torch.profiler import ProfilerActivity, profile


def measure_largest_allocation(call: Callable[[], object]) -> int:
    """Return the most bytes that one operation of torch allocates and keeps until it returns."""
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # the profiler gives advice
        with profile(activities=[ProfilerActivity.CPU], profile_memory=True) as recording:
            call()
        return max((int(event.cpu_memory_usage) for event in recording.events() or ()), default=0)
