"""Count the peaceful runs with a suspect, and the harmful faults that the verdict names.

The first call records the evidence, in about ten minutes. `benchmarks/backdoors/tasks.py` says which data to install.
"""

from __future__ import annotations

import argparse
from collections import defaultdict
from collections.abc import Sequence
from pathlib import Path
from statistics import fmean
from typing import Any

import torch

from benchmarks.experiments import written
from benchmarks.federations.__main__ import LONG_TABLES
from benchmarks.verdicts.faults import FAULTS
from benchmarks.verdicts.federations import KINDS, is_unused
from benchmarks.verdicts.recording import list_cases, read_case, record_case
from benchmarks.verdicts.training import Evidence
from byzflow.aggregation.suspects import judge_updates, list_suspects, list_unusual

EVIDENCE = Path(__file__).parents[2] / "build" / "verdict_evidence"
ALL_PEACE, ALL_FAULTS = "**peaceful runs**", "**faulty sites**"
HONEST_NAMED = "runs with a fault, for their honest sites"
Outcomes = dict[tuple[str, bool], list[tuple[bool, bool]]]
"""Whether each run or site was suspect, and whether it was named; by the row, and by whether it is unused."""


def find_named_sites(rounds: Sequence[Evidence]) -> tuple[set[int], set[int]]:
    """Return the sites that the verdict calls suspect, and those that it calls suspect or unusual."""
    state: dict[int, Any] = {}
    suspects: set[int] = set()
    for evidence in rounds:
        state = judge_updates(evidence.updates, evidence.senders, state, None, evidence.sizes, evidence.losses)
        suspects.update(list_suspects(state) or ())
    return suspects, suspects.union(list_unusual(state))


def judge_cases(folder: Path) -> Outcomes:
    outcomes: Outcomes = defaultdict(list)
    for case in list_cases():
        record_case(case, folder)
        if not (rounds := read_case(case, folder)):
            continue
        suspects, named = find_named_sites(rounds)
        unused = is_unused(case.seed)
        if case.fault:
            faulty = set(range(case.federation.f))
            for row in case.fault, ALL_FAULTS:
                outcomes[row, unused] += [(site in suspects, site in named) for site in faulty]
            outcomes[HONEST_NAMED, unused].append((bool(suspects - faulty), bool(named - faulty)))
        else:
            for row in case.kind, ALL_PEACE:
                outcomes[row, unused].append((bool(suspects), bool(named)))
    return outcomes


def format_cell(outcomes: Sequence[tuple[bool, bool]]) -> str:
    if not outcomes:
        return "-"
    suspect, named = (100 * fmean(column) for column in zip(*outcomes, strict=True))
    return f"{suspect:.1f} / {named:.1f} of {len(outcomes)}"


def format_table(outcomes: Outcomes) -> str:
    lines = ["| suspect / named, in per cent | for choice | unused third |", "| --- | --- | --- |"]
    for row in (ALL_PEACE, *KINDS, ALL_FAULTS, *FAULTS, HONEST_NAMED):
        cells = [format_cell(outcomes.get((row, unused), [])) for unused in (False, True)]
        lines.append(f"| {row} | {' | '.join(cells)} |")
    return "\n".join(lines)


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.verdicts", description=__doc__)
    parser.add_argument("--evidence", type=Path, default=EVIDENCE, metavar="FOLDER", help="where the evidence is kept")
    parser.add_argument("--write", action="store_true", help="write the table into benchmarks/results")
    options = parser.parse_args(arguments)
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)
    options.evidence.mkdir(parents=True, exist_ok=True)
    table = format_table(judge_cases(options.evidence))
    if options.write:
        LONG_TABLES.write_text(written(LONG_TABLES.read_text(encoding="utf-8"), "named", table), encoding="utf-8")
    print(table)


if __name__ == "__main__":
    main()
