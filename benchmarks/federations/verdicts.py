"""Count the attackers that the verdict names on the 18 federations, and the honest sites that it names in peace.

An attack counts for a federation if it costs the plain mean 5 points or more there. `sites.py` says which data to
install. It takes about three minutes for each rule.
"""

from __future__ import annotations

import argparse
import json
from collections import Counter
from collections.abc import Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor
from multiprocessing import get_context
from typing import Any

import numpy as np
import torch
from torch import Tensor

from benchmarks.experiments import written
from benchmarks.federations.__main__ import LONG_TABLES, STORED
from benchmarks.federations.results import read_results
from benchmarks.federations.tasks import PEACE, SEEDS, STATELESS_ATTACKS, TASKS, UNUSED
from benchmarks.federations.training import Run, train_runs
from byzflow.aggregation.suspects import choose_coordinates, judge_updates, list_suspects

RULES = ("bounded_mean", "arc | caf")
MIN_HARM = 5.0  # points
DISGUISE = 1e-6  # relative noise, after which no two updates are equal
VIEWS = ("plain", "disguised")


class Suspects:
    """Finds the sites that are ever suspect in each run, also if the attackers add a little noise."""

    def __init__(self) -> None:
        self.states: dict[tuple[int, str], Any] = {}
        self.named: dict[tuple[int, str], set[int]] = {}
        self.runs: dict[int, Run] = {}
        self.senders: dict[int, set[int]] = {}

    def __call__(self, run: Run, updates: Tensor, senders: list[int], round: int) -> None:
        is_finite = updates.isfinite().all(1).numpy()
        sample = updates[:, choose_coordinates(updates.shape[1], round)].numpy()[is_finite].astype(np.float64)
        senders = np.array(senders)[is_finite].tolist()
        self.runs[run.seed] = run
        self.senders.setdefault(run.seed, set()).update(senders)
        noise = 1 + DISGUISE * np.random.default_rng(round).normal(size=(len(sample), 1))
        for view, rows in zip(VIEWS, (sample, sample * noise), strict=True):
            key = run.seed, view
            self.states[key] = judge_updates(rows, senders, self.states.get(key, {}), None)
            self.named.setdefault(key, set()).update(list_suspects(self.states[key]) or ())


def count_named(rule: str, name: str, attack: str) -> Counter[str]:
    """Return the numbers of attackers and honest sites in all seeds, and of the named ones among them."""
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)
    suspects, counts = Suspects(), Counter[str]()
    train_runs(TASKS[name], rule, attack, SEEDS, suspects)
    for seed, run in suspects.runs.items():
        attackers = set(run.attackers)
        counts.update({view: len(suspects.named[seed, view] & attackers) for view in VIEWS})
        counts.update(attackers=len(attackers), honest=len(suspects.senders[seed] - attackers))
        counts.update(honest_named=len(suspects.named[seed, VIEWS[0]] - attackers))
    return counts


def list_cases() -> Iterator[tuple[str, str]]:
    """Yield each federation in peace, and with each attack that harms the mean there."""
    for name, runs in read_results(STORED)["mean"].items():
        accuracy = {attack: np.mean([run.overall for run in seeds]) for attack, seeds in runs.items()}
        yield from ((name, attack) for attack in runs if not attack or accuracy[PEACE] - accuracy[attack] >= MIN_HARM)


def format_table(counts: dict[tuple[str, str, str], Counter[str]], rules: Sequence[str]) -> str:
    def format_row(title: str, attacks: Sequence[str], part: str, whole: str) -> str:
        cells = []
        for rule, names in ((rule, names) for rule in rules for names in (TASKS, UNUSED)):
            total = sum((counts.get((rule, name, a), Counter()) for name in names for a in attacks), Counter[str]())
            cells.append(f"{100 * total[part] / total[whole]:.{part == 'honest_named':d}f}" if total[whole] else "-")
        return f"| {title} | {' | '.join(cells)} |"

    heads = [head for rule in rules for head in (f"`{rule}`".replace("|", "\\|"), "unused six")]
    harmful = [attack for attack in STATELESS_ATTACKS if any(key[2] == attack for key in counts)]
    return "\n".join([
        f"| named as suspect, in per cent | {' | '.join(heads)} |",
        "| --- " * (len(heads) + 1) + "|",
        *(format_row(f"attackers of `{attack}`", [attack], "plain", "attackers") for attack in harmful),
        format_row("**all attackers**", harmful, "plain", "attackers"),
        format_row("all attackers, if their updates are not equal", harmful, "disguised", "attackers"),
        format_row("**honest sites in peace**", [PEACE], "honest_named", "honest"),
        format_row("honest sites under attack", harmful, "honest_named", "honest"),
    ])  # fmt: skip


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.federations.verdicts", description=__doc__)
    parser.add_argument("rules", nargs="*", metavar="RULE", default=RULES, help="the rules that aggregate")
    parser.add_argument("--jobs", type=int, choices=range(1, 65), default=1, metavar="N", help="processes that train")
    parser.add_argument("--write", action="store_true", help="write the table into benchmarks/results")
    parser.add_argument("--json", action="store_true", help="print the counts of each federation and attack")
    options = parser.parse_args(arguments)
    cases = [(rule, *case) for rule in options.rules for case in list_cases()]
    with ProcessPoolExecutor(options.jobs, get_context("spawn")) as pool:
        counts = dict(zip(cases, pool.map(count_named, *zip(*cases, strict=True)), strict=True))
    table = format_table(counts, options.rules)
    if options.write:
        LONG_TABLES.write_text(written(LONG_TABLES.read_text(encoding="utf-8"), "named", table), encoding="utf-8")
    print(json.dumps([[*case, count] for case, count in counts.items()]) if options.json else table)


if __name__ == "__main__":
    main()
