"""Ports for the servers of tests."""

from __future__ import annotations

import os
import socket
import sys
from functools import cache
from itertools import count

FIRST, EACH = 10_000, 2_000  # below the ports that systems give to outgoing connections: these could take one first
BLOCKS = 11
LOOPBACK = "lo" if sys.platform == "linux" else "lo0"  # the name of the interface
_numbers = count()


@cache
def _reserve_block() -> int:
    """Return the first port of a block that no other test process has. A UDP socket holds it until the process ends."""
    for first in range(FIRST, FIRST + BLOCKS * EACH, EACH):
        with socket.socket(type=socket.SOCK_DGRAM) as holder:
            try:
                holder.bind(("127.0.0.1", first))
            except OSError:
                continue
            holder.detach()
        return first
    return FIRST + EACH * (os.getpid() % BLOCKS)  # more processes than blocks


def free_port() -> int:
    """Return a port at which nobody listens. Test processes that run side by side get different ones."""
    for number in _numbers:
        port = _reserve_block() + number % EACH
        with socket.socket() as probe:
            try:
                probe.bind(("127.0.0.1", port))
            except OSError:
                continue
        return port
    raise AssertionError


def choose_lightning_port() -> dict[str, str]:
    """Return the variable with a port for Lightning's ranks. Another test could take Lightning's own choice."""
    return {"STANDALONE_PORT": str(free_port())}
