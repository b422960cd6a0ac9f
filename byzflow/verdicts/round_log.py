"""The lines by which a run names its participants while it goes on."""

import json
import zlib
from collections.abc import Collection, Iterable, Mapping, Sequence
from copy import deepcopy
from dataclasses import replace
from datetime import UTC, datetime
from functools import cached_property
from logging import getLogger
from pathlib import Path
from typing import TYPE_CHECKING, Any, ClassVar

from byzflow.common.attributes import StoredPart
from byzflow.errors import CheckpointError, sanitize_line
from byzflow.records.record import RoundRecord
from byzflow.records.tables import share_tables
from byzflow.records.writer import RecordWriter
from byzflow.verdicts import costs
from byzflow.verdicts.clipped_sites import RECENT_ROUNDS, list_new_clipped
from byzflow.verdicts.conversion import convert_record, convert_run
from byzflow.verdicts.findings import join_texts
from byzflow.verdicts.protection import list_new_failures
from byzflow.verdicts.rounds import MIN_WINDOW_ROUNDS, Round, find_ignored
from byzflow.verdicts.verdict import Verdict, judge_rounds

if TYPE_CHECKING:
    from torch import Tensor

log = getLogger("byzflow")
MAX_STORED_ENTRIES = 20_000  # about 1,000 rounds of ten senders
ENTRIES_PER_ROUND = 10  # the size of a round without its tables
FINDINGS = (
    "suspects",
    "rejected",
    "failed",
    "exclusions",
    "unusual",
    "norms",
    "unlearned",
    "missing",
)  # the gravest first


class LoggedFindings(StoredPart):
    """What the log of a run has said, so that each finding stands there once."""

    STORED: ClassVar = {"named": "_named", "failures": "_failures", "next_check": "_next_check"}
    _next_check = MIN_WINDOW_ROUNDS

    @cached_property
    def _named(self) -> set[str]:
        return set()

    @cached_property
    def _failures(self) -> set[str]:
        return set()

    def state_dict(self) -> dict[str, Any]:
        return deepcopy(super().state_dict())  # the sets grow in place

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        super().load_state_dict(state)
        self._named, self._failures = set(self._named), set(self._failures)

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
    """Turns the records of `RobustServer`, a peer or a command into lines of the log, of a `file`, and a verdict."""

    writer: RecordWriter | None = None
    _num_problems = 0
    _num_forgotten = 0  # the rounds that a stored state had no room for
    _stored: Sequence[Round] = ()  # the rounds of the last state
    _num_offered = 0  # the rounds from which those were chosen

    def __init__(self, file: Path | None = None, earlier: Iterable[RoundRecord] = ()) -> None:
        self.rounds = convert_run(earlier)
        if file is not None:
            self.writer = RecordWriter(file)

    def add_round(self, round: Round) -> list[str]:
        """Keep a round, and return a line for each change of the suspects, and for each new finding."""
        lines = describe_changes(self.rounds[-1].suspects if self.rounds else None, round.suspects)
        num_suspects = sum(name in (round.suspects or ()) for name in round.list_senders())
        lines += list_new_failures(round.basis, num_suspects, len(round.participants), self._failures)
        shortage = f"shortage {round.lacks_majority} {round.is_idle}"
        if "votes" in round.basis and shortage not in self._failures:
            self._failures.add(shortage)
            lines.append(f"{costs.describe_shortage(round)} {costs.advise_on_shortage([round])}")
        self.rounds.append(share_tables(self.rounds[-1] if self.rounds else None, round))
        if round.norms:
            lines += list_new_clipped(self.rounds[-RECENT_ROUNDS:], self._failures)
        if self._start_weight_check(len(self.rounds)):
            lines += self._list_new_ignored(self.rounds)
            lines += costs.list_new_costs(self.rounds, self._failures)
        return [sanitize_line(f"round {round.number}: {line}") for line in lines]

    def log_round(self, record: RoundRecord, notes: Sequence[str] = (), logs_faults: bool = True) -> None:
        """Keep and write a round. Warn of its faults, of the host's own notes on it, and of its changes."""
        record = replace(record, time=datetime.now(UTC).isoformat(timespec="seconds"))
        round = convert_record(record)
        notes = [*self._list_faults(round), *notes] if logs_faults else notes
        for line in [sanitize_line(f"round {round.number}: {note}") for note in notes] + self.add_round(round):
            log.warning("%s", line)
        if self.writer is not None:
            self.writer.write_record(record)

    def _list_faults(self, round: Round) -> list[str]:
        """Return each new rejection, and the problem of the 1st, 2nd, 4th ... round without a step."""
        before = self.rounds[-1].rejected if self.rounds else {}
        lines = [f"{name} rejected: {why}" for name, why in round.rejected.items() if name not in before]
        if round.problem:
            self._num_problems += 1
            if self._num_problems.bit_count() == 1:
                lines.append(f"the result is zero, because {round.problem}")
        return lines

    @property
    def file_size(self) -> int | None:
        """The size of the file after the last round. With it, `resume` finds the rounds again."""
        return None if self.writer is None else self.writer.size

    def resume(self, file_size: int | None, done: int) -> None:
        """Go on after the `done` rounds of a saved state. If it lacks some, they are read from the file."""
        if self.writer is None:
            return
        self.writer.resume(file_size)
        rounds = convert_run(self.writer.read_records()) if len(self.rounds) < done else []
        if len(rounds) > len(self.rounds) and rounds[-1].number == done:
            self._replace_rounds(rounds, max(self._num_forgotten + len(self.rounds) - len(rounds), 0))

    def _replace_rounds(self, rounds: list[Round], num_forgotten: int) -> None:
        self.rounds = rounds
        self._num_forgotten = num_forgotten
        self._stored = ()
        self._num_offered = 0

    def _select_rounds(self) -> tuple[Sequence[Round], int]:
        """Return the rounds for a state, and the number of all others. A dropped round is never read again."""
        self._stored = _select_stored([*self._stored, *self.rounds[self._num_offered :]])
        self._num_offered = len(self.rounds)
        return self._stored, self._num_forgotten + len(self.rounds) - len(self._stored)

    def pack_evidence(self) -> Tensor:
        """Return what the verdict needs, as compressed JSON of a bounded size. Equal runs give equal bytes."""
        import torch

        rounds, forgotten = self._select_rounds()
        default = vars(Round(0))
        timeless = (vars(replace(round, seconds=None, time="")) for round in rounds)
        fields = [{key: value for key, value in round.items() if value != default[key]} for round in timeless]
        text = json.dumps({"rounds": fields, "forgotten": forgotten}, default=dict)
        return torch.frombuffer(bytearray(zlib.compress(text.encode(), 1)), dtype=torch.uint8)

    def unpack_evidence(self, packed: Tensor) -> None:
        """Continue from a result of `pack_evidence`. Raises CheckpointError for other bytes."""
        try:
            evidence = json.loads(zlib.decompress(packed.numpy(force=True).tobytes()))
        except zlib.error as error:
            raise CheckpointError(f"the stored evidence of the verdict is damaged: {error}") from None
        self._replace_rounds([Round(**fields) for fields in evidence["rounds"]], int(evidence["forgotten"]))

    def state_dict(self) -> dict[str, Any]:
        rounds, forgotten = self._select_rounds()
        state = {"rounds": [dict(vars(round)) for round in rounds], "forgotten": forgotten}
        return super().state_dict() | state | {"problems": self._num_problems, "file_size": self.file_size}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        super().load_state_dict(state)
        self._replace_rounds([Round(**fields) for fields in state["rounds"]], state.get("forgotten", 0))
        self._num_problems = state["problems"]
        if self.writer is not None:
            self.writer.resume(state["file_size"])

    def judge(self) -> Verdict | None:
        if not self.rounds:
            return None
        verdict = judge_rounds(self.rounds)
        if not self._num_forgotten:
            return verdict
        gap = f"Its counts omit {self._num_forgotten:,} earlier rounds, which the saved state had no room for."
        return replace(verdict, checks=join_texts(" ", verdict.checks, gap))


