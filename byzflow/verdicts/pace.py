"""The time since a run's last round, compared with its earlier rounds."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from datetime import datetime
from itertools import pairwise
from statistics import median

from byzflow.verdicts.rounds import Round

RECENT_ROUNDS = 20
OVERDUE_FACTOR = 5
MIN_OVERDUE_S = 120  # Flower notices a lost node after up to a minute, and then goes on


def describe_pace(rounds: Sequence[Round], now: float) -> tuple[str, bool]:
    """Return a line on the last round's time, and whether the next round is overdue. Without times, the line is ""."""
    times = []
    for round in rounds[-RECENT_ROUNDS:]:
        with suppress(ValueError, OverflowError, OSError):
            times.append(datetime.fromisoformat(round.time).timestamp())
    if not times:
        return "", False
    silence = max(0.0, now - times[-1])
    line = f"Round {rounds[-1].number} ended {_format_duration(silence)} ago."
    if len(times) < 2:
        return line, False
    usual = median(later - earlier for earlier, later in pairwise(times))
    line += f" A round takes {_format_duration(usual)}."
    if silence <= max(MIN_OVERDUE_S, OVERDUE_FACTOR * usual):
        return line, False
    return f"{line} The run has ended, or its server has stopped or waits for nodes: read its log.", True


def _format_duration(seconds: float) -> str:
    for unit, size in (("days", 86400), ("h", 3600), ("min", 60)):
        if seconds >= 2 * size:
            return f"{seconds / size:,.0f} {unit}"
    return f"{seconds:.0f} s" if seconds >= 1 else "less than 1 s"
