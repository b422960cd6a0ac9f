"""What the judge tells the user: in the log, the fault file, the file of stacks and the verdict."""

import time
from functools import partial
from logging import getLogger
from pathlib import Path

from byzflow.common.text.name_lists import join_names
from byzflow.verdicts.rounds import MAX_NAMES
from byzflow_lightning.ddp.stalls.member import Member
from byzflow_lightning.ddp.stalls.slow_ranks import SlowRanks
from byzflow_lightning.ddp.stalls.stacks import describe_place, format_stacks
from byzflow_lightning.ddp.stalls.store import start_thread
from byzflow_lightning.reducer.faults import fault_log as faults

log = getLogger("byzflow_lightning")
FILE_NAME = "stalls.txt"
LOST_STORE = "torch's store does not answer, so the other ranks are unknown"


class Reporter:
    """`fault_file` is that of rank 0, if this machine has its folder."""

    def __init__(self, member: Member, fault_log: faults.FaultLog, fault_file: Path) -> None:
        self._member = member
        self.fault_log = fault_log
        self._fault_file = fault_file
        self._stack_file = fault_file.with_name(FILE_NAME)
        self._slow_ranks = SlowRanks(partial(faults.describe_rank, fault_log))

    def compare_speeds(self) -> None:
        posts = self._member.posts
        if self._member.rank != 0 or len(posts) < 2:
            return
        known = set(self._slow_ranks.delays)
        self._slow_ranks.add_posts({rank: post.windows for rank, post in posts.items()})
        for rank in sorted(self._slow_ranks.delays.keys() - known)[:MAX_NAMES]:
            log.warning("%s", self._slow_ranks.delays[rank])
        self.fault_log.training.delays = list(self._slow_ranks.delays.values())

    def report(self, event: str, missing: dict[int, str], silent: list[int], is_final: bool) -> None:
        """Log an event with the evidence against each missing rank. If it `is_final`, these ranks get a fault."""
        member = self._member
        findings = [f"{faults.describe_rank(self.fault_log, rank)}: {evidence}" for rank, evidence in missing.items()]
        finding = f"because of {join_names(findings, MAX_NAMES)}"
        if not missing:
            summary = LOST_STORE if member.is_isolated else "no single rank is missing"
            finding = f"but {summary}; rank {member.rank} is in {describe_place(member.posts[member.rank])}"
        text = f"{event}, {finding}."
        stacks = format_stacks(member.posts, silent)

        def write_report() -> None:
            log.warning("%s The stacks are in %s", text, self._stack_file)
            if is_final:
                for rank, evidence in missing.items():
                    faults.report_lost_rank(self.fault_log, rank, evidence, self._fault_file)
            try:
                self._stack_file.parent.mkdir(parents=True, exist_ok=True)
                with self._stack_file.open("a", encoding="utf-8", errors="replace") as file:
                    file.write(f"{time.ctime()}: {text}\n{stacks}\n")
            except OSError as error:
                log.warning("cannot write %s: %s", self._stack_file, error.strerror)

        writer = start_thread(write_report)  # a lost disk may be the cause of the stall
        writer.join(member.beat_s)
        member.wait_until(lambda: not writer.is_alive(), member.answer_s)