def _select_stored(rounds: Sequence[Round]) -> Sequence[Round]:
    """Return the rounds that a state keeps. A long run keeps its ends, and those that show its findings."""
    # With sampling, the findings on members that took no part can outnumber the participants.
    entries = (max(len(round.participants), len(round.suspects or ()) + len(round.unusual)) for round in rounds)
    sizes = [ENTRIES_PER_ROUND + count for count in entries]
    if sum(sizes) <= MAX_STORED_ENTRIES:
        return rounds
    newest_first = range(len(rounds) - 1, -1, -1)
    recent = _take_within(newest_first, sizes, MAX_STORED_ENTRIES // 2)
    earliest: dict[tuple[str, str], int] = {}
    for kind in FINDINGS:
        for index, round in enumerate(rounds):
            for name in round.participants:
                if name in (getattr(round, kind) or ()):
                    earliest.setdefault((kind, name), index)
    eventful = [i for i in newest_first if rounds[i].is_idle or any(getattr(rounds[i], kind) for kind in FINDINGS)]
    by_priority = dict.fromkeys([*recent, 0, *earliest.values(), *eventful, *newest_first])
    return [rounds[index] for index in sorted(_take_within(by_priority, sizes, MAX_STORED_ENTRIES))]


def _take_within(indices: Iterable[int], sizes: Sequence[int], room: int) -> list[int]:
    """Return the first indices whose sizes fit, and at least one."""
    taken: list[int] = []
    for index in indices:
        room -= sizes[index]
        if room < 0 and taken:
            break
        taken.append(index)
    return taken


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
