"""A real gossip peer for the user's own training loop. The network has a thread, which never touches the module."""

from __future__ import annotations

import asyncio
import math
import threading
from collections.abc import Coroutine, Sequence
from concurrent.futures import Future
from contextlib import suppress
from logging import INFO, WARNING, getLogger
from numbers import Integral
from pathlib import Path
from typing import Any, Self

from torch import nn

from byzflow.aggregation.participation import resolve_aggregator
from byzflow.aggregation.tolerance import DEFAULT_FRACTION
from byzflow.common.numerics import is_finite
from byzflow.errors import ActorError, ArgumentError, FederationError, ModelError, SpecError
from byzflow.federation.federation import build_graph
from byzflow.federation.network.messages import NodeId
from byzflow.federation.processes.deployment import Address, Deployment
from byzflow.federation.processes.loop_peer import LoopContract, LoopPeer
from byzflow.federation.processes.module_state import ModuleState, compute_hash
from byzflow.federation.round_report import History
from byzflow.federation.rounds.schedule import Rounds, Run
from byzflow.transport.address import is_loopback, parse_address
from byzflow.transport.keys import Keys
from byzflow.verdicts.verdict import Verdict, needs_attention

log = getLogger("byzflow")
DEFAULT_TIMEOUT_S = 600.0


class GossipPeer:
    """Mixes the model of your own training loop with those of other machines, without a server.

    Entering the `with` block gives all peers one first model, or catches up with a run that has begun. Leaving it waits
    until more than f peers have left theirs, loads the common final model, and logs the verdict. After an exception,
    the peer leaves at once.

    Parameters
    ----------
    model : the module. Its trainable parameters are mixed with "auto", and the buffers of its state dict become
        medians. Frozen parameters are not sent, and must be equal at all peers.
    peers : the "host:port" of each peer, including this one. All peers need the same list.
    index : the position of this peer in `peers`.
    f : the number of faulty peers to tolerate. It needs 2f + 1 peers. Default: a fifth of them, rounded up.
    keys : this peer's folder from `byzflow keys`, which trusts peer k as "node-k". Required beyond loopback.
    timeout : the seconds to wait for the other peers, at the start and in each round.
    bind_host : the local address at which to listen, as behind NAT. Default: this peer's host in `peers`.

    Attributes
    ----------
    finished : whether the run is over. Further training in the block is discarded.

    Raises
    ------
    FederationError : more than f peers have another architecture, peer list or f.
    QuorumLost : too few peers have answered within `timeout`.

    >>> import byzflow
    >>> def train(model, train_one_epoch, index):  # in three processes
    ...     with byzflow.GossipPeer(model, ["127.0.0.1:9000", "127.0.0.1:9001", "127.0.0.1:9002"], index) as peer:
    ...         for epoch in range(20):
    ...             train_one_epoch(model)
    ...             peer.mix()
    ...     return byzflow.make_verdict(peer)
    """

    def __init__(
        self,
        model: nn.Module,
        peers: Sequence[str],
        index: int,
        *,
        f: int | None = None,
        keys: str | Path | None = None,
        timeout: float = DEFAULT_TIMEOUT_S,
        bind_host: str | None = None,
    ) -> None:
        if not isinstance(model, nn.Module):
            raise ArgumentError(f"model must be a torch.nn.Module, got {type(model).__name__}")
        self._addresses = _parse_peers(peers, bind_host)
        count = len(self._addresses)
        if not isinstance(index, int | Integral) or not 0 <= index < count:
            raise SpecError(f"index must be this peer's position in peers, an int from 0 to {count - 1}, got {index!r}")
        if f is None:
            f = math.ceil(round(DEFAULT_FRACTION * count, 9))
        self._operator = resolve_aggregator("auto", f, own=True)
        if count <= 2 * f:
            raise SpecError(f"f={f} needs {2 * f + 1} peers, got {count}: add peers, or pass f={(count - 1) // 2}")
        if not isinstance(timeout, int | float) or not 0 < timeout < math.inf:
            raise SpecError(f"timeout must be a finite number of seconds > 0, got {timeout!r}")
        _check_keys(keys, self._addresses, index)
        self._model = model
        self._index = int(index)
        self._f = int(f)
        self._keys = keys
        self._timeout = float(timeout)
        self._history = History()
        self._thread: _NetworkThread | None = None
        self.finished = False

    def __enter__(self) -> Self:
        if self._thread is not None:
            raise FederationError("this GossipPeer has joined already: use one `with` block at a time")
        self._module = ModuleState(self._model)
        peer = self._make_peer()
        self._history = peer.history
        self.finished = False
        self._thread = _NetworkThread(peer)
        try:
            self._thread.open()
            self._thread.call(peer.join())
            self._module.load(peer.state)
        except BaseException:
            self._close()
            raise
        return self

    def mix(self) -> None:
        """Send the model, wait for the other peers, and load the robust mixture in place."""
        if self._thread is None:
            raise FederationError("mix() needs connected peers: call it inside `with GossipPeer(...) as peer:`")
        peer = self._thread.peer
        if not self.finished:
            self._thread.call(peer.mix(self._module.read()))
            self.finished = peer.is_over
            if self.finished:
                log.warning("more than f=%d peers have finished, so further training here is discarded", self._f)
        self._module.load(peer.state)

    def __exit__(self, kind: type[BaseException] | None, *details: object) -> None:
        if self._thread is None:
            return
        try:
            if kind is None:
                peer = self._thread.peer
                self._thread.call(peer.finish(self._module.read()))
                self._module.load(peer.state)
                self._thread.deliver_messages()
        finally:
            self._close()

    def __verdict__(self) -> Verdict | None:
        return self._history.__verdict__()

    def _close(self) -> None:
        assert self._thread is not None
        self._thread.stop()
        self._thread = None
        self.finished = True
        if verdict := self.__verdict__():
            log.log(WARNING if needs_attention(verdict) else INFO, "%s", verdict)

    def _make_peer(self) -> LoopPeer:
        state = self._module.read()
        if not is_finite(state.parameters):
            raise ModelError("the model's parameters hold NaN or Inf: initialize them before the peer joins")
        ids = tuple(self._addresses)
        graph = build_graph("complete", ids, 0)
        rounds = Rounds(deadline=self._timeout, patience=self._timeout)
        run = Run(lambda: graph, frozenset(ids), self._f, rounds=rounds)
        listed = [(address.host, address.port) for address in self._addresses.values()]
        terms: dict[str, Any] = {"the peer list": f"{len(ids)} addresses, hash {compute_hash(listed)}", "f": self._f}
        numbers = len(state.parameters) + len(state.buffers)
        contract = LoopContract("GossipPeer", "", numbers, state.parameters.dtype, terms | self._module.describe())
        plan = Deployment(run, self._operator, contract, lambda _: None, addresses=self._addresses, evaluate_every=0)
        return LoopPeer(plan, self._index, state, self._module.layers, self._keys)


