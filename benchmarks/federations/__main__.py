"""Train these rules as `byzflow benchmark` does. `--write` makes them known results, also in the manual."""

from __future__ import annotations

import argparse
import asyncio
import json
import sys
from collections.abc import Sequence
from pathlib import Path

from benchmarks.experiments import written
from byzflow.benchmark.cells import Cell, add_cells, is_known, plan_cells, run_cells
from byzflow.benchmark.results import KNOWN_FILE, Results, read_results, write_results
from byzflow.benchmark.tables import (
    PARTS,
    draw_picture,
    format_federations,
    format_long_runs,
    format_report,
    format_summary,
)
from byzflow.benchmark.training import Accuracy
from byzflow.errors import ByzflowError

ROOT = Path(__file__).parents[2]
STORED = KNOWN_FILE
PAGE, PICTURE = ROOT / "docs" / "aggregators_compared.md", ROOT / "docs" / "price_and_protection.png"
LONG_TABLES = ROOT / "benchmarks" / "results" / "federations.md"


def format_page(page: str, results: Results) -> str:
    """Return the page with the tables of these results."""
    for part, names in PARTS.items():
        if f"<!-- {part} -->" in page:
            complete = {rule: runs for rule, runs in results.items() if runs.keys() >= {*names}}
            page = written(page, part, format_summary(complete, names))
    if "<!-- long -->" in page:
        page = written(page, "long", format_long_runs(results, PARTS["unused"]))
    if "<!-- federations -->" in page:
        page = written(page, "federations", format_federations(results, PARTS["all"]))
    return page


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.federations", description=__doc__)
    parser.add_argument("rules", nargs="*", metavar="RULE", help="the rules to train; without any, nothing is trained")
    parser.add_argument("--part", choices=PARTS, default="all", help="the federations to train and to show")
    parser.add_argument("--jobs", type=int, choices=range(1, 65), default=1, metavar="N", help="processes that train")
    parser.add_argument("--long", action="store_true", help="also train 300 rounds in peace")
    parser.add_argument("--missing", action="store_true", help="train only the runs that are not stored")
    parser.add_argument("--picture", type=Path, metavar="FILE", help="draw price against protection into this file")
    parser.add_argument("--write", action="store_true", help="store the results, and write them into the manual")
    parser.add_argument("--json", action="store_true", help="print the accuracy of each run")
    options = parser.parse_args(arguments)
    names, results = PARTS[options.part], read_results(STORED)

    def record_result(cell: Cell, accuracies: list[Accuracy], error: str) -> None:
        if error:
            errors.append(error)
        else:
            add_cells(results, {cell: accuracies})
            print(f"{cell.rule}: {cell.federation}, {cell.case or 'peace'} is done", file=sys.stderr)

    errors: list[str] = []
    try:
        cells = plan_cells(options.rules, names, options.long)
        cells = [cell for cell in cells if not options.missing or not is_known(cell, results)]
        asyncio.run(run_cells(cells, None, record_result, jobs=options.jobs))
    except ByzflowError as error:
        errors.append(str(error))
    if errors:
        parser.exit(1, f"{errors[0]}\n")
    if options.write:
        write_results(STORED, results)
        for page in PAGE, LONG_TABLES:
            page.write_text(format_page(page.read_text(encoding="utf-8"), results), encoding="utf-8")
        draw_picture(results, PARTS["all"], PICTURE)
    if options.picture:
        draw_picture(results, names, options.picture)
    if options.json:
        print(
            json.dumps({rule: {name: runs[name] for name in names if name in runs} for rule, runs in results.items()})
        )
    else:
        print(format_report(results, names, options.rules, ()))


if __name__ == "__main__":
    main()
