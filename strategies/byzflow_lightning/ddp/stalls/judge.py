"""The decisions of the watch. Rank 0 takes them, and any other rank while rank 0 is silent.

WATCHING ──► FAILING ──► CONCLUDED ──► EXITING
    │                      ▲   │
    ├──────────────────────┘   ▼
    └──────────────────────► LEAVING
"""

import math
import os
import sys
import time
from collections import Counter
from collections.abc import Collection
from contextlib import suppress
from enum import Enum, auto
from functools import partial
from logging import getLogger
from typing import Literal, NoReturn

from msgspec.structs import replace

from byzflow_lightning.ddp.stalls.last_step import NOT_SAVED, LastStep
from byzflow_lightning.ddp.stalls.member import Member, Role
from byzflow_lightning.ddp.stalls.reports import Reporter
from byzflow_lightning.ddp.stalls.stacks import find_missing_ranks
from byzflow_lightning.ddp.stalls.store import Outcome, start_thread
from byzflow_lightning.reducer.faults.fault_log import list_hosts

log = getLogger("byzflow_lightning")
REPORT_AFTER_S = 120.0  # most compilations and checkpoints take less
MIN_SAVE_S = 30.0  # a checkpoint gets this time, or `stall_timeout` if that is longer
EXIT_CODE = 75  # EX_TEMPFAIL
EXIT_DELAY_S = 1.5  # torchrun blames the first rank that ends, by whole seconds
FIRST_RANK_LOST = "it serves torch's store, which does not answer, so it is dead or stopped"
# How this rank's training ends: as planned, by a signal, by an error of the group or its own, or by the launcher.
Departure = Literal["finished", "stopped", "failed", "error", "killed"]


class Phase(Enum):
    WATCHING = auto()  # this rank trains
    FAILING = auto()  # it cannot go on, and waits for the judge's conclusion
    CONCLUDED = auto()  # the lost ranks are named, and this rank has done its part in saving the last step
    EXITING = auto()  # the job has timed out, so this process ends
    LEAVING = auto()  # the program goes on without the watch


