"""The messages by which the ranks watch each other, and their way through torch's store."""

import os
import socket
from collections.abc import Callable
from contextlib import suppress
from queue import SimpleQueue
from threading import Event, Thread
from typing import Any, Literal

import msgspec
import torch.distributed as dist

from byzflow_lightning.ddp.stalls.slow_ranks import Mark, Window

# A rank is "running" within `fit`. It leaves as "failed" after an error of the group, with an "error" of its own, or
# as "stopped" at the end or by a signal.
State = Literal["running", "failed", "error", "stopped"]
Request = Literal["", "stack", "digest", "save", "exit"]
# Why a training cannot go on: some ranks are "lost", all have raised an error, or `stall_timeout` has passed.
Outcome = Literal["", "lost", "common error", "timeout"]


class Post(msgspec.Struct, omit_defaults=True):
    """The claims of one rank. `progress` changes while it works, and `answered` is the number of a request."""

    state: State = "running"
    progress: int = 0
    step: int = 0
    phase: str = "setup"
    line: str = "an unknown line"
    windows: tuple[Window, ...] = ()
    answered: int = 0
    is_signalled: bool = False  # whether its launcher is about to kill it
    # The others come only on request, or after an error.
    stack: tuple[str, ...] = ()
    is_waiting: bool = False
    reached: Mark | None = None  # the last mark that its GPU has passed, while that GPU has work left
    issued: Mark | None = None  # the last mark that it has sent to its GPU
    error: str = ""
    digest: tuple[int, str] | None = None  # the number of the point that it remembers, and a hash of those weights


class Status(msgspec.Struct, frozen=True):
    """The message of the judge, the one rank that reads all posts. It writes another `beat` each time."""

    judge: int = 0
    beat: int = 0
    progress: int = 0  # of all ranks together
    request: Request = ""
    number: int = 0  # of the request
    missing: tuple[int, ...] = ()
    saver: int | None = None
    outcome: Outcome = ""
    first_state: State = "running"  # that of rank 0, whose process may end the store


POST_DECODER = msgspec.json.Decoder(Post)
FIRST_STATUS = msgspec.json.encode(Status())


def start_thread(function: Callable[[], None]) -> Thread:
    thread = Thread(target=function, name="byzflow-stalls", daemon=True)
    thread.start()
    return thread


class StoreClient:
    """Calls the store on a thread of its own. A call blocks for ever if the process that serves it is stopped."""

    def __init__(self, store: Any, prefix: str, rank: int, n: int) -> None:
        while isinstance(store, dist.PrefixStore):  # type: ignore[attr-defined]
            store = store.underlying_store
        self._store = store
        self._address = (store.host, store.port) if isinstance(store, dist.TCPStore) else None  # type: ignore[attr-defined]
        has_agent = os.environ.get("TORCHELASTIC_USE_AGENT_STORE") == "True"
        self._ends_with_first_rank = self._address is not None and not has_agent
        self._rank = rank
        self._status_key = f"{prefix}/status"
        self._keys = [f"{prefix}/{other}" for other in range(n)]
        self._calls: SimpleQueue[tuple[Post, Status | None, int] | None] = SimpleQueue()
        self._is_idle = Event()
        self._is_idle.set()
        self.status = Status()
        self.posts: dict[int, Post] = {}
        self.replies = 0
        self.has_failed = False
        self._thread = start_thread(self._serve_calls)

    def exchange(self, post: Post, claim: Status | None, silent_beat: int, timeout_s: float) -> None:
        """Send this rank's post, and read the status. With a `claim`, replace the status and read all posts.

        Another judge is replaced only if it is still at `silent_beat`, or by rank 0 between two requests.
        """
        if self._is_idle.wait(timeout_s) and not self.has_failed:
            self._is_idle.clear()
            self._calls.put((post, claim, silent_beat))
            self._is_idle.wait(timeout_s)

    def close(self, timeout_s: float) -> None:
        self._calls.put(None)
        self._thread.join(None if self._is_idle.is_set() else timeout_s)

    def is_first_rank_lost(self, timeout_s: float) -> bool:
        """Return whether rank 0 serves this silent store, and its host answers. Else this rank may be cut off."""
        if self._address is None or not self._ends_with_first_rank:
            return False
        try:
            socket.create_connection(self._address, timeout_s).close()  # the system accepts for a stopped process
        except OSError as error:
            return isinstance(error, ConnectionError)
        return self.replies > 0  # else this rank may still be connecting

    def _serve_calls(self) -> None:
        is_connected = self._address is None
        while (call := self._calls.get()) is not None:
            try:
                if not is_connected:  # a shared connection would wait behind the calls of the training
                    self._store = dist.TCPStore(*self._address, wait_for_workers=False)  # type: ignore[attr-defined, misc]
                    is_connected = True
                self._call_store(*call)
                self.replies += 1
            except RuntimeError, msgspec.MsgspecError:
                self.has_failed = True
            self._is_idle.set()
        self._store = None  # this closes the connection; DDP's hook keeps the watch after its training

    def _call_store(self, post: Post, claim: Status | None, silent_beat: int) -> None:
        store = self._store
        store.set(self._keys[self._rank], msgspec.json.encode(post))
        text = store.compare_set(self._status_key, b"", FIRST_STATUS)  # `get` would wait for a missing key
        status = msgspec.json.decode(text, type=Status)
        is_vacant = status.beat == silent_beat or (self._rank == 0 and not status.request)
        if claim is not None and (status.judge == self._rank or is_vacant):
            text = store.compare_set(self._status_key, text, msgspec.json.encode(claim))
            status = msgspec.json.decode(text, type=Status)
        if status.judge == self._rank:
            self.posts = self._read_posts()
        self.status = status
        if status.first_state != "running" and status.number == post.answered and self._rank != 0:
            self.has_failed = self._ends_with_first_rank  # torch would print the error of a later call

    def _read_posts(self) -> dict[int, Post]:
        if not self.posts:  # a rank may be lost before its first post
            for key in self._keys:
                self._store.compare_set(key, b"", b"{}")
        posts = dict.fromkeys(range(len(self._keys)), Post())
        for rank, text in enumerate(self._store.multi_get(self._keys)):
            with suppress(msgspec.MsgspecError, RecursionError):
                posts[rank] = POST_DECODER.decode(text)
        return posts
