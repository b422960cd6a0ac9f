"""The module `torch.second`: one device, whose streams make the host wait, and can be blocked."""

import time
from contextlib import contextmanager, nullcontext

import torch
from torch._utils import _LazySeedTracker

from tests.second_device import work


class Event:
    """Is complete once the host has waited for the device after `record`. On a blocked stream, it never is."""

    is_stuck = False

    def __init__(self, *args, **options):
        self.recorded_at = -1

    def record(self, stream=None):
        self.is_stuck = (stream or DeviceModule.current_stream()).queue.is_blocked
        self.recorded_at = work.wait_count
        self.time = time.perf_counter()

    def elapsed_time(self, end):
        assert end.query(), "a GPU has no time for an event that is not complete"
        return 1e3 * (end.time - self.time)

    def query(self):
        return not self.is_stuck and (work.completes_work_unasked or work.wait_count > self.recorded_at)

    def synchronize(self):
        if self.is_stuck:
            work.wait_for_ever()
        if not self.query():
            work.wait_for_device()

    def wait(self, stream=None):
        (stream or DeviceModule.current_stream()).wait_event(self)


class Stream:
    stream_id = device_index = device_type = 0  # FSDP2 reads them since torch 2.16

    def __init__(self, *args, queue=None, **options):
        self.queue = queue or work.Queue()

    def __enter__(self):
        work.current_queues.stack.append(self.queue)
        return self

    def __exit__(self, *error):
        work.current_queues.stack.pop()

    def record_event(self, event=None):
        event = event or Event()
        event.record(self)
        return event

    def wait_event(self, event):
        self.queue.is_blocked |= event.is_stuck

    def wait_stream(self, stream):
        self.queue.is_blocked |= stream.queue.is_blocked

    def query(self):
        return not self.queue.is_blocked

    def synchronize(self):
        with self:
            work.wait_for_device()


def _make_constant_method(value):
    return staticmethod(lambda *args, **options: value)


class DeviceModule:
    """As CUDA, it starts with its first tensor or random state. Until then, it keeps a seed in a queue."""

    Event, Stream = Event, Stream
    default_stream = _make_constant_method(Stream(queue=work.default_queue))
    device = _make_constant_method(nullcontext())
    is_available = _make_constant_method(True)
    _is_in_bad_fork = _make_constant_method(False)
    current_device, device_count = _make_constant_method(0), _make_constant_method(1)
    mem_get_info = _make_constant_method((2**34, 2**34))
    get_device_name = _make_constant_method("host memory")
    get_amp_supported_dtype = _make_constant_method([torch.float16, torch.bfloat16])
    set_device = empty_cache = _make_constant_method(None)
    has_started = True
    last_seed = None  # only noted: random numbers come from the host's generator

    @staticmethod
    def current_stream(device=None):
        return Stream(queue=work.get_current_queue())

    @staticmethod
    def stream(stream):
        return stream or nullcontext()

    @contextmanager
    def before_start(self):
        """Begin the block as a new process does."""
        self.has_started, self.last_seed, self._lazy_seed_tracker = False, None, _LazySeedTracker()
        try:
            yield self
        finally:
            self.start()

    def start(self):
        if not self.has_started:
            self.has_started = True
            for set_seed, _ in filter(None, self._lazy_seed_tracker.get_calls()):
                set_seed()

    def is_initialized(self):
        return self.has_started

    def manual_seed_all(self, seed):
        if self.has_started:
            self.last_seed = seed
        else:
            self._lazy_seed_tracker.queue_seed_all(lambda: self.manual_seed_all(seed), None)

    def seed_all(self):
        self.manual_seed_all(None)

    def synchronize(self, device=None):
        self.default_stream().synchronize()

    def get_rng_state(self, device=None):
        self.start()
        return torch.get_rng_state()

    def set_rng_state(self, state, device=None):
        torch.set_rng_state(state)
