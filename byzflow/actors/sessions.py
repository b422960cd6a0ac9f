"""Sessions: workers that wait for their peer to dial again after a link ended."""

import asyncio
import secrets
from dataclasses import dataclass

from byzflow.actors.remote import LinkWorker
from byzflow.actors.rpc import Rpc
from byzflow.errors import ActorError
from byzflow.transport.link import Link


@dataclass
class _Session:
    worker: LinkWorker
    link: Link
    expiry: asyncio.TimerHandle | None = None


class Sessions:
    """The workers of one peer, which it can find again by a token."""

    def __init__(self, keep_seconds: float, limit: int) -> None:
        """Workers wait `keep_seconds` without a link. At most `limit` of them wait; beyond that the oldest ends."""
        self.keep_seconds, self._limit = keep_seconds, limit
        self._sessions: dict[str, _Session] = {}

    def begin_session(self, worker: LinkWorker, link: Link) -> str:
        """Begin a session for this worker, and return its token. Raises ActorError."""
        if not self.keep_seconds:
            raise ActorError("this server keeps no workers: start it with --keep SECONDS, or dial without keep")
        if any(session.worker is worker for session in self._sessions.values()):
            raise ActorError("this worker has a session already")
        token = secrets.token_hex(16)
        self._sessions[token] = _Session(worker, link)
        return token

    def rejoin(self, token: str, rpc: Rpc) -> tuple[LinkWorker, Link]:
        """Move the worker of this token to the link of `rpc`. Return the worker, and its earlier link to be closed.

        Raises ActorError for an unknown token. This is not a coroutine, because the new link might end during a wait.
        """
        session = self._sessions.get(token)
        if session is None:
            raise ActorError(
                "no worker has a session with this token: the server was restarted, or too much time has passed; "
                "its objects are gone"
            )
        if session.link is rpc.link and session.expiry is None:
            raise ActorError("the worker of this token is already on this link")
        if session.expiry is not None:
            session.expiry.cancel()
            session.expiry = None
        old_link, session.link = session.link, rpc.link
        session.worker.rpc = rpc
        return session.worker, old_link

    def end_session(self, worker: LinkWorker) -> None:
        """End the session of this worker, so that the worker ends with its link."""
        self._sessions = {token: entry for token, entry in self._sessions.items() if entry.worker is not worker}

    def handle_link_end(self, worker: LinkWorker, link: Link) -> None:
        """Handle the end of a link. Its worker waits for the next one, or ends if it has no session."""
        token = next((token for token, entry in self._sessions.items() if entry.worker is worker), "")
        if not token:
            worker.host.close()
        elif (session := self._sessions[token]).link is link:
            session.expiry = asyncio.get_running_loop().call_later(self.keep_seconds, self._expire_session, token)
            waiting = [key for key, entry in self._sessions.items() if entry.expiry]
            if len(waiting) > self._limit:
                self._expire_session(waiting[0])

    def _expire_session(self, token: str) -> None:
        session = self._sessions.pop(token)
        if session.expiry is not None:
            session.expiry.cancel()
        session.worker.host.close()
