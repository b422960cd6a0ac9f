"""Progress of `byzflow demo` and `byzflow try` on stderr: the results so far and the time left."""

import time
from typing import Self

from rich.console import Group
from rich.live import Live
from rich.text import Text

from byzflow.common.text.console import Console
from byzflow_flower.cli.runs import Cell, Outcome, Plan
from byzflow_flower.cli.table import build_result_table, format_result


class Progress:
    """Shows each result as soon as it is known. In a terminal it is a table, elsewhere a line for each run.

    The complete table replaces it when all runs are done. If they are stopped, it stays.
    """

    def __init__(self, plan: Plan) -> None:
        self._total = plan.count_runs()
        self._has_pool = False
        self._started = time.monotonic()
        self._outcome = Outcome(plan, (), 0.0)
        self._status = ""  # of the current run
        self._end_time: float | None = None  # estimated after the first round
        self._console = Console(stderr=True)
        self._live = Live(self, console=self._console, refresh_per_second=2) if self._console.is_terminal else None

    def __enter__(self) -> Self:
        if self._live:
            self._live.start()
        return self

    def __exit__(self, kind: type[BaseException] | None, *details: object) -> None:
        if self._live:
            self._live.transient = kind is None or not self._outcome.cells
            self._live.stop()

    def on_round(self, attack: str, aggregator: str, number: int, rounds: int) -> None:
        first = self._end_time is None
        self._status = f"{attack} against {aggregator}: round {number} of {rounds}"
        self._estimate_end(self._count_finished_runs() + min(1.0, number / rounds))
        if first and not self._live:
            self._print_line(f"{self._total} runs{self.format_time_left()}")

    def on_pool_start(self, workers: int) -> None:
        self._has_pool = True
        self._started = time.monotonic()
        self._status = f"{workers} at a time"
        if not self._live:
            self._print_line(f"{self._total} runs, {self._status}")

    def on_pool_progress(self, share: float) -> None:
        self._estimate_end(share * self._total)

    def on_result(self, outcome: Outcome, cell: Cell) -> None:
        self._outcome = outcome
        self._total = outcome.plan.count_runs()
        if not self._has_pool:
            self._status = ""
            self._estimate_end(self._count_finished_runs())
        if not self._live:
            value = format_result(cell, outcome.plan, outcome.attack_free).plain.strip(" !+")
            counts = f" with {cell.malicious} attackers" if cell.malicious > outcome.plan.f else ""
            self._print_line(f"{cell.attack} against {cell.aggregator}{counts}: {value}{self.format_time_left()}")

    def format_time_left(self) -> str:
        """Return the time that is left in words; empty before the first round, and after the last run."""
        seconds = 0.0 if self._end_time is None else self._end_time - time.monotonic()
        if self._count_finished_runs() == self._total or self._end_time is None:
            return ""
        if seconds < 100:
            return f", about {max(1, round(seconds))} s left"
        return f", about {seconds / 60:.0f} min left" if seconds < 6000 else f", about {seconds / 3600:.1f} h left"

    def __rich__(self) -> Group:
        done = f"{self._count_finished_runs()} of {self._total} runs done{self.format_time_left()}"
        return Group(build_result_table(self._outcome), Text(f"{done}\n{self._status}"))

    def _count_finished_runs(self) -> int:
        return len(self._outcome.cells) + len(self._outcome.beyond_f) + len(self._outcome.limits)

    def _estimate_end(self, finished_runs: float) -> None:
        now = time.monotonic()
        self._end_time = now + (now - self._started) * (self._total - finished_runs) / finished_runs

    def _print_line(self, text: str) -> None:
        self._console.print(Text(text), soft_wrap=True)
