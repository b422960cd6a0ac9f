"""Ports for the servers of tests."""

import os
import socket
import sys
from functools import cache
from itertools import count

FIRST_PORT, PORTS_PER_BLOCK = (
    10_000,
    2_000,
)  # below the ports that systems give to outgoing connections: these could take one first
BLOCK_COUNT = 11
LOOPBACK = "lo" if sys.platform == "linux" else "lo0"  # the name of the interface
_port_counter = count()


@cache
def _reserve_block() -> int:
    """Return the first port of a block that no other test process has. A UDP socket holds it until the process ends."""
    for first in range(FIRST_PORT, FIRST_PORT + BLOCK_COUNT * PORTS_PER_BLOCK, PORTS_PER_BLOCK):
        with socket.socket(type=socket.SOCK_DGRAM) as holder:
            try:
                holder.bind(("127.0.0.1", first))
            except OSError:
                continue
            holder.detach()
        return first
    return FIRST_PORT + PORTS_PER_BLOCK * (os.getpid() % BLOCK_COUNT)  # more processes than blocks


def free_port() -> int:
    """Return a port at which nobody listens. Test processes that run side by side get different ones."""
    for number in _port_counter:
        port = _reserve_block() + number % PORTS_PER_BLOCK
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