class Judge:
    """Runs on each rank, and acts on one. Other threads only call `note_departure`, and set `stall_timeout`."""

    def __init__(self, member: Member, last_step: LastStep, reporter: Reporter) -> None:
        self._member = member
        self._last_step = last_step
        self._reporter = reporter
        self._departure: Departure | None = None
        self._first_error_at = math.inf  # on any rank, by the member's clock
        self._idle_s = 0.0
        self._next_look_s = REPORT_AFTER_S  # of the present pause
        self._reported: tuple[str, bool] | None = None  # the kind of the present pause, once it is logged
        self._usual_pauses_s: dict[tuple[str, bool], float] = {}  # by kind
        self._has_answered_signal = False  # in the present pause
        self.stall_timeout: float | None = None

    def note_departure(self, departure: Departure) -> None:
        self._departure = departure
        self._member.wakeup.set()

    # Timeouts. A request takes `answer_s` at most, and `_save_s` more if a rank has to read its state.

    @property
    def _save_s(self) -> float:
        return max(MIN_SAVE_S, self.stall_timeout or 0) if self._last_step.paths else 0.0

    @property
    def _conclusion_s(self) -> float:
        """The longest time for a conclusion: to replace a judge, get stacks, report, compare, break a tie, save."""
        return 4 * self._member.answer_s + 2 * (self._member.answer_s + self._save_s)

    @property
    def _overdue_s(self) -> float:
        return self._member.idle_s - (self.stall_timeout or math.inf)

    # The phases. Each returns the next one.

    def run(self) -> None:
        """Watch until this rank leaves the training."""
        phases = {Phase.WATCHING: self._watch, Phase.FAILING: self._await_conclusion, Phase.CONCLUDED: self._await_end}
        phase = Phase.WATCHING
        while phase in phases:
            phase = phases[phase]()
        if phase is Phase.EXITING:
            self._exit()
        self._hand_over()

    def _watch(self) -> Phase:
        member = self._member
        member.run_beat(0)
        while self._departure is None:
            member.run_beat(member.beat_s / 4 if member.status.request else member.beat_s)
            self._note_progress()
            if self._is_acting() and not member.status.outcome:
                self._judge_beat()
            if member.has_conclusion:
                return Phase.CONCLUDED
            if self._overdue_s >= self._conclusion_s:  # no judge has ended the job
                message = f"rank {member.rank} ends after {member.idle_s:.0f} s without progress"
                start_thread(partial(log.warning, message))
                return Phase.EXITING
        member.run_beat(0)
        self._note_progress()
        if member.status.outcome or self._departure in ("failed", "error", "killed"):
            return Phase.FAILING
        return Phase.LEAVING

    def _await_conclusion(self) -> Phase:
        member = self._member

        def is_over() -> bool:
            if self._is_acting() and not member.status.outcome and (event := self._find_failure()):
                self._conclude(event)
            return member.has_conclusion or (member.is_isolated and not self._is_acting())

        member.wait_until(is_over, member.answer_s + self._conclusion_s)  # other ranks may first raise the same error
        return Phase.CONCLUDED if member.status.outcome else Phase.LEAVING

    def _await_end(self) -> Phase:
        """Wait for the training thread. With NCCL it may never return, since a lost peer raises no error."""
        member = self._member
        member.run_beat(0)  # so that the judge gets the answer
        while member.status.outcome != "timeout" and self._departure is None:
            member.run_beat(member.beat_s)
            if self._is_acting() and self._overdue_s >= 0:
                member.status = replace(member.status, outcome="timeout")
            elif self._overdue_s >= 2 * member.answer_s + self._save_s:  # the judge has left, and so has the saver
                return Phase.EXITING
        if member.status.outcome != "timeout":
            return Phase.LEAVING
        if self._is_acting():
            member.ask("exit", skipped=range(len(member.posts)))
        else:  # a launcher kills all ranks after the first exit, also one that still saves
            timeout_s = member.answer_s + self._save_s
            member.wait_until(lambda: member.status.request == "exit" or member.client.has_failed, timeout_s)
        return Phase.EXITING

    def _hand_over(self) -> None:
        """Tell all ranks how this one leaves, since the store may end with it."""
        member = self._member
        if member.role is not Role.JUDGE or member.status.outcome:
            return
        ended = list(filter(member.local.has_ended, member.local.pids))
        member.run_beat(0)
        has_death = any(rank in ended and post.state == "running" for rank, post in member.posts.items())
        if has_death and self._departure != "finished":  # the launcher has stopped the others
            self._conclude("a rank has died")
        else:
            first_state = member.posts[0].state if member.rank == 0 else member.status.first_state
            member.ask("stack", first_state=first_state)
        self._reporter.compare_speeds()

    def _exit(self) -> NoReturn:
        """End this process without its training thread, and all that would outlive it on this machine."""
        member = self._member
        if member.rank not in member.status.missing:
            for rank in member.status.missing:
                member.local.kill_rank(rank)
            time.sleep(EXIT_DELAY_S)
        for rank in member.local.pids if member.is_isolated and self._is_acting() else [member.rank]:
            member.local.kill_rank(rank)
        with suppress(AttributeError, RuntimeError):
            start_thread(sys.stdout.flush).join(member.beat_s)
        os._exit(EXIT_CODE)

    # What the acting rank looks for

    def _is_acting(self) -> bool:
        """Return whether this rank decides. Without the store, one rank does on rank 0's host, and one on another."""
        member = self._member
        if not member.is_isolated or member.rank == 0:
            return member.role is Role.JUDGE
        hosts = list_hosts(self._reporter.fault_log)
        unfit = self._last_step.list_unfit_ranks()
        others = sorted(hosts.keys() - {0}, key=lambda rank: (rank in unfit, rank))
        elsewhere = [rank for rank in others if hosts[rank] != hosts[0]]
        return member.rank in (*others[:1], *elsewhere[:1])

    def _judge_beat(self) -> None:
        member = self._member
        self._reporter.compare_speeds()
        has_signal = any(post.is_signalled for post in member.posts.values())
        if event := self._find_failure():
            self._conclude(event)
        elif self._overdue_s >= 0:
            self._conclude(f"the job ends after {member.idle_s:.0f} s without progress", is_timeout=True)
        elif has_signal and member.idle_s >= member.answer_s and not self._has_answered_signal:
            self._answer_signal()
        elif member.idle_s >= self._next_look_s:
            self._report_pause()

    def _find_failure(self) -> str:
        """Return what has happened if the training cannot go on, or ""."""
        member = self._member
        states = {post.state for post in member.posts.values()}
        if self._departure == "killed":
            return "a rank has died"
        if "failed" in states or self._departure == "failed":
            return "a collective operation has failed"
        if "error" not in states:
            return ""
        self._first_error_at = min(self._first_error_at, member.clock_s)
        others_may_follow = "running" in states and member.clock_s < self._first_error_at + member.answer_s
        return "" if others_may_follow else "a rank has left the training"

    def _find_missing_ranks(self, silent: list[int], has_stalled: bool) -> dict[int, str]:
        member = self._member
        if not member.is_isolated:
            return find_missing_ranks(member.posts, silent, has_stalled)
        may_be_lost = member.rank != 0 and member.status.first_state != "stopped"
        return {0: FIRST_RANK_LOST} if may_be_lost and member.client.is_first_rank_lost(member.beat_s) else {}

    # Pauses

    def _note_progress(self) -> None:
        if self._member.idle_s < self._idle_s:
            if self._reported is not None:
                log.warning("the training goes on after %.0f s, so that pause was no fault", self._idle_s)
                self._usual_pauses_s[self._reported] = self._idle_s
            self._reported = None
            self._next_look_s = REPORT_AFTER_S
            self._has_answered_signal = False
        self._idle_s = self._member.idle_s

    def _report_pause(self) -> None:
        member = self._member
        idle_s = member.idle_s
        silent = member.ask("stack")
        member.end_request()
        if member.idle_s < idle_s or not self._is_acting():
            return
        missing = self._find_missing_ranks(silent, has_stalled=True)
        states = {member.status.first_state, *(post.state for post in member.posts.values())}
        if "stopped" in states and not missing:  # nobody waits for this rank's last hooks
            self._next_look_s = math.inf
            return
        post = member.posts.get(min(missing, default=member.rank), member.posts[member.rank])
        kind = (post.phase, self._last_step.first_step in (None, post.step))  # only the first step compiles
        self._next_look_s = 2 * self._usual_pauses_s.get(kind, 0)
        if idle_s >= self._next_look_s:
            self._reported = kind
            self._next_look_s = math.inf
            self._reporter.report(f"no rank has made progress for {idle_s:.0f} s", missing, silent, is_final=False)

    def _answer_signal(self) -> None:
        """Act before a launcher follows its SIGTERM with SIGKILL. So it does after a death, also on another machine."""
        member = self._member
        self._has_answered_signal = True
        silent = member.ask("stack")
        if not self._is_acting():
            self._has_answered_signal = False
        elif missing := self._find_missing_ranks(silent, has_stalled=False):
            self._reporter.report("the launcher stops the job", missing, silent, is_final=True)
            self._save_last_step(missing, silent, "lost")
            return
        elif self._last_step.paths:  # the ranks may yet stop in order
            self._save_last_step({}, silent, "")
        member.end_request()

    # The conclusion

    def _conclude(self, event: str, is_timeout: bool = False) -> None:
        """Name the lost ranks, and save the last step."""
        member = self._member
        idle_s = member.idle_s
        silent = member.ask("stack")
        if (is_timeout and member.idle_s < idle_s) or not self._is_acting():
            member.end_request()
            return
        states = {post.state for post in member.posts.values()}
        if states == {"error"} and self._last_step.can_save_jointly and not member.is_isolated:
            member.ask("save", outcome="common error", saver=None)
            return
        missing = self._find_missing_ranks(silent, has_stalled=is_timeout or idle_s >= member.answer_s)
        is_cause_elsewhere = member.is_isolated or not states.isdisjoint(("error", "stopped"))  # in another rank's log
        if missing or is_timeout or not is_cause_elsewhere:
            self._reporter.report(event, missing, silent, is_final=True)
        self._save_last_step(missing, silent, "timeout" if is_timeout else "lost")

    def _save_last_step(self, missing: Collection[int], silent: list[int], outcome: Outcome) -> None:
        """Let one rank save, and tell all ranks the outcome."""
        member = self._member
        saver = self._choose_saver(missing, silent) if self._last_step.paths else None
        skipped = {*silent, *missing} - {saver}
        unanswered = member.ask("save", skipped, self._save_s, missing=tuple(missing), saver=saver, outcome=outcome)
        if saver in unanswered:
            log.warning(NOT_SAVED, f"rank {saver} has not finished in {self._save_s:.0f} s")

    def _choose_saver(self, missing: Collection[int], silent: list[int]) -> int | None:
        """Return a rank with the weights that most ranks remember. A tie goes to weights that no rank contradicts."""
        member = self._member
        skipped, half = {*silent, *missing}, len(member.posts) / 2

        def count_votes() -> int:
            return max(Counter(member.read_digests().values()).values(), default=0)

        member.ask("digest", skipped=range(len(member.posts)))
        member.wait_until(lambda: member.has_answers(skipped) or count_votes() >= half, member.answer_s + self._save_s)
        # A hung rank may outvote a diverged one. But a hung GPU computes no digest, so this wait is short.
        member.wait_until(lambda: member.has_answers(skipped if count_votes() > half else silent), member.answer_s)
        if not (digests := member.read_digests()):
            log.warning(NOT_SAVED, self._last_step.find_obstacle() or "no rank can read its weights")
            return None
        votes = Counter(digests.values())
        versions = Counter(point for point, _ in votes)
        support = {rank: (votes[digest], versions[digest[0]] == 1) for rank, digest in digests.items()}
        return max(digests, key=lambda rank: (support[rank], rank not in missing, digests[rank][0], -rank))
