"""Record the evidence of all runs once, so that a judge is tried in seconds."""

from __future__ import annotations

import json
from collections.abc import Iterator
from dataclasses import dataclass, replace
from functools import cache
from pathlib import Path

import numpy as np

from benchmarks.verdicts.faults import FAULTS
from benchmarks.verdicts.federations import FAULTY_KINDS, KINDS, SEEDS, Federation, draw_federation
from benchmarks.verdicts.training import Evidence, Run

PEACE = ""
MIN_HARM = 3.0  # points of the plain mean's accuracy
FAULTY_ROUNDS, LATE_START = 30, 10


@dataclass(frozen=True)
class Case:
    """One run of the exam. The fault begins after `start` rounds."""

    kind: str
    seed: int
    fault: str = PEACE
    start: int = 0

    @property
    def federation(self) -> Federation:
        federation = draw_federation(self.kind, self.seed)
        return replace(federation, rounds=self.start + FAULTY_ROUNDS) if self.fault else federation

    def get_file(self, folder: Path) -> Path:
        return folder / f"{self.kind}-{self.seed}-{list(FAULTS).index(self.fault) if self.fault else 'peace'}.npz"


def list_cases() -> Iterator[Case]:
    """Yield each kind in peace, and each fault in one kind of federation and among ranks, for each seed."""
    for seed in SEEDS:
        yield from (Case(kind, seed) for kind in KINDS)
        for place, fault in enumerate(FAULTS):
            start = LATE_START * ((seed + place) % 2)
            yield Case(FAULTY_KINDS[(seed + place // 4) % len(FAULTY_KINDS)], seed, fault, start)
            if (seed // 3 + place) % 5 == 0:
                yield Case("ranks", seed, fault, start)


def iterate_rounds(case: Case, run: Run) -> Iterator[int]:
    """Yield the number of each round, and start the fault before its round."""
    for number in range(run.federation.rounds):
        if case.fault and number == case.start:
            FAULTS[case.fault](run)
        yield number


@cache
def measure_plain_mean(case: Case, federation: Federation) -> float:
    run = Run(federation, "mean")
    for _ in iterate_rounds(case, run):
        run.run_plain_round()
    return run.measure_accuracy()


def collect_evidence(case: Case) -> list[Evidence]:
    """Return the evidence of each round; none for a fault that hardly harms the plain mean."""
    federation = case.federation
    if case.fault:
        harm = measure_plain_mean(Case(case.kind, case.seed), federation) - measure_plain_mean(case, federation)
        if harm < MIN_HARM:
            return []
    run = Run(federation, federation.rule)
    return [evidence for _ in iterate_rounds(case, run) if (evidence := run.run_round()) is not None]


def record_case(case: Case, folder: Path) -> None:
    """Write the evidence of a case, unless it is there."""
    if (file := case.get_file(folder)).exists():
        return
    with np.errstate(all="ignore"):
        rounds = collect_evidence(case)
    claims = [
        [one.senders, one.sizes, one.losses, None if one.weights is None else one.weights.tolist()] for one in rounds
    ]
    rows = [row for one in rounds for row in (one.result, *one.updates)]
    np.savez(file.with_suffix(".new.npz"), claims=json.dumps(claims), rows=np.array(rows))
    file.with_suffix(".new.npz").replace(file)


def read_case(case: Case, folder: Path) -> list[Evidence]:
    with np.load(case.get_file(folder)) as file:
        rows, claims = file["rows"], json.loads(str(file["claims"]))
    rounds = []
    for senders, sizes, losses, weights in claims:
        result, updates, rows = rows[0], rows[1 : 1 + len(senders)], rows[1 + len(senders) :]
        rounds.append(Evidence(senders, updates, result, None if weights is None else np.array(weights), sizes, losses))
    return rounds
