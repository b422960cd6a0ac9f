"""All links of one process: its listener, the links that it dials, and an account for each peer.

Worker pools and federations both use it. A hub does not interpret the messages after the handshake.
"""

import asyncio
import re
import ssl
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from logging import getLogger
from pathlib import Path
from random import Random
from typing import Self

from byzflow.common.system import count_free_descriptors
from byzflow.errors import ActorError, LinkClosed, sanitize_line
from byzflow.transport import handshake
from byzflow.transport.address import parse_address, resolve_keys
from byzflow.transport.keys import Keys
from byzflow.transport.link import REFUSED, Frame
from byzflow.transport.quota import UNTRUSTED, Budget
from byzflow.transport.socket_link import SocketLink, shut_down_socket
from byzflow.transport.strangers import MAX_PENDING_HANDSHAKES, IncomingHandshake, PendingHandshakes
from byzflow.transport.wire import Limits

HANDSHAKE_LIMITS = Limits(header=1 << 12, body=0, arrays=0)
HANDSHAKE_TIMEOUT_S = 5.0
DIAL_ATTEMPTS = 5
MIN_BACKOFF_S, MAX_BACKOFF_S = 0.2, 5.0
# Checkpoints, ledgers and the program's other files need these.
RESERVED_DESCRIPTORS = 32

Serve = Callable[[SocketLink], Awaitable[None]]
OnTrouble = Callable[[str, ActorError, float], None]
"""Called after each failed attempt with host:port, the error, and the seconds until the next attempt."""
log = getLogger("byzflow")
PEER_TEXT_PATTERN = re.compile(r"'[^']*'?|-?\d+")  # numbers and quoted words in a reason, which the peer can choose
MAX_LOGGED_REASONS = 100
# Valid frames so outweigh at most ten faults.
MAX_SCORE = 100.0
FAULT_PENALTY = 10.0  # points for each rejected frame
SLOW_PENALTY = 5.0  # points for a link that was silent, or ended within a frame


@dataclass
class _Quota:
    budget: Budget
    links: list[SocketLink] = field(default_factory=list)
    past_score: float = 0.0  # score from links that have ended

    @property
    def score(self) -> float:
        """The score, between -100 and 100, by which peers keep their places. Good frames raise it, faults lower it."""
        return _clamp_score(self.past_score + sum(link.frames_in for link in self.links))

    def remove_link(self, link: SocketLink) -> None:
        """Remove a link that has ended, and keep its score."""
        faults = sum(link.refused.values())
        self.links.remove(link)
        cost = SLOW_PENALTY if link.slow else FAULT_PENALTY * faults
        self.past_score = _clamp_score(_clamp_score(self.past_score + link.frames_in) - cost)


class Accounts:
    """The quotas of all peers, and counts of their refused frames and links."""

    def __init__(self, budget: int, forget: bool) -> None:
        """`budget` is in bytes for each peer. `forget` drops peers without a link, if only addresses identify them."""
        self.budget, self._forget = budget, forget
        self.refused: dict[str, dict[str, int]] = {}  # peer -> reason -> count
        self._quotas: dict[str, _Quota] = {}
        self._logged_kinds: set[str] = set()

    @property
    def links(self) -> dict[str, list[SocketLink]]:
        """Open links by peer, in both directions."""
        return {peer: list(quota.links) for peer, quota in self._quotas.items() if quota.links}

    def score(self, peer: str) -> float:
        """Return a peer's score, between -100 and 100, or 0 for an unknown peer."""
        return self._quotas[peer].score if peer in self._quotas else 0.0

    def count(self, peer: str, reason: str) -> None:
        """Count a refusal. At most 1000 peers and 20 reasons for each are kept apart."""
        reasons = self.refused.setdefault(peer if peer in self.refused or len(self.refused) < 1000 else "others", {})
        reason = sanitize_line(reason, 100)
        reason = reason if reason in reasons or len(reasons) < 20 else "other reasons"
        kind = PEER_TEXT_PATTERN.sub("*", reason)
        if kind not in self._logged_kinds and len(self._logged_kinds) < MAX_LOGGED_REASONS:
            self._logged_kinds.add(kind)
            log.warning("refused %s: %s (more of this kind are counted, not logged)", peer, reason)
        reasons[reason] = reasons.get(reason, 0) + 1

    def _register_link(self, link: SocketLink) -> Budget:
        quota = self._quotas.setdefault(link.peer, _Quota(Budget(self.budget)))
        quota.links.append(link)
        return quota.budget

    def _unregister_link(self, link: SocketLink) -> None:
        if not link.peer:
            self.count("unknown", UNTRUSTED)
        elif (quota := self._quotas.get(link.peer)) is not None:
            quota.remove_link(link)
            if self._forget and not quota.links:
                del self._quotas[link.peer]


