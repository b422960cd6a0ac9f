"""The lines by which a run names its participants while it goes on, and the file of its rounds."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from functools import cached_property
from logging import getLogger
from pathlib import Path
from typing import Any

from byzflow.common.json_text import json_text
from byzflow.common.output_files import append_bytes
from byzflow.errors import sanitize_line
from byzflow.verdicts import costs
from byzflow.verdicts.protection import list_new_failures
from byzflow.verdicts.rounds import MIN_WINDOW_ROUNDS, Round, find_ignored, share_round
from byzflow.verdicts.verdict import Verdict, judge_rounds

log = getLogger("byzflow")


class LoggedFindings:
    """What the log of a run has said, so that each finding stands there once."""

    _next_check = MIN_WINDOW_ROUNDS

    @cached_property
    def _named(self) -> set[str]:
        return set()

    @cached_property
    def _failures(self) -> set[str]:
        return set()

    def _start_weight_check(self, num_rounds: int) -> bool:
        """Return whether a check is due. The intervals grow, so that the time stays linear in the rounds."""
        if num_rounds < self._next_check:
            return False
        self._next_check += max(MIN_WINDOW_ROUNDS, self._next_check // 2)
        return True

    def _list_new_ignored(self, rounds: Sequence[Round]) -> list[str]:
        """Return a line for each participant with a weight near 0 that the log has not named, also as a suspect."""
        unnamed = [name for name in find_ignored(rounds) if name not in self._named]
        self._named.update(unnamed)
        ignored = [name for name in unnamed if not any(name in (round.suspects or ()) for round in rounds)]
        return [f"the model hardly learns from {name}: its weight is near 0" for name in ignored]


class RoundLog(LoggedFindings):
    """The rounds so far of `RobustServer`, a peer or a command."""

    def __init__(self, rounds: Sequence[Round] = ()) -> None:
        self.rounds = list(rounds)

    def add_round(self, round: Round) -> list[str]:
        """Keep a round, and return a line for each change of the suspects, and for each new finding."""
        lines = describe_changes(self.rounds[-1].suspects if self.rounds else None, round.suspects)
        lines += list_new_failures(round.basis, round.count_present_suspects(), len(round.participants), self._failures)
        shortage = f"shortage {round.lacks_majority} {round.is_idle}"
        if "votes" in round.basis and shortage not in self._failures:
            self._failures.add(shortage)
            lines.append(f"{costs.describe_shortage(round)} {costs.advise_on_shortage([round])}")
        self.rounds.append(share_round(self.rounds, round))
        if self._start_weight_check(len(self.rounds)):
            lines += self._list_new_ignored(self.rounds)
            lines += costs.list_new_costs(self.rounds, self._failures)
        return [sanitize_line(f"round {round.number}: {line}") for line in lines]

    def log_round(self, round: Round, notes: Sequence[str] = ()) -> None:
        """Keep a round, and warn of its changes, after the host's own notes on it."""
        lines = [sanitize_line(f"round {round.number}: {note}") for note in notes]
        for line in lines + self.add_round(round):
            log.warning("%s", line)

    def judge(self) -> Verdict | None:
        return judge_rounds(self.rounds) if self.rounds else None


def describe_changes(
    before: Mapping[str, str] | None, after: Mapping[str, str] | None, departed: Collection[str] = ()
) -> list[str]:
    """Return a line for each participant that has become suspect, and for each that no longer is."""
    before = before or {}
    after = after or {}
    lines = [f"{name} is suspect: {evidence}" for name, evidence in after.items() if name not in before]
    for name in before:
        if name in departed:
            lines.append(f"the suspect {name} has disconnected")
        elif name not in after:
            lines.append(f"{name} is no longer suspect")
    return lines


def append_round(path: Path, line: Mapping[str, Any]) -> bool:
    """Append a round to its file, and return whether that worked. A full disk must not end the training."""
    try:
        with path.open("ab", buffering=0) as file:
            append_bytes(file, f"{json_text(line)}\n".encode())
    except OSError as error:
        log.warning("the audit of round %d is not written: %s", line["round"] + 1, error)
        return False
    return True
