"""The part of each rank in the watch: it posts its place in each beat, and answers the requests of the judge.

The store holds one `Status`, which names the judge: at first rank 0. Candidates use compare-and-set, so one wins.

FOLLOWER ──the judge is silent──► CANDIDATE ──its claim is stored──► JUDGE ──another claim is stored──► FOLLOWER
"""

import time
from collections.abc import Callable, Collection
from enum import Enum, auto
from threading import Event, Thread
from typing import Any

from msgspec.structs import replace

from byzflow_lightning.ddp.stalls.last_step import LastStep
from byzflow_lightning.ddp.stalls.processes import LocalRanks
from byzflow_lightning.ddp.stalls.store import Post, Request, Status, StoreClient, start_thread

MIN_BEAT_S = 1.0
MAX_POSTS_PER_S = 150  # of all ranks together, since rank 0 may serve the store
ANSWER_BEATS = 4  # after which a rank or the store counts as silent
MAX_COUNTED_BEATS = 3  # if one beat takes longer, this process was paused
MIN_POLL_S = 0.002
NO_BEAT = -1  # no status has it


class Role(Enum):
    FOLLOWER = auto()  # reads the status
    CANDIDATE = auto()  # claims the status. Rank 0 is never a follower: it takes over again between two requests
    JUDGE = auto()  # renews the status in each beat, and reads all posts


class Member:
    """`make_post(is_detailed)` describes this rank. All times leave out a pause of this process, as in a debugger."""

    def __init__(
        self,
        rank: int,
        n: int,
        client: StoreClient,
        make_post: Callable[[bool], Post],
        last_step: LastStep,
        local: LocalRanks,
    ) -> None:
        self.rank = rank
        self.client = client
        self.local = local
        self._make_post = make_post
        self._last_step = last_step
        self.beat_s = max(MIN_BEAT_S, n / MAX_POSTS_PER_S)
        self.answer_s = ANSWER_BEATS * self.beat_s
        self.wakeup = Event()
        self.status = Status()
        self._asked = Status()  # this rank's last request, which `status` loses if another judge takes over
        self.posts: dict[int, Post] = {}  # of all ranks, if this one is the judge
        self.answered = 0
        self.clock_s = 0.0
        self._progress_at = self._status_at = self._reply_at = 0.0  # by `clock_s`: the times of their last changes
        self._progress = (0, 0)
        self._replies = 0
        self._digest: tuple[int, str] | None = None
        self._task: Thread | None = None

    @property
    def idle_s(self) -> float:
        """The time since any rank made progress. Without the store, only this rank's counts."""
        return self.clock_s - self._progress_at

    @property
    def is_isolated(self) -> bool:
        return self.client.has_failed or self.clock_s - self._reply_at >= self.answer_s

    @property
    def _may_replace_judge(self) -> bool:
        is_silent = self.clock_s - self._status_at >= self.answer_s
        return is_silent and self.status.request in ("", "stack")  # a checkpoint may hold the GIL

    @property
    def role(self) -> Role:
        if self.status.judge == self.rank:
            return Role.JUDGE
        if self._may_replace_judge or self.rank == 0:
            return Role.CANDIDATE
        return Role.FOLLOWER

    @property
    def has_conclusion(self) -> bool:
        """Whether the training cannot go on, and this rank has nothing to save."""
        status = self.status
        is_saving = status.request == "save" and status.saver == self.rank and self.answered != status.number
        return bool(status.outcome) and (self.role is Role.JUDGE or not is_saving)

    def run_beat(self, pause_s: float) -> None:
        start = time.monotonic()
        self.wakeup.wait(pause_s)
        self.wakeup.clear()
        post = self._make_post(self.status.request == "stack")
        post.answered = self.answered
        post.digest = self._digest
        silent_beat = self.status.beat if self._may_replace_judge else NO_BEAT
        self.client.exchange(post, self._make_claim(), silent_beat, self.beat_s)
        if self.client.replies != self._replies:
            self._read_reply()
        elif self.is_isolated or not self._replies:
            self.posts = {self.rank: post}
        self.clock_s += min(time.monotonic() - start, MAX_COUNTED_BEATS * self.beat_s)
        progress = (post.progress, self.status.progress)
        if progress != self._progress:
            self._progress = progress
            self._progress_at = self.clock_s
        self._answer_request()

    def _make_claim(self) -> Status | None:
        """Return the status that this rank wants to store."""
        status = self.status
        if self.role is Role.JUDGE:
            progress = sum(other.progress for other in self.posts.values())
            return replace(status, beat=status.beat + 1, progress=progress % 2**62)
        if self.role is Role.CANDIDATE:
            return replace(status, judge=self.rank, beat=status.beat + 1, request="")
        return None

    def _read_reply(self) -> None:
        """Take the store's status. Only this makes a rank the judge, or ends that role."""
        client = self.client
        self._replies = client.replies
        self._reply_at = self.clock_s
        if client.status.beat != self.status.beat:
            self._status_at = self.clock_s
        stays_judge = client.status.judge == self.rank and self.role is Role.JUDGE
        if stays_judge:  # a late reply may lack the present request
            self.status = replace(self.status, beat=client.status.beat, progress=client.status.progress)
        else:
            self.status = client.status
        self.posts = client.posts

    def _answer_request(self) -> None:
        status = self.status
        if status.number == self.answered or (self._task is not None and self._task.is_alive()):
            return
        if status.request == "digest" or (status.request == "save" and status.saver == self.rank):
            self._task = start_thread(lambda: self._run_task(status))  # a device or a disk may never return
        else:
            self.answered = status.number
            self.wakeup.set()

    def _run_task(self, status: Status) -> None:
        try:
            if status.request == "digest":
                self._digest = self._last_step.compute_digest()
            else:
                self._last_step.save()
        finally:
            self.answered = status.number
            self.wakeup.set()

    def ask(self, request: Request, skipped: Collection[int] = (), work_s: float = 0, **fields: Any) -> list[int]:
        """As the judge, send a request to all ranks, and return those that neither answer nor have left."""
        self.status = self._asked = replace(self.status, request=request, number=self.status.number + 1, **fields)
        self.run_beat(0)
        self.wait_until(lambda: self.has_answers(skipped), work_s + self.answer_s)
        return self._list_unanswered()

    def _list_unanswered(self) -> list[int]:
        asked = self._asked
        states = ("running",) if asked.request == "stack" else ("running", "failed", "error")  # these posted stacks
        return [rank for rank, post in self.posts.items() if post.state in states and post.answered != asked.number]

    def has_answers(self, skipped: Collection[int]) -> bool:
        if not self._replies and not self.is_isolated:
            return False
        return all(rank in skipped or self.local.has_ended(rank) for rank in self._list_unanswered())

    def read_digests(self) -> dict[int, tuple[int, str]]:
        posts = {rank: post for rank, post in self.posts.items() if post.answered == self._asked.number}
        return {rank: post.digest for rank, post in posts.items() if post.digest and post.state != "stopped"}

    def end_request(self) -> None:
        self.status = replace(self.status, request="")

    def wait_until(self, is_done: Callable[[], bool], timeout_s: float) -> None:
        """Run beats, at first in quick succession, until the condition holds or the timeout has passed."""
        deadline = self.clock_s + timeout_s
        pause_s = MIN_POLL_S
        while not is_done() and self.clock_s < deadline:
            self.run_beat(pause_s)
            pause_s = min(1.5 * pause_s, self.beat_s / 4)
