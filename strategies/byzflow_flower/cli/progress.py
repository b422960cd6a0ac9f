"""The runs of `byzflow demo` and `byzflow try` while they last: the results so far and the time left, on stderr."""

from __future__ import annotations

import time
from types import TracebackType
from typing import Self

from rich.console import Console, Group
from rich.live import Live
from rich.text import Text

from byzflow_flower.cli.runs import Cell, Outcome, Plan
from byzflow_flower.cli.table import accuracies, figure


class Progress:
    """Shows each result as soon as it is known. In a terminal it is a table, elsewhere a line for each run.

    The table makes room for the complete one when all runs are done. If they are stopped, it stays.
    """

    def __init__(self, plan: Plan) -> None:
        self._total = len(plan.attacks) * len(plan.aggregators)
        self._started = time.monotonic()
        self._outcome = Outcome(plan, (), 0.0)
        self._now = ""  # the run of the moment
        self._ends: float | None = None  # when all runs will be done, once a round has told
        console = Console(stderr=True)
        self._live = Live(self, console=console, refresh_per_second=2) if console.is_terminal else None
        self._console = console

    def __enter__(self) -> Self:
        if self._live:
            self._live.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if self._live:
            self._live.transient = kind is None or not self._outcome.cells
            self._live.stop()

    def round(self, attack: str, aggregator: str, number: int, rounds: int) -> None:
        """Tell that a run has finished this round."""
        first = self._ends is None
        self._now = f"{attack} against {aggregator}: round {number} of {rounds}"
        self._estimate(len(self._outcome.cells) + min(1.0, number / rounds))
        if first and not self._live:
            self._line(f"{self._total} runs{self.left()}")

    def result(self, outcome: Outcome, cell: Cell) -> None:
        """Tell that a run has ended. `outcome` has all results so far."""
        self._outcome, self._now = outcome, ""
        self._estimate(len(outcome.cells))
        if not self._live:
            value = figure(cell, outcome.plan, outcome.attack_free).plain.strip(" !+")
            self._line(f"{cell.attack} against {cell.aggregator}: {value}{self.left()}")

    def left(self) -> str:
        """Return the time that is left in words; empty before the first round, and after the last run."""
        seconds = 0.0 if self._ends is None else self._ends - time.monotonic()
        if len(self._outcome.cells) == self._total or self._ends is None:
            return ""
        if seconds < 100:
            return f", about {max(1, round(seconds))} s left"
        return f", about {seconds / 60:.0f} min left" if seconds < 6000 else f", about {seconds / 3600:.1f} h left"

    def __rich__(self) -> Group:
        done = f"{len(self._outcome.cells)} of {self._total} runs done{self.left()}"
        return Group(accuracies(self._outcome), Text(f"{done}\n{self._now}"))

    def _estimate(self, runs: float) -> None:
        now = time.monotonic()
        self._ends = now + (now - self._started) * (self._total - runs) / runs

    def _line(self, text: str) -> None:
        self._console.print(Text(text), soft_wrap=True)
