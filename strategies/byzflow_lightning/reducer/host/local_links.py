"""Exchange of small tensors by Unix sockets, if all ranks are processes of one user on one machine with Linux.

A message through gloo wakes two more threads on each rank, and takes several times the CPU time.
"""

import os
import secrets
import select
import socket
import struct
import sys
import weakref
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from typing import Any

import torch
import torch.distributed as dist
from numpy.typing import NDArray
from torch import Tensor

from byzflow.common.text.name_lists import join_names
from byzflow.common.torch_internals import disable_compiler, get_group_timeout
from byzflow_lightning.reducer.host.copies import view_as_bytes
from byzflow_lightning.reducer.host.side_group import compute_maximum

SWITCH_ENV_VAR = "BYZFLOW_DISABLE_UNIX_SOCKETS"
MAX_RANKS = 16  # each has a socket for each other one
MAX_POLL_MS = 2**31 - 1
LENGTH_BYTES = 8
# A message is then sent by one call. The system may grant less.
BUFFER_BYTES = 1 << 20
CREDENTIALS = struct.Struct("iII")  # the ids of process, user and group
Sockets = dict[int, socket.socket]  # by the other rank
Parts = dict[socket.socket, list[memoryview]]  # the bytes that are left to send or to receive
_LINKS: weakref.WeakKeyDictionary[dist.ProcessGroup, LocalLinks | None] = weakref.WeakKeyDictionary()


class LocalLinks:
    """The connections of one rank to all others of its group. Errors name them by their `global_ranks`."""

    def __init__(
        self, rank: int, sockets: Sockets, get_timeout_s: Callable[[], float], global_ranks: list[int]
    ) -> None:
        self._rank = rank
        self._sockets = sockets
        self._get_timeout_s = get_timeout_s
        self._names = {link: f"rank {global_ranks[other]}" for other, link in sorted(sockets.items())}
        stack = ExitStack()
        for link in sockets.values():
            stack.enter_context(link).setblocking(False)
            link.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, BUFFER_BYTES)
        self._close = weakref.finalize(self, stack.close)

    def gather(self, rows: Tensor, local: Tensor) -> Tensor:
        """Fill and return `rows`, with `local` of all ranks.

        Raises DistNetworkError if a rank has ended, sends another number of bytes, or exceeds the group's timeout.
        """
        return self._exchange(rows, [view_as_bytes(local).numpy()] * (len(self._sockets) + 1))

    def transpose(self, rows: Tensor) -> Tensor:
        """Send row r of these bytes to rank r, and return the row from each rank. It raises as `gather` does."""
        return self._exchange(torch.empty_like(rows), list(rows.numpy()))

    def _exchange(self, rows: Tensor, outgoing: list[NDArray[Any]]) -> Tensor:
        own = outgoing[self._rank]
        length = len(own).to_bytes(LENGTH_BYTES)
        table = view_as_bytes(rows).numpy().reshape(len(outgoing), len(own))
        table[self._rank] = own
        lengths = {rank: bytearray(length) for rank in self._sockets}
        links = self._sockets.items()
        unsent: Parts = {link: [memoryview(length), outgoing[rank].data] for rank, link in links}
        unfilled: Parts = {link: [memoryview(lengths[rank]), table[rank].data] for rank, link in links}
        timeout_s = self._get_timeout_s()
        try:
            while unsent or unfilled:
                self._transfer_parts(unsent, unfilled, timeout_s)
                for rank, other_length in lengths.items():
                    if other_length != length:
                        name = self._names[self._sockets[rank]]
                        raise ConnectionError(f"this rank and {name} are at different points of their programs")
        except BaseException as error:
            self._close()  # the rest of a message would be read as the next one
            if isinstance(error, OSError):
                raise dist.DistNetworkError(f"the exchange with the other ranks has failed: {error}") from None
            raise
        return rows

    def _transfer_parts(self, unsent: Parts, unfilled: Parts, timeout_s: float) -> None:
        """Wait until some links are ready, and move as many bytes as they take or have."""
        poll, links = select.poll(), {link.fileno(): link for link in (*unsent, *unfilled)}
        if -1 in links:
            raise ConnectionError("an earlier exchange has failed")
        for number, link in links.items():
            poll.register(number, select.POLLOUT * (link in unsent) | select.POLLIN * (link in unfilled))
        if not (events := poll.poll(min(1e3 * timeout_s, MAX_POLL_MS))):
            silent = [name for link, name in self._names.items() if link in (unfilled or unsent)]
            raise TimeoutError(f"no answer in {timeout_s:g} s from {join_names(silent, MAX_RANKS)}")
        for link in (links[number] for number, _ in events):
            try:
                _move_bytes(link, unsent, unfilled)
            except ConnectionError:
                raise ConnectionError(f"{self._names[link]} has ended, or has left the exchange") from None


