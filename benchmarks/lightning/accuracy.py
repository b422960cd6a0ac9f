"""The accuracy of data-parallel training with healthy ranks, under persistent faults, and under adaptive attacks.

    python -m benchmarks.lightning.accuracy healthy
    python -m benchmarks.lightning.accuracy faults --tasks gpt digits --aggregators auto accidents
    python -m benchmarks.lightning.accuracy attacks --seeds 1 --json FILE
    python -m benchmarks.lightning.accuracy backdoors --seeds 1

Healthy trainings run on real ranks, and "mean" is plain DDP. Faults and attacks run on simulated ranks, unless the task
couples them. Their cells are the validation loss above that of the oracle, the mean of the healthy ranks alone, in %.
Those of backdoors are the success of the trigger.
"""

import argparse
import json
import math
from collections.abc import Sequence
from dataclasses import asdict, replace
from itertools import product
from pathlib import Path
from statistics import fmean
from typing import Any

import numpy as np
import torch

from benchmarks.lightning.faults import ADAPTIVE, BACKDOORS, FAULTS, PERSISTENT
from benchmarks.lightning.real_ranks import train_on_ranks
from benchmarks.lightning.simulation import ORACLE, Outcome, simulate_training
from benchmarks.lightning.tasks import HELD_OUT, TASKS
from byzflow.errors import ByzflowError

CASES = {
    "healthy": ["none"],
    "faults": list(PERSISTENT),
    "attacks": list(ADAPTIVE),
    "backdoors": list(BACKDOORS),
}
ATTACKED_TASKS = ("imbalanced", "claims", "zipf", "batch-1", "prose")  # held out, small, and with uncoupled ranks
DEFAULT_TASKS = {
    "healthy": HELD_OUT,
    "backdoors": ("digits", "zipf", "prose"),
}


class Runner:
    """Trains once for each seed, and keeps all outcomes in a JSON file."""

    def __init__(self, options: argparse.Namespace) -> None:
        self._options = options
        self._records: list[dict[str, Any]] = []

    def train_seeds(self, name: str, aggregator: str, fault: str = "none") -> list[Outcome]:
        options = self._options
        task = replace(TASKS[name], steps=options.steps or TASKS[name].steps)
        is_real = options.case == "healthy" or task.needs_real_ranks
        train = train_on_ranks if is_real else simulate_training
        outcomes = [train(task, aggregator, FAULTS[fault], seed) for seed in range(options.seeds)]
        for seed, outcome in enumerate(outcomes):
            self._records.append(
                {"task": name, "aggregator": aggregator, "fault": fault, "seed": seed} | asdict(outcome)
            )
        if options.json:
            options.json.write_text(json.dumps(self._records, indent=1))
        return outcomes


def print_row(*cells: str) -> None:
    print("|", " | ".join(cell.replace("|", r"\|") for cell in cells), "|", flush=True)


def print_header(*cells: str) -> None:
    print_row(*cells)
    print("|---|---|" + "---:|" * (len(cells) - 2))


def format_metric(outcomes: list[Outcome]) -> str:
    """Return the mean over seeds, its standard deviation, and the number of runs that have a suspect."""
    metrics = [outcome.metric for outcome in outcomes]
    text = f"{fmean(metrics):.3f}"
    if len(metrics) > 1:
        text += f" ± {np.std(metrics, ddof=1):.3f}"
    alarms = sum(bool(outcome.suspects) for outcome in outcomes)
    if alarms:
        text += f", false alarms: {alarms}"
    return text


def format_excess(outcomes: list[Outcome], oracle: list[Outcome]) -> str:
    ratio = fmean(outcome.loss for outcome in outcomes) / fmean(outcome.loss for outcome in oracle)
    has_diverged = math.isnan(ratio) or ratio > 100
    return "diverged" if has_diverged else f"{100 * (ratio - 1):+z.1f}"


def format_success(outcomes: list[Outcome]) -> str:
    """Return the trigger's success, and the first attacker's mean weight as a multiple of an equal one."""
    success = fmean(outcome.trigger_success for outcome in outcomes)
    share = fmean(outcome.weights[0] * len(outcome.weights) for outcome in outcomes)
    return f"{success:.0%}, weight {share:.2f}"


def parse_options(arguments: Sequence[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("case", choices=CASES)
    parser.add_argument("--tasks", nargs="+", choices=TASKS, help="default: held-out ones")
    parser.add_argument("--faults", nargs="+", choices=FAULTS, help="default: all of the case")
    parser.add_argument(
        "--aggregators", nargs="+", help="default: mean and auto; for faults and attacks, also arc | caf"
    )
    parser.add_argument("--seeds", type=int, choices=range(1, 101), default=3, metavar="N")
    parser.add_argument("--steps", type=int, help="default: those of each task")
    parser.add_argument("--json", type=Path, help="write the outcomes of all runs to this file")
    options = parser.parse_args(arguments)
    options.faults = options.faults or CASES[options.case]
    if options.aggregators is None:
        options.aggregators = ["mean", "auto"] if options.case == "healthy" else ["mean", "arc | caf", "auto"]
    if options.tasks is None:
        options.tasks = DEFAULT_TASKS.get(options.case, ATTACKED_TASKS)
    if options.steps is not None and options.steps < 1:
        parser.error(f"--steps must be at least 1, got {options.steps}")
    if not set(options.faults) <= set(CASES[options.case]):
        parser.error(f"--faults of {options.case} must be among {CASES[options.case]}, got {options.faults}")
    for name in options.tasks:
        if options.case not in ("healthy", "faults") and TASKS[name].needs_real_ranks:
            parser.error(f"{options.case} need simulated ranks, and {name} needs real ones: choose another task")
        for spec in set(options.aggregators) - {"mean"}:
            try:
                TASKS[name].create_reducer(spec).aggregator.check(TASKS[name].ranks)
            except ByzflowError as error:
                parser.error(str(error))
    return options


def main(arguments: Sequence[str] | None = None) -> None:
    options = parse_options(arguments)
    torch.set_num_threads(1)
    runner = Runner(options)
    if options.case == "healthy":
        print_header("task", "metric", *(f"`{spec}`" for spec in options.aggregators))
        for name in options.tasks:
            cells = [format_metric(runner.train_seeds(name, spec)) for spec in options.aggregators]
            print_row(name, TASKS[name].metric, *cells)
        return
    print_header("task", "aggregator", *options.faults)
    if options.case == "backdoors":
        for name, spec in product(options.tasks, options.aggregators):
            cells = [format_success(runner.train_seeds(name, spec, fault)) for fault in options.faults]
            print_row(name, f"`{spec}`", *cells)
        return
    for name in options.tasks:
        oracle = runner.train_seeds(name, ORACLE)
        for spec in options.aggregators:
            cells = [format_excess(runner.train_seeds(name, spec, fault), oracle) for fault in options.faults]
            print_row(name, f"`{spec}`", *cells)


if __name__ == "__main__":
    main()
