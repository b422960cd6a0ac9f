"""Train these rules on nine federations with 300,000 to a million weights, and print them beside the stored rules.

A rule is any aggregator, also one of your own plugin. "RULE with sizes" declares the clients' sizes. A rule takes about
15 minutes on one core. Each finished run is kept, so the same command goes on after an interruption. Choose a rule's
parameters with `--part choice`, and run all tasks once at the end. `benchmarks/large/data.py` says which data to
install. Two small pretrained models are downloaded from huggingface.co.
"""

from __future__ import annotations

import argparse
import json
import sys
from collections.abc import Sequence
from pathlib import Path

from benchmarks.experiments import written
from benchmarks.federations.__main__ import PAGE, ROOT
from benchmarks.large import tables
from benchmarks.large.data import CACHE
from benchmarks.large.results import Results, list_cells, make_operator, measure_cells, read_results, write_results
from benchmarks.large.tasks import FOR_CHOICE, TASKS, UNUSED
from byzflow.errors import ByzflowError

STORED = ROOT / "benchmarks" / "results" / "large.jsonl"
PAGES = (PAGE, STORED.with_suffix(".md"))
PARTS = {"all": [*TASKS], "choice": [*FOR_CHOICE], "unused": [*UNUSED]} | {name: [name] for name in TASKS}


def format_page(page: str, results: Results) -> str:
    """Return the page with the tables of these results."""
    for mark, table in tables.list_page_tables(results).items():
        if f"<!-- {mark} -->" in page:
            page = written(page, mark, table)
    return page


def _parse_options(arguments: Sequence[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.large", description=__doc__)
    parser.add_argument("rules", nargs="*", metavar="RULE", help="the rules to train; without any, nothing is trained")
    parser.add_argument("--part", choices=PARTS, default="all", help="the tasks to train and to show")
    parser.add_argument("--long", action="store_true", help="also train 300 rounds in peace, on the unused tasks")
    parser.add_argument("--jobs", type=int, choices=range(1, 65), default=1, metavar="N", help="processes that train")
    parser.add_argument(
        "--runs", type=Path, default=CACHE / "runs.jsonl", metavar="FILE",
        help="keeps the finished runs; delete it after you change a rule's code",
    )  # fmt: skip
    parser.add_argument("--write", action="store_true", help="store the results, and write them into the manual")
    parser.add_argument("--json", action="store_true", help="print the accuracy of each run")
    return parser.parse_args(arguments)


def _train_missing_runs(options: argparse.Namespace, results: Results) -> None:
    """Add the runs that `results` lacks. Raises ByzflowError before any training if a rule does not fit a task."""
    names = PARTS[options.part]
    for rule in options.rules:
        for name in names:
            make_operator(rule, TASKS[name].f).check(TASKS[name].n)
    cells = [cell for rule in options.rules for cell in list_cells(rule, names, options.long) if cell not in results]
    for number, (cell, accuracy) in enumerate(measure_cells(cells, options.runs, options.jobs), 1):
        results[cell] = accuracy
        run = f"{cell.rule}, {cell.task}, {cell.case}, seed {cell.seed}"
        print(f"{number} of {len(cells)}: {run}: {accuracy:.1f} %", file=sys.stderr)


def main(arguments: Sequence[str] | None = None) -> None:
    options = _parse_options(arguments)
    names, results = PARTS[options.part], read_results([STORED, options.runs])
    try:
        _train_missing_runs(options, results)
    except ByzflowError as error:
        sys.exit(str(error))
    if options.write:
        write_results(STORED, results)
        for page in PAGES:
            page.write_text(format_page(page.read_text(encoding="utf-8"), results), encoding="utf-8")
    if options.json:
        runs = [cell._asdict() | {"accuracy": accuracy} for cell, accuracy in results.items() if cell.task in names]
        print(json.dumps(runs))
        return
    rules = list(dict.fromkeys([*tables.COMPARED, *options.rules]))
    for format_table in tables.format_prices, tables.format_worst_cases, tables.format_attacks, tables.format_summary:
        print(format_table(results, names, rules), end="\n\n")


if __name__ == "__main__":
    main()