def _move_bytes(link: socket.socket, unsent: Parts, unfilled: Parts) -> None:
    with suppress(BlockingIOError):
        if link in unsent:
            _remove_bytes(unsent, link, link.sendmsg(unsent[link], (), socket.MSG_NOSIGNAL))
    with suppress(BlockingIOError):
        if link in unfilled:
            _remove_bytes(unfilled, link, link.recvmsg_into(unfilled[link])[0])


def _remove_bytes(parts: Parts, link: socket.socket, count: int) -> None:
    if not count:
        raise ConnectionError
    length, data = parts.pop(link)
    if count < len(length) + len(data):
        parts[link] = [length[count:], data[max(0, count - len(length)) :]]


def get_local_links(group: dist.ProcessGroup, device: torch.device) -> LocalLinks | None:
    """Return the links of a group, or None on all of its ranks. Every rank must call this."""
    if group not in _LINKS:
        _LINKS[group] = _open_links(group, device) if sys.platform == "linux" and group.size() <= MAX_RANKS else None
    return _LINKS[group]


def _open_links(group: dist.ProcessGroup, device: torch.device) -> LocalLinks | None:
    if compute_maximum(os.environ.get(SWITCH_ENV_VAR, "0") not in ("", "0"), group, device):  # one rank is enough
        return None
    prefix = f"\0byzflow/{compute_maximum(secrets.randbits(62), group, device)}"  # a name that is no file
    sockets: Sockets = {}
    with ExitStack() as stack:
        for has_failed in _connect_ranks(prefix, group.rank(), group.size(), sockets, stack):
            if compute_maximum(has_failed, group, device):
                return None
        stack.pop_all()
    reference = weakref.ref(group)  # the links live as long as the group

    def get_timeout_s() -> float:
        return get_group_timeout(reference(), device).total_seconds()

    uncompiled = disable_compiler(get_timeout_s)  # it cannot trace a group's options
    return LocalLinks(group.rank(), sockets, uncompiled, dist.get_process_group_ranks(group))


def _connect_ranks(prefix: str, rank: int, n: int, sockets: Sockets, stack: ExitStack) -> Iterator[bool]:
    """Listen, connect to the lower ranks, and accept the higher ones. After each of these, yield whether it failed."""
    kind = socket.SOCK_STREAM | socket.SOCK_NONBLOCK
    try:
        with socket.socket(socket.AF_UNIX, kind) as listener:
            listener.bind(f"{prefix}/{rank}")
            listener.listen(n)
            yield False
            for lower in range(rank):
                sockets[lower] = stack.enter_context(socket.socket(socket.AF_UNIX, kind))
                sockets[lower].bind(f"{prefix}/{rank}/{lower}")
                sockets[lower].connect(f"{prefix}/{lower}")
            yield False
            arrivals = (listener.accept() for _ in range(rank + 1, n))
            accepted = {name: stack.enter_context(link) for link, name in arrivals}
        sockets |= {higher: accepted[f"{prefix}/{higher}/{rank}".encode()] for higher in range(rank + 1, n)}
        yield any(_get_user(link) != os.geteuid() for link in sockets.values())
    except OSError, KeyError:
        yield True


def _get_user(link: socket.socket) -> int:
    return int(CREDENTIALS.unpack(link.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, CREDENTIALS.size))[1])
