"""The decisions of the watch. Rank 0 takes them, and any other rank while rank 0 is silent."""

from __future__ import annotations

import os
import sys
import time
from collections import Counter
from collections.abc import Collection
from contextlib import suppress
from functools import partial
from logging import getLogger
from pathlib import Path
from typing import Any, NoReturn

from msgspec.structs import replace

from byzflow.common.name_lists import join_names
from byzflow.verdicts.rounds import MAX_NAMES
from byzflow_lightning.ddp.stalls.last_step import NOT_SAVED, LastStep
from byzflow_lightning.ddp.stalls.member import Member
from byzflow_lightning.ddp.stalls.processes import LocalRanks
from byzflow_lightning.ddp.stalls.slow_ranks import SlowRanks
from byzflow_lightning.ddp.stalls.stacks import describe_place, find_missing_ranks, format_stacks
from byzflow_lightning.ddp.stalls.store import Request, State, start_thread
from byzflow_lightning.reducer.faults import fault_log as faults

log = getLogger("byzflow_lightning")
REPORT_AFTER_S = 120.0
MIN_SAVE_S = 30.0  # a checkpoint gets this time, or `stall_timeout` if that is longer
EXIT_CODE = 75  # EX_TEMPFAIL
EXIT_DELAY_S = 1.5  # torchrun blames the first rank that ends, by whole seconds
FILE_NAME = "stalls.txt"
LOST_STORE = "torch's store does not answer, so the other ranks are unknown"
FIRST_RANK_LOST = "it serves torch's store, which does not answer, so it is dead or stopped"