def _clamp_score(score: float) -> float:
    return max(-MAX_SCORE, min(MAX_SCORE, score))


class Unreachable(ActorError):
    """Raised if no connection to an address could be opened."""


def iter_backoff_delays(random: Random, longest: float = MAX_BACKOFF_S) -> Iterator[float]:
    """Yield the seconds before each further attempt. They double up to `longest`, times 0.5 to 1 at random."""
    pause = 2 * MIN_BACKOFF_S
    while True:
        yield min(pause, longest) * random.uniform(0.5, 1.0)
        pause = min(2 * pause, 2 * longest)


class Hub(Accounts):
    """The links of one process. Use it with `async with`.

    Parameters
    ----------
    listen : tcp://host:port. Port 0 takes a free port; `url` then tells which. None: the hub only dials.
    serve : called with each link that came in. The link ends when the call returns.
    keys : own and trusted keys, or their folder. Needed unless the address can only be reached from this machine.
    plain : allows links without keys, with a warning. Then nothing proves identity: `link.peer` is an address, and
        `link.said` is a claim.
    purpose : the purpose of the links, such as "actors" or "federation:RUN". Both sides must name the same.
    also : further purposes of links that come in. The link says which one it has.
    connections : the largest number of open links that came in, and `each` that of one peer if keys identify peers.
        When all places are taken, a new peer replaces the one with the lowest score, if its own score is higher. The
        number is smaller where this process may not open enough files.
    budget : bytes of arrays of one peer that may wait here, by default twice `limits.body`. The hub reads no further
        from this peer's links until there is room.
    random : the random generator for the pauses between attempts.
    """

    def __init__(
        self,
        listen: str | None = None,
        serve: Serve | None = None,
        *,
        keys: str | Path | Keys | None = None,
        plain: bool = False,
        purpose: str = "actors",
        also: Sequence[str] = (),
        connections: int = 128,
        each: int = 32,
        limits: Limits | None = None,
        budget: int | None = None,
        random: Random | None = None,
    ) -> None:
        if (listen is None) != (serve is None):
            raise ActorError("a hub that listens needs `serve`, and one that does not cannot use it")
        self.limits = limits or Limits()
        super().__init__(2 * self.limits.body if budget is None else budget, forget=keys is None)
        self.host, self.port = ("", 0) if listen is None else parse_address(listen)
        self.keys = resolve_keys(self.host or "localhost", keys, plain)
        self.plain, self.purpose, self.connections, self.each = plain, purpose, connections, each
        self._purposes = (purpose, *also)
        self._serve, self._random = serve, random or Random()
        self._serving: dict[SocketLink, asyncio.Task[None]] = {}  # links that came in, and the tasks that serve them
        self._server: asyncio.Server | None = None
        self._pending: PendingHandshakes | None = None

    @property
    def url(self) -> str:
        """The address of the listener."""
        return f"tcp://{self.host}:{self.port}"

    @property
    def serving(self) -> int:
        """The number of open links that came in."""
        return sum(link.open for link in self._serving)

    async def __aenter__(self) -> Self:
        if self._serve is not None:
            names = None if self.keys is None else self.keys.names()
            context = None if self.keys is None else self.keys.make_tls_context(server=True)

            def make_link() -> SocketLink:
                return SocketLink(HANDSHAKE_LIMITS, names, self._admit_link, self._unregister_link)

            def start_tls(context: ssl.SSLContext) -> IncomingHandshake:
                return IncomingHandshake(context, HANDSHAKE_TIMEOUT_S, make_link, pending, self.count)

            descriptors = max(8, count_free_descriptors() - RESERVED_DESCRIPTORS)
            self.connections = min(self.connections, descriptors // 2)
            limit = max(1, min(MAX_PENDING_HANDSHAKES, descriptors // 4, self.connections // 2))
            pending = self._pending = PendingHandshakes(limit, self.count)
            self._server = await asyncio.get_running_loop().create_server(
                make_link if context is None else lambda: start_tls(context),
                self.host,
                self.port,
                backlog=min(100, pending.limit),  # the loop accepts so many at once, before any of them can be refused
            )
            self.port = self._server.sockets[0].getsockname()[1]
        return self

    async def __aexit__(self, *exc_info: object) -> None:
        for task in self._serving.values():
            task.cancel()
        try:
            await self._stop_accepting()
        finally:
            if self._server is not None and self._pending is not None:
                for listener in self._server.sockets:
                    shut_down_socket(listener)
                self._server.close()
                self._pending.abort_all()
            for links in self.links.values():
                for link in links:
                    link.refuse("this link was closed")
        await asyncio.sleep(0)  # asyncio closes the sockets in its next step
        if self._serving:
            await asyncio.wait(self._serving.values())
        if self._server is not None:
            await self._server.wait_closed()

    async def _stop_accepting(self) -> None:
        """Accept no further connection, and let those that are accepted already reach this hub.

        asyncio leaves such a socket open if its listener closes first.
        """
        if self._server is not None:
            for listener in self._server.sockets:
                with suppress(NotImplementedError):  # the event loop of Windows
                    asyncio.get_running_loop().remove_reader(listener.fileno())
            await asyncio.sleep(0)  # asyncio makes the transport in one step,
            await asyncio.sleep(0)  # and tells its protocol in the next

    def resolve_url(self, url: str) -> tuple[str, int, Keys | None]:
        """Return host, port and keys for a link to `url`. Raises ActorError for settings that do not allow it."""
        host, port = parse_address(url)
        return host, port, resolve_keys(host, self.keys, self.plain)

    async def dial(
        self, url: str, said: str = "", *, timeout: float = HANDSHAKE_TIMEOUT_S, attempts: int = DIAL_ATTEMPTS
    ) -> SocketLink:
        """Open a link and complete its handshake. Raises ActorError.

        `said` is this side's name, a claim. `timeout` limits each step, in seconds. A connection that fails is tried
        `attempts` times, with growing pauses.
        """
        host, port, keys = self.resolve_url(url)
        delays = iter_backoff_delays(self._random)
        last_error: Exception | None = None
        for attempt in range(attempts):
            await asyncio.sleep(next(delays) if attempt else 0)
            try:
                link = await self._open_connection(host, port, keys, timeout)
            except ssl.SSLError as error:
                raise ActorError(handshake.describe_tls_error(url, error)) from None
            except (OSError, TimeoutError) as error:
                last_error = error
                continue
            try:
                async with asyncio.timeout(timeout):
                    await handshake.send_handshake(link, said, self.purpose)
            except BaseException as error:
                await link.close()
                match error:
                    case LinkClosed() | TimeoutError():
                        raise ActorError(handshake.describe_handshake_failure(url, error)) from None
                    case ActorError():
                        error.args = (f"{url} {error}",)
                raise
            return link
        program = "`byzflow actor-server`" if self.purpose.startswith("actors") else "the other side"
        raise Unreachable(
            f"{url} cannot be reached: {last_error or 'no answer'}; is {program} running there, and the port open?"
        )

    async def keep(
        self,
        url: str,
        serve: Callable[[SocketLink], Awaitable[bool | None]],
        said: str = "",
        *,
        on_trouble: OnTrouble | None = None,
        timeout: float = HANDSHAKE_TIMEOUT_S,
        longest: float = MAX_BACKOFF_S,
    ) -> None:
        """Dial until the other side answers, serve the link, and dial again when it ends, until `serve` returns True.

        LinkClosed and Refused in `serve` also lead to a new attempt. Other errors of `serve` are raised. The pause
        grows up to `longest` seconds. It starts again from the shortest after a link that lasted longer than that.
        """
        host, port, _ = self.resolve_url(url)  # raises mistakes in the settings, which no further attempt can correct
        delays = iter_backoff_delays(self._random, longest)
        while True:
            started_at = asyncio.get_running_loop().time()
            try:
                link = await self.dial(url, said, timeout=timeout, attempts=1)
            except ActorError as error:
                failure = error
            else:
                failure = LinkClosed("the link ended")
                try:
                    if await serve(link):
                        return
                except (LinkClosed, handshake.Refused) as error:
                    failure = error
                finally:
                    await link.close()
            if asyncio.get_running_loop().time() - started_at > longest:
                delays = iter_backoff_delays(self._random, longest)
            pause = next(delays)
            if on_trouble is not None:
                on_trouble(f"{host}:{port}", failure, pause)
            await asyncio.sleep(pause)

    async def _open_connection(self, host: str, port: int, keys: Keys | None, timeout: float) -> SocketLink:
        async with asyncio.timeout(timeout):
            _, link = await asyncio.get_running_loop().create_connection(
                lambda: SocketLink(
                    self.limits, None if keys is None else keys.names(), self._register_link, self._unregister_link
                ),
                host,
                port,
                ssl=None if keys is None else keys.make_tls_context(server=False),
                server_hostname="" if keys is not None else None,
            )
        return link

    def _admit_link(self, link: SocketLink) -> Budget:
        """Serve a new connection, unless there are too many."""
        budget = self._register_link(link)
        peer_links = 0 if self.keys is None else sum(other.open and other.peer == link.peer for other in self._serving)
        full = self.serving >= self.connections
        if peer_links >= self.each or (full and (link.certificate_error or not self._try_evict_lower_score(link))):
            self.count(link.peer, "too many connections")
            link.refuse("too many connections")
        else:
            if self._pending is not None:
                self._pending.add_connection(link.where, partial(link.refuse, "too many unfinished handshakes"))
            task = asyncio.get_running_loop().create_task(self._handshake_and_serve(link))
            self._serving[link] = task
            task.add_done_callback(lambda _: self._serving.pop(link, None))
        return budget

    def _try_evict_lower_score(self, link: SocketLink) -> bool:
        lowest = min((other for other in self._serving if other.open), key=lambda other: self.score(other.peer))
        if self.score(lowest.peer) >= self.score(link.peer):
            return False
        self.count(lowest.peer, "ended in favour of a peer with a higher score")
        lowest.refuse("its place went to a peer with a higher score")
        return True

    async def _handshake_and_serve(self, link: SocketLink) -> None:
        assert self._serve is not None
        try:
            async with asyncio.timeout(HANDSHAKE_TIMEOUT_S):
                await handshake.accept_handshake(link, self._purposes, self.limits)
            if self._pending is not None:
                self._pending.remove_connection(link.where)
            await self._serve(link)
        except TimeoutError:
            self.count(link.peer, "no handshake in time")
        except LinkClosed:
            pass  # counted below, if the peer broke the protocol
        except ActorError as error:
            if link.open:
                self.count(link.peer, str(error))
                number = handshake.OTHER_TERMS if isinstance(error, handshake.OtherTerms) else handshake.WIRE_VERSION
                await asyncio.gather(link.send(Frame(REFUSED, number, str(error))), return_exceptions=True)
                await asyncio.sleep(0.05)  # gives the peer time to read the reason
        finally:
            if self._pending is not None:
                self._pending.remove_connection(link.where)
            for reason, times in link.refused.items():
                for _ in range(times):
                    self.count(link.peer, reason)
            await link.close()
