"""Pull replies on other threads, because a grid's `pull_messages` blocks while a reply's arrays are still arriving."""

import threading
import time
from collections import deque
from collections.abc import Callable, Collection, Iterable
from contextvars import copy_context
from dataclasses import dataclass, field
from logging import getLogger
from typing import Any

from flwr.app import Message

from byzflow_flower.internals import list_arrivals, wrap_object_pulls
from byzflow_flower.robust.waits.waiting import POLL_SECONDS, SIMULATION_SECONDS, choose_patience
from byzflow_flower.robust.wrapped.metric_functions import is_from_flower

logger = getLogger("flwr")  # Flower's own
Pull = Callable[[list[str]], Iterable[Message]]
PATIENCE_S: float | None = 0.25  # after it, pulls go on in the background
CANCEL_TIMEOUT_S = 2.0
MAX_PULLS = 4  # at once, without those that wait for an upload
MAX_OBJECT_REQUESTS = 4  # at once, since they share their connections with the heartbeat of the server app
_object_requests = threading.BoundedSemaphore(MAX_OBJECT_REQUESTS)
_this_thread = threading.local()


class _Cancelled(Exception):
    """Ends Flower's wait for the arrays of a reply."""


@dataclass(eq=False)
class _Download:
    """One call of `pull_messages`."""

    ids: list[str]
    pull: Pull
    shows_uploads: bool = False  # else a wait for an upload is assumed once no pull ends for a while
    awaits_upload: bool = False
    seconds: float = 0.0
    replies: list[Message] = field(default_factory=list)
    error: BaseException | None = None
    is_done: bool = False
    is_cancelled: bool = False


class Downloads:
    """The pulls of one grid. A grid hands out each reply once, so no id is in two of them."""

    def __init__(self, grid: Any = None) -> None:
        self._uses_threads = choose_patience(grid) != SIMULATION_SECONDS  # it has no uploads
        self._may_need_own_thread = grid is not None and not is_from_flower(type(grid))
        self.calls = 0  # for single groups, in the latest pull
        self._downloads: list[_Download] = []
        self._threads: list[threading.Thread] = []
        self._changed = threading.Condition()
        wrap_object_pulls(_pull_objects)

    def pull_replies(self, pull: Pull, groups: Collection[list[str]]) -> list[Message]:
        """Return the replies that have fully arrived. No group blocks another, and a SuperLink gets one request."""
        pulled = {message_id for download in self._downloads for message_id in download.ids}
        groups = [[message_id for message_id in group if message_id not in pulled] for group in groups]
        ids = [message_id for group in groups for message_id in group]
        replies: list[Message] = []
        queue = deque[_Download]()
        if ids and not self._uses_threads:
            replies += pull(ids)
        elif ids and (arrivals := list_arrivals(pull, ids)) is not None:
            queue += (_Download([key], own_pull, shows_uploads=True) for key, own_pull in arrivals.items())
        else:
            queue += (_Download(group, pull) for group in groups if group)
        self.calls = sum(not download.shows_uploads for download in queue)
        self._downloads += queue
        self._run_queue(queue)
        done = [download for download in self._downloads if download.is_done]
        for download in done:
            if download.error is not None and not download.is_cancelled:
                self._handle_error(download, download.error)
        finished = set(done)
        self._downloads = [download for download in self._downloads if download not in finished]
        return replies + [reply for download in done for reply in download.replies]

    def cancel_others(self, ids: Collection[str]) -> None:
        for download in self._downloads:
            download.is_cancelled |= not any(message_id in ids for message_id in download.ids)

    def close(self) -> list[str]:
        """End all pulls, and return their ids. A grid other than Flower's may keep its thread, which is a daemon."""
        self.cancel_others(())
        deadline = time.perf_counter() + CANCEL_TIMEOUT_S
        for thread in self._threads:
            thread.join(max(0.0, deadline - time.perf_counter()))
        ids = [message_id for download in self._downloads for message_id in download.ids]
        self._downloads = []
        self._threads = []
        return ids

    def _handle_error(self, download: _Download, error: BaseException) -> None:
        """Repeat the pull on this thread, to which an app's grid may be bound, as by a database connection."""
        download.error = None
        if not self._may_need_own_thread:
            raise error
        download.replies = list(download.pull(download.ids))
        if self._uses_threads:
            self._uses_threads = False
            text = "the grid's pull_messages failed on another thread (%.200r), so a slow upload can hold up a step"
            logger.warning(text, error)

    def _run_queue(self, queue: deque[_Download]) -> None:
        """Begin all pulls, on a few threads. One that waits for an upload is replaced."""
        self._threads = [thread for thread in self._threads if thread.is_alive()]
        new = list(queue)
        count = 1  # an app's grid may not expect more
        with self._changed:
            while True:
                for _ in range(min(count, len(queue))):
                    arguments = self._work, queue.popleft(), queue
                    thread = threading.Thread(None, copy_context().run, "byzflow pull", arguments, daemon=True)
                    thread.start()
                    self._threads.append(thread)
                queued = len(queue)
                fastest_s = min((download.seconds for download in new if download.is_done), default=0.0)
                patience_s = PATIENCE_S and max(PATIENCE_S, 2 * fastest_s)  # a busy link delays each pull
                self._changed.wait_for(lambda: all(download.is_done for download in self._downloads), patience_s)
                if not queue:
                    return
                running = [download for download in new[: -len(queue)] if not download.is_done]
                for download in running:
                    download.awaits_upload |= len(queue) == queued and not download.shows_uploads
                count = MAX_PULLS - sum(not download.awaits_upload for download in running)

    def _work(self, download: _Download, queue: deque[_Download]) -> None:
        while True:
            _this_thread.download = download
            began = time.perf_counter()
            try:
                download.replies = [] if download.is_cancelled else list(download.pull(download.ids))
            except BaseException as error:  # the caller's thread raises it
                download.error = error
            with self._changed:
                download.seconds = time.perf_counter() - began
                download.is_done = True
                while download.error and queue and not download.shows_uploads:  # more calls might lose their replies
                    queue.pop().is_done = True
                if not queue or download.awaits_upload:
                    self._changed.notify()
                    return
                download = queue.popleft()


def _pull_objects(pull_objects: Callable[..., Any], *args: Any, **options: Any) -> Any:
    """Let `Downloads` end the wait of Flower's own grid, whose threads would keep the process alive."""
    download = getattr(_this_thread, "download", None)
    if download is None or "pull_object_fn" not in options:
        return pull_objects(*args, **options)
    pull_object = options["pull_object_fn"]
    workers = set()

    def pull_unless_cancelled(object_id: str) -> Any:
        workers.add(threading.current_thread())
        with _object_requests:
            if download.is_cancelled:
                raise _Cancelled
            try:
                return pull_object(object_id)
            except Exception:  # Flower tries again if the object has yet to arrive
                download.awaits_upload = True
                raise

    retries = dict.fromkeys(["max_time", "max_tries_per_object"])  # at these limits, Flower would drop the reply
    retries |= dict.fromkeys(["initial_backoff", "backoff_cap"], POLL_SECONDS)
    try:
        return pull_objects(*args, **options | retries | {"pull_object_fn": pull_unless_cancelled})
    finally:
        for worker in workers - {threading.current_thread()}:
            worker.join(CANCEL_TIMEOUT_S)
