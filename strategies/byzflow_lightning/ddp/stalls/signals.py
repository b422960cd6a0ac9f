"""Learns of SIGTERM while the training thread waits in compiled code, where Python runs no signal handler."""

import os
import signal
import socket
from contextlib import suppress
from weakref import WeakSet

MAX_SIGNALS = 256  # that are read at once
_open_probes: WeakSet[SignalProbe] = WeakSet()


class SignalProbe:
    """Python writes the number of each signal to a socket at once, if the main thread has asked for that."""

    def __init__(self) -> None:
        self._has_sigterm = False
        self._reader, self._writer = socket.socketpair()
        self._reader.setblocking(False)
        self._writer.setblocking(False)
        self._earlier: int | None = None
        with suppress(ValueError):
            self._earlier = signal.set_wakeup_fd(self._writer.fileno(), warn_on_full_buffer=False)
        _open_probes.add(self)

    def has_sigterm(self) -> bool:
        with suppress(OSError):
            numbers = self._reader.recv(MAX_SIGNALS)
            self._has_sigterm |= signal.SIGTERM in numbers
            if self._earlier is not None and self._earlier >= 0:  # that of an event loop
                os.write(self._earlier, numbers)
        return self._has_sigterm

    def close(self) -> None:
        _open_probes.discard(self)
        if self._earlier is not None:
            with suppress(ValueError, OSError):
                signal.set_wakeup_fd(self._earlier)
        self._reader.close()
        self._writer.close()


def _close_probes() -> None:
    for probe in list(_open_probes):
        probe.close()


if hasattr(os, "register_at_fork"):  # a pool ends its processes with SIGTERM, which is not meant for this rank
    os.register_at_fork(after_in_child=_close_probes)
