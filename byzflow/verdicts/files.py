"""The verdict of a run, from its object or its file. All commands see a file through `RunFile`."""

import re
from collections.abc import Sequence
from dataclasses import replace
from os import PathLike
from pathlib import Path
from typing import Any

from byzflow.errors import ArgumentError, SpecError
from byzflow.records.reader import Record, RecordFile
from byzflow.verdicts.conversion import convert_run
from byzflow.verdicts.ranks import convert_fault, judge_faults
from byzflow.verdicts.rounds import Round, apply_latest_names
from byzflow.verdicts.verdict import Verdict, judge_rounds

RUN_FILE_START = rb'\A\{("record": ?"fault"|("format": ?\d+, ?)?("round": ?\d+, ?"seconds"|"step": ?"))'
MAX_START_BYTES = 256


class RunFile(RecordFile):
    """One run of a file: the last, unless `run_index` selects another."""

    run_index = -1
    _converted: Sequence[Record] = ()
    _rounds: Sequence[Round] = ()

    @property
    def records(self) -> list[Record]:
        return self.runs[self.run_index] if self.runs else []

    @property
    def rounds(self) -> Sequence[Round]:
        """The rounds of the run, with one name for each site."""
        if self.faults:
            return list(map(convert_fault, self.faults))
        records = self.records
        if len(records) != len(self._converted) or (records and records[-1] is not self._converted[-1]):
            self._rounds = apply_latest_names(convert_run(records))
            self._converted = list(records)
        return self._rounds

    def read_all(self) -> None:
        super().read_all()
        if not self.rounds:
            raise SpecError(f"{self.path} holds no round of training")

    def judge(self) -> Verdict | None:
        """Return the verdict; None before the first round."""
        if self.faults:
            return judge_faults(self.faults)
        if not self.rounds:
            return None
        verdict = judge_rounds(self.rounds)
        if not self.runs.has_new_start or self.records is not self.runs[-1]:
            return verdict
        note = f"The file holds {len(self.runs)} runs, and this is the last one."
        return replace(verdict, training={**verdict.training, "earlier runs": note})


def is_run_file(path: Path) -> bool:
    """Return whether the name or the first line of a file is that of a run."""
    if path.suffix.lower() in (".jsonl", ".csv"):
        return True
    try:
        with path.open("rb") as file:
            return bool(re.match(RUN_FILE_START, file.read(MAX_START_BYTES)))
    except OSError:
        return False


def make_verdict(run: Any) -> Verdict | None:
    """Return the verdict of a run; None if no round has ended.

    Parameters
    ----------
    run : a `Robust` of either Flower API, a `RobustDDP`, its strategy, a `RobustReducer`, a `RankWatch`,
        `VirtualWorkers`, a `RobustServer`, a `GossipPeer`, a `RobustGossip`, a `GossipStrategy`, the `History` of a
        federation, or the path of a file that `byzflow watch` reads.

    Returns
    -------
    verdict : a `Verdict`, or None. Of several ranks, only the first one has a verdict.

    Raises
    ------
    ArgumentError : `run` is another object.
    SpecError : the file is invalid.

    >>> import byzflow
    >>> import torch
    >>> x, y = torch.randn(64, 2), torch.randint(2, (64,))
    >>> nodes = [byzflow.LearnerNode(torch.nn.Linear(2, 2), (x, y), seed=k) for k in range(4)]
    >>> nodes.append(byzflow.AttackNode("sign_flip(scale=20)"))
    >>> history = byzflow.Federation(nodes, "star", "auto", f=1, begin="copy").train(rounds=4)
    >>> "node 4" in byzflow.make_verdict(history).suspects
    True
    """
    if isinstance(run, str | PathLike):
        file = RunFile(run)
        file.read_all()
        return file.judge()
    if not hasattr(type(run), "__verdict__"):
        kinds = "a Robust, a RobustServer, a RobustDDP, a RobustReducer, a RankWatch, a GossipPeer, a History or a path"
        raise ArgumentError(f"make_verdict needs {kinds}, got {type(run).__name__}")
    verdict: Verdict | None = run.__verdict__()
    return verdict