class Judge:
    """Runs on each rank, and acts on one. `fault_file` is that of rank 0, if this machine has its folder."""

    def __init__(
        self, member: Member, last_step: LastStep, fault_log: faults.FaultLog, fault_file: Path, local: LocalRanks
    ) -> None:
        self._member = member
        self._last_step = last_step
        self._fault_log = fault_log
        self._fault_file = fault_file
        self._stack_file = fault_file.with_name(FILE_NAME)
        self._local = local
        self._slow_ranks = SlowRanks(partial(faults.describe_rank, fault_log))
        self._next_look_s = REPORT_AFTER_S  # of the present pause
        self._reported: tuple[str, bool] | None = None  # the kind of the present pause, once it is logged
        self._usual_pauses_s: dict[tuple[str, bool], float] = {}  # by kind
        self._idle_s = 0.0
        self.stall_timeout: float | None = None
        self.state: State = "running"  # of this rank
        self.has_rank_died = False  # as the launcher knows
        self.has_finished = False  # without an error or a signal
        self.has_concluded = False

    @property
    def saves_last_step(self) -> bool:
        return self.stall_timeout is not None and bool(self._last_step.paths)

    @property
    def _save_s(self) -> float:
        return max(MIN_SAVE_S, self.stall_timeout or 0) if self.saves_last_step else 0.0

    def run(self) -> None:
        """Watch until this rank leaves the training."""
        member = self._member
        member.run_beat(0)
        while self.state == "running" and not self.has_rank_died:
            member.run_beat(member.beat_s / 4 if member.status.request else member.beat_s)
            self._judge_beat()
        member.run_beat(0)
        self._note_progress()
        if self.state == "failed" or self.has_rank_died:
            member.wait_until(self._has_failure_ended, 4 * member.answer_s + 2 * self._save_s)
        elif member.status.judge == member.rank:
            self._hand_over()
        if member.status.ends_job:
            member.wait_until(self._follow_ending, 2 * self._save_s + member.answer_s)
            self._exit()

    def _is_acting(self) -> bool:
        """Return whether this rank decides. Without the store, one rank does on rank 0's host, and one on another."""
        member = self._member
        if not member.is_isolated or member.rank == 0:
            return member.status.judge == member.rank
        hosts = faults.list_hosts(self._fault_log)
        unfit = self._last_step.list_unfit_ranks()
        others = sorted(hosts.keys() - {0}, key=lambda rank: (rank in unfit, rank))
        elsewhere = [rank for rank in others if hosts[rank] != hosts[0]]
        return member.rank in (*others[:1], *elsewhere[:1])

    def _judge_beat(self) -> None:
        member = self._member
        self._note_progress()
        self._follow_ending()
        overdue_s = member.idle_s - (self.stall_timeout or float("inf"))
        if self._is_acting() and not self.has_concluded:
            self._compare_speeds()
            if any(post.state == "failed" for post in member.posts.values()):
                self._conclude("a collective operation has failed")
            elif overdue_s >= 0:
                self._conclude(f"the job ends after {member.idle_s:.0f} s without progress", ends_job=True)
            elif member.idle_s >= self._next_look_s:
                self._report_pause()
        elif overdue_s >= 3 * member.answer_s + 2 * self._save_s:  # no judge has ended the job
            message = f"rank {member.rank} ends after {member.idle_s:.0f} s without progress"
            start_thread(partial(log.warning, message))
            self._exit()

    def _follow_ending(self) -> bool:
        member = self._member
        if member.status.request == "save" and member.answered == member.status.number:
            self.has_concluded = True
        if member.status.request == "exit" or (member.status.ends_job and member.client.has_failed):
            self._exit()
        return False

    def _has_failure_ended(self) -> bool:
        """Act on a failed group if that is due, and return whether this rank may leave."""
        self._follow_ending()
        if not self.has_concluded and self._is_acting():
            self._conclude("a collective operation has failed")
        elif self.has_concluded:
            self._member.run_beat(0)  # so that the judge gets the answer
        return self.has_concluded or self._member.is_isolated

    def _hand_over(self) -> None:
        """Tell all ranks how this one leaves, since the store may end with it."""
        member = self._member
        ended = list(filter(self._local.has_ended, self._local.pids))
        member.run_beat(0)
        has_death = any(rank in ended and post.state == "running" for rank, post in member.posts.items())
        if has_death and not (self.has_finished or self.has_concluded):  # the launcher has stopped the others
            self._conclude("a rank has died")
        self._ask("stack", first_state=self.state if member.rank == 0 else member.status.first_state)
        self._compare_speeds()

    def _ask(self, request: Request, skipped: Collection[int] = (), timeout_s: float = 0, **fields: Any) -> list[int]:
        """Send a request to all ranks, and return those that neither answer nor have left."""
        member = self._member
        number = member.status.number + 1
        member.status = replace(member.status, request=request, number=number, **fields)

        def list_silent() -> list[int]:
            states = ("running",) if request == "stack" else ("running", "failed")  # these have posted their stacks
            posts = member.posts.items()
            return [rank for rank, post in posts if post.state in states and post.answered != number]

        def has_all_answers() -> bool:
            if not member.client.replies:
                return member.is_isolated
            return all(rank in skipped or self._local.has_ended(rank) for rank in list_silent())

        member.run_beat(0)
        member.wait_until(has_all_answers, timeout_s + member.answer_s)
        return list_silent()

    def _find_missing_ranks(self, silent: list[int], has_stalled: bool) -> dict[int, str]:
        member = self._member
        if not member.is_isolated:
            return find_missing_ranks(member.posts, silent, has_stalled)
        may_be_lost = member.rank != 0 and member.status.first_state != "stopped"
        return {0: FIRST_RANK_LOST} if may_be_lost and member.client.is_first_rank_lost(member.beat_s) else {}

    def _compare_speeds(self) -> None:
        posts = self._member.posts
        if self._member.rank != 0 or len(posts) < 2:
            return
        known = set(self._slow_ranks.delays)
        self._slow_ranks.add_posts({rank: post.windows for rank, post in posts.items()})
        for rank in sorted(self._slow_ranks.delays.keys() - known)[:MAX_NAMES]:
            log.warning("%s", self._slow_ranks.delays[rank])
        faults.note_delays(self._fault_log, list(self._slow_ranks.delays.values()))

    # Pauses

    def _note_progress(self) -> None:
        if self._member.idle_s < self._idle_s:
            if self._reported is not None:
                log.warning("the training goes on after %.0f s, so that pause was no fault", self._idle_s)
                self._usual_pauses_s[self._reported] = self._idle_s
            self._reported = None
            self._next_look_s = REPORT_AFTER_S
        self._idle_s = self._member.idle_s

    def _report_pause(self) -> None:
        member = self._member
        idle_s = member.idle_s
        silent = self._ask("stack")
        member.status = replace(member.status, request="")
        if member.idle_s < idle_s or not self._is_acting():
            return
        missing = self._find_missing_ranks(silent, has_stalled=True)
        states = {member.status.first_state, *(post.state for post in member.posts.values())}
        if "stopped" in states and not missing:  # nobody waits for this rank's last hooks
            self._next_look_s = float("inf")
            return
        post = member.posts.get(min(missing, default=member.rank), member.posts[member.rank])
        kind = (post.phase, self._last_step.first_step in (None, post.step))  # only the first step compiles
        self._next_look_s = 2 * self._usual_pauses_s.get(kind, 0)
        if idle_s >= self._next_look_s:
            self._reported = kind
            self._next_look_s = float("inf")
            self._report(f"no rank has made progress for {idle_s:.0f} s", missing, silent, is_final=False)

    def _report(self, event: str, missing: dict[int, str], silent: list[int], is_final: bool) -> None:
        member = self._member
        findings = [f"{faults.describe_rank(self._fault_log, rank)}: {evidence}" for rank, evidence in missing.items()]
        finding = f"because of {join_names(findings, MAX_NAMES)}"
        if not missing:
            summary = LOST_STORE if member.is_isolated else "no single rank is missing"
            finding = f"but {summary}; rank {member.rank} is in {describe_place(member.posts[member.rank])}"
        text = f"{event}, {finding}."
        stacks = format_stacks(member.posts, silent)

        def write_report() -> None:
            log.warning("%s The stacks are in %s", text, self._stack_file)
            for rank in missing if is_final else ():
                faults.report_lost_rank(self._fault_log, rank, missing[rank], self._fault_file)
            try:
                self._stack_file.parent.mkdir(parents=True, exist_ok=True)
                with self._stack_file.open("a", encoding="utf-8", errors="replace") as file:
                    file.write(f"{time.ctime()}: {text}\n{stacks}\n")
            except OSError as error:
                log.warning("cannot write %s: %s", self._stack_file, error.strerror)

        writer = start_thread(write_report)  # a lost disk may be the cause of the stall
        writer.join(member.beat_s)
        member.wait_until(lambda: not writer.is_alive(), member.answer_s)

    # The end of the job

    def _conclude(self, event: str, ends_job: bool = False) -> None:
        member = self._member
        idle_s = member.idle_s
        silent = self._ask("stack")
        if (ends_job and member.idle_s < idle_s) or not self._is_acting():
            member.status = replace(member.status, request="")
            return
        missing = self._find_missing_ranks(silent, has_stalled=ends_job or idle_s >= member.answer_s)
        has_error = any(post.state in ("error", "stopped") for post in member.posts.values())
        if missing or ends_job or not (has_error or member.is_isolated):  # else another rank's log has the cause
            self._report(event, missing, silent, is_final=True)
        saver = self._choose_saver(missing, silent) if self.saves_last_step else None
        fields = {"missing": tuple(missing), "saver": saver, "ends_job": ends_job}
        if saver in self._ask("save", silent, self._save_s, **fields):
            log.warning(NOT_SAVED, f"rank {saver} has not finished in {self._save_s:.0f} s")
        self.has_concluded = True
        if ends_job:
            self._ask("exit", range(len(member.posts)))
            self._exit()

    def _choose_saver(self, missing: Collection[int], silent: list[int]) -> int | None:
        """Return a rank with the latest step, and with the weights that most ranks have."""
        self._ask("digest", silent, self._save_s)
        states = {rank: (post.step, post.digest) for rank, post in self._member.posts.items() if post.digest}
        counts = Counter(states.values())
        candidates = [rank for rank in states if self._member.posts[rank].state in ("running", "failed")]
        if not candidates:
            log.warning(NOT_SAVED, self._last_step.find_obstacle() or "no rank can read its weights")
            return None
        return max(candidates, key=lambda rank: (counts[states[rank]], states[rank][0], rank not in missing, -rank))

    def _exit(self) -> NoReturn:
        """End this process without its training thread, and all that would outlive it on this machine."""
        member = self._member
        if member.rank not in member.status.missing:
            for rank in member.status.missing:
                self._local.kill_rank(rank)
            time.sleep(EXIT_DELAY_S)
        for rank in self._local.pids if member.is_isolated and self._is_acting() else [member.rank]:
            self._local.kill_rank(rank)
        with suppress(AttributeError, RuntimeError):
            start_thread(sys.stdout.flush).join(member.beat_s)
        os._exit(EXIT_CODE)