class _NetworkThread:
    """Keeps a peer's connections alive while its user trains."""

    def __init__(self, peer: LoopPeer) -> None:
        self.peer = peer
        self._opened: Future[None] = Future()
        self._closing = asyncio.Event()
        self._ended = threading.Event()  # an interrupted Thread.join cannot be repeated before Python 3.13
        self._loop = asyncio.new_event_loop()
        self._serving = self._loop.create_task(self._serve())
        self._thread = threading.Thread(target=self._run_loop, name="byzflow gossip", daemon=True)

    def open(self) -> None:
        self._thread.start()
        self._opened.result()

    def call(self, work: Coroutine[Any, Any, None]) -> None:
        result = asyncio.run_coroutine_threadsafe(work, self._loop)
        try:
            result.result()
        finally:
            result.cancel()  # after Ctrl-C

    def deliver_messages(self) -> None:
        """Close each connection once the other peer has received everything."""
        self._loop.call_soon_threadsafe(self._closing.set)
        self._ended.wait()

    def stop(self) -> None:
        with suppress(RuntimeError):  # the loop has ended
            self._loop.call_soon_threadsafe(self._serving.cancel)
        self._thread.join()

    def _run_loop(self) -> None:
        with asyncio.Runner(loop_factory=lambda: self._loop) as runner:
            runner.run(asyncio.wait([self._serving]))
            self._ended.set()

    async def _serve(self) -> None:
        try:
            async with self.peer.network:
                self._opened.set_result(None)
                await self._closing.wait()
        except Exception as error:
            if self._opened.done():
                raise
            self._opened.set_exception(error)


def _parse_peers(peers: Sequence[str], bind_host: str | None) -> dict[NodeId, Address]:
    if isinstance(peers, str) or not isinstance(peers, Sequence) or len(peers) < 2:
        raise SpecError(f'peers must be a list of two or more "host:port", including this peer, got {peers!r:.80}')
    addresses: dict[NodeId, Address] = {}
    for index, text in enumerate(peers):
        port = 0
        with suppress(ActorError, ValueError):
            host, port = parse_address(f"tcp://{text}")
        if not port:
            raise SpecError(f'peers[{index}] must be "host:port" with a port from 1 to 65535, got {text!r:.80}')
        address = Address(host, port, bind_host or host)
        if address in addresses.values():
            raise SpecError(f"peers lists {text} twice: give each peer its own host or port")
        addresses[index] = address
    return addresses


def _check_keys(keys: str | Path | None, addresses: dict[NodeId, Address], index: int) -> None:
    if keys is None:
        for host in (*(address.host for address in addresses.values()), addresses[index].bind_host):
            if not is_loopback(str(host)):
                raise SpecError(f"{host} is beyond loopback: pass keys, a folder from `byzflow keys new node-{index}`")
        return
    trusted = Keys.open_folder(keys).names().values()
    for node in addresses:
        if node != index and f"node-{node}" not in trusted:
            raise SpecError(f"{keys} does not trust node-{node}: run `byzflow keys trust node-{node}.crt --dir {keys}`")
