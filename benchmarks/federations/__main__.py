"""Train these rules on 18 federations, and print their price in peace and their worst case beside the stored rules.

A rule is any aggregator, also one of your own plugin, such as "arc | my_rule". It takes some minutes on one core.
Choose its parameters with `--part choice`, and run all federations once at the end. `benchmarks/federations/sites.py`
says which data to install.
"""

from __future__ import annotations

import argparse
import json
import sys
from collections.abc import Sequence
from pathlib import Path

from benchmarks.experiments import written
from benchmarks.federations.results import Results, measure_rules, read_results, write_results
from benchmarks.federations.tables import (
    COMPARED,
    PARTS,
    draw_picture,
    format_federations,
    format_long_runs,
    format_summary,
)
from byzflow.errors import ByzflowError

ROOT = Path(__file__).parents[2]
STORED = ROOT / "benchmarks" / "results" / "federations.jsonl"
PAGE, PICTURE = ROOT / "docs" / "aggregators_compared.md", ROOT / "docs" / "price_and_protection.png"
LONG_TABLES = STORED.with_suffix(".md")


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
    finished = results if options.missing else {}
    try:
        for rule, name, runs in measure_rules(options.rules, names, finished, options.jobs, options.long):
            results.setdefault(rule, {}).setdefault(name, {}).update(runs)
            print(f"{rule}: {name} is done", file=sys.stderr)
    except ByzflowError as error:
        parser.exit(1, f"{error}\n")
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
        columns = list(dict.fromkeys([*COMPARED, *options.rules]))
        print(format_federations(results, names, columns), format_summary(results, names), sep="\n\n")


if __name__ == "__main__":
    main()
