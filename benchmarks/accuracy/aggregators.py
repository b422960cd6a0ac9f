"""Publish runs of `byzflow benchmark`: add them to the known results, and write the manual's tables and picture.

    python -m benchmarks.accuracy.aggregators auto --tasks all

The arguments are those of `byzflow benchmark`. Without any, it only writes the pages.
"""

import json
import subprocess
import sys
from collections.abc import Iterable, Sequence
from statistics import fmean
from typing import Any

from benchmarks.accuracy import no_arguments
from benchmarks.accuracy.presets import BEGIN, ROOT, written
from byzflow.benchmark.drawn import backdoors
from byzflow.benchmark.drawn import results as drawn
from byzflow.benchmark.drawn import tables as drawn_tables
from byzflow.benchmark.drawn.picture import draw_picture
from byzflow.benchmark.drawn.receivers import WITHOUT_F
from byzflow.benchmark.drawn.results import Results
from byzflow.benchmark.drawn.runner import Figures
from byzflow.benchmark.drawn.tasks import LIMIT_SCENARIOS, draw_tasks
from byzflow.benchmark.tables import format_table
from byzflow.registry.auto import ADVISED

RESULTS = ROOT / "benchmarks" / "results"
PAGES = (ROOT / "docs" / "results.md", RESULTS / "tasks.md")
PICTURE = ROOT / "docs" / "three_cases.png"
TASKS = draw_tasks("all", drawn.KNOWN_SEED)
BACKDOOR_TASKS = draw_tasks("backdoors", drawn.KNOWN_SEED)
WITH_F = ADVISED["server"]
VETTED = ADVISED["minority"] + drawn.SUFFIXES[WITHOUT_F]
SUMMARIZED_GROUPS = ("server, extremely non-IID",)
"""The groups of tasks that the page shows. `byzflow benchmark` prints all."""
HEADLINE_ROWS = {
    "mean with equal weights (unprotected)": "mean",
    "`trimmed_mean`": "trimmed_mean",
    "`nnm | trimmed_mean` (best baseline)": "nnm | trimmed_mean",
    '`"auto"` with f': WITH_F,
    '`"auto"` with validation, without f': VETTED,
    "oracle": drawn.ORACLE_ROW,
}
GAP_ROWS = {
    "unprotected mean": "mean",
    "`nnm | trimmed_mean`, the best baseline": "nnm | trimmed_mean",
    "`Robust(strategy)`": no_arguments.ROW,
    "`Robust(strategy, server_loss=...)`": VETTED,
}
GAP_COLUMNS = {
    "no attack": "no attack",
    drawn.FAULTY: "ordinary faults",
    drawn.OWN_DATA: "stealthy attacks",
    drawn.PUBLISHED: "published attacks",
}


def add_known_runs(runs: Iterable[dict[str, Any]]) -> None:
    """Store the lines of `byzflow benchmark --json`. Exits for a task that the manual does not have."""
    results = drawn.read_known_results()
    for run in runs:
        if not any(task.name == run["task"] for task in TASKS + BACKDOOR_TASKS):
            sys.exit(f"the manual does not have task {run['task']}: use --tasks all, without --seed")
        cases = results.setdefault(run["aggregator"], {}).setdefault(run["task"], {})
        cases[run["case"]] = [[run[name] for name in Figures._fields]]
    no_arguments.write_results(drawn.KNOWN_FILE, results)


def format_tables() -> dict[str, str]:
    """Return the tables of the known results, by their marks in the pages."""
    results = drawn.read_known_results()
    groups = drawn.group_tasks(results, TASKS)
    tables = format_headlines(results)
    baselines = drawn.list_baselines(groups["server"][0])
    tables["tasks: verdicts"] = drawn_tables.format_verdicts(results, groups["server"], skipped=baselines)
    for group in SUMMARIZED_GROUPS:
        tables[f"tasks: summary of {group}"] = drawn_tables.format_summary(results, groups[group])
    tables["backdoors"] = backdoors.format_summary(results, BACKDOOR_TASKS)
    return tables


def format_headlines(results: Results) -> dict[str, str]:
    """Return the table of all tasks with a server, and that of the lines without f. Exits if its runs are missing."""
    groups = drawn.group_tasks(results, TASKS)
    server_tasks = [task for group in groups.values() for task in group if not task.topology]
    server_tasks = [task for task in server_tasks if task.scenario not in LIMIT_SCENARIOS]  # these served for tuning
    if not all(drawn.has_runs(results, WITH_F, task) for task in server_tasks):
        sys.exit(f"the manual needs more runs: repeat the command with {WITH_F!r} --tasks all")
    tasks = [task for task in server_tasks if not task.is_from_literature]  # they have other columns
    gap_tasks = dict.fromkeys(GAP_COLUMNS, tasks) | {drawn.PUBLISHED: server_tasks}
    rows = []
    gap_rows = []
    for title, rule in HEADLINE_ROWS.items():
        rows.append([title, *(drawn_tables.format_score(results, rule, tasks, kind) for kind in drawn.KINDS)])
    results = no_arguments.add_row(results)
    for title, rule in GAP_ROWS.items():
        gaps = [drawn.compute_gaps(results, rule, gap_tasks[kind], kind) for kind in GAP_COLUMNS]
        gap_rows.append([title, *(f"{fmean(values):z.1f} ({max(values):z.0f})" for values in gaps)])
    return {
        "tasks: server": format_table([f"{len(tasks)} tasks", *drawn.KINDS], rows),
        "accuracy": format_table(["points lost: mean (worst task)", *GAP_COLUMNS.values()], gap_rows),
    }


def format_page(page: str, tables: dict[str, str]) -> str:
    for mark, table in tables.items():
        if BEGIN.format(mark) in page:
            page = written(page, mark, table)
    return page


def main(arguments: Sequence[str]) -> None:
    if "--help" in arguments:
        print(__doc__)
        return
    if arguments:
        command = [sys.executable, "-m", "byzflow", "benchmark", *arguments, "--json"]
        process = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=False)
        if process.returncode:
            sys.exit(process.returncode)
        add_known_runs(map(json.loads, process.stdout.splitlines()))
    tables = format_tables()
    for page in PAGES:
        page.write_text(format_page(page.read_text(encoding="utf-8"), tables), encoding="utf-8")
    draw_picture(drawn.read_known_results(), TASKS, PICTURE)


if __name__ == "__main__":
    main(sys.argv[1:])
