"""The work of `byzflow report` for a sweep."""

from dataclasses import dataclass
from pathlib import Path

from byzflow.cli.stdout import print_data, print_note, print_result
from byzflow.common.text.name_lists import join_versions
from byzflow.errors import ByzflowError
from byzflow.experiments import fairness, paper, report
from byzflow.experiments.corrections import describe_corrected_runs
from byzflow.experiments.figure import render_figure
from byzflow.experiments.latex_text import ENGINE_TEST
from byzflow.experiments.plan import AGGREGATOR, Plan, read_plan
from byzflow.experiments.series import MORE_METRICS
from byzflow.experiments.store import Result, Store
from byzflow.experiments.upgrade import match_for_report
from byzflow.pages import sweep_page
from byzflow.pages.tables import METRIC, SUCCESS, Style, Table


@dataclass(frozen=True)
class _StoredSweep:
    plan: Plan
    results: dict[str, Result]
    done: list[Result]  # the results that belong to the plan
    versions: set[str]
    corrections: list[str]


def report_sweep(
    file: str,
    overrides: tuple[str, ...],
    kind: str,
    curves: bool,
    per_line: int | None,
    *,
    parts: tuple[Path, ...],
    rows: str,
    columns: str,
    metrics: tuple[str, ...],
    best: bool,
    spread: str | None,
    percent: bool,
    seeds: bool,
    setting: bool,
) -> None:
    """Print the tables, the figure or the page of a sweep. The arguments are the command's options."""
    if kind == "bib":
        _print_references(file, overrides)
        return
    sweep = _read_sweep(file, parts, overrides)
    plan = sweep.plan
    if (spread or seeds) and not plan.axes["mean"]:
        raise ByzflowError(f"--spread and --seeds need seeds: add a table [sweep.mean] to {file}")
    style = Style(spread or "interval", percent)
    notes = _list_notes(sweep, kind, setting)
    if kind == "booktabs" and not rows:
        rows = _choose_booktabs_rows(plan, columns)
    tables = report.build_tables(
        plan, sweep.results, rows, columns, best=best, metrics=metrics, imbalance=kind in ("md", "html"), style=style
    )
    caption = report.format_caption(plan, tables, best=best)
    _warn_of_lacking_metrics(tables, sweep.done)
    if kind == "html":
        maps = "" if metrics else _render_further_metrics(sweep, tables, rows, columns, style)
        _print_sweep_page(sweep, tables, caption, notes, maps, file, overrides)
        return
    if kind in ("pdf", "svg"):
        figure = render_figure(tables, kind, curves=curves, note=" ".join(notes), per_line=per_line)
        print_result(figure if kind == "pdf" else figure.decode(), nl=False)
    else:
        _print_tables(plan, tables, kind, caption, notes, best, seeds)
    if len(sweep.done) < len(plan.runs):
        print_note(f"{len(sweep.done)} of {len(plan.runs)} runs are done")
    if len(sweep.versions) > 1:
        print_note(f"the runs are from byzflow {join_versions(sweep.versions)}")


def _print_references(file: str, overrides: tuple[str, ...]) -> None:
    plan = read_plan(file, overrides)
    if (database := report.get_database_path(file)).exists():
        with Store(database) as store:
            plan = plan.expand_auto(store.read_auto_rules())
    print_data(paper.format_references(plan) + "\n")


def _read_sweep(file: str, parts: tuple[Path, ...], overrides: tuple[str, ...]) -> _StoredSweep:
    """Read the plan and its results, and warn of outdated ones. Raises ByzflowError if no run is done."""
    plan = read_plan(file, overrides)
    results: dict[str, Result] = {}
    versions: set[str] = set()
    for path in parts or filter(Path.exists, [report.get_database_path(file)]):
        with Store(path, print_note) as store:
            results |= store.read_results()
            versions |= store.read_versions()
            plan = plan.expand_auto(store.read_auto_rules())
    stored = match_for_report(plan, file, overrides, results)
    plan, results = stored.plan, stored.rename(results)
    corrections = [*stored.notes, *describe_corrected_runs(plan.runs, results)]
    print_note(*corrections)
    done = [results[run.id] for run in plan.runs if run.id in results]
    if not done:
        raise ByzflowError(f"no run of {file} is done: run `byzflow sweep {file}` first")
    return _StoredSweep(plan, results, done, versions, corrections)


def _list_notes(sweep: _StoredSweep, kind: str, setting: bool) -> list[str]:
    notes = fairness.describe_differences(sweep.plan)
    if setting or kind in ("html", "booktabs"):
        notes.insert(0, paper.describe_setting(sweep.plan, sweep.versions))
    return notes


def _choose_booktabs_rows(plan: Plan, columns: str) -> str:
    if AGGREGATOR not in plan.axes["each"] or columns == AGGREGATOR:
        return ""
    is_shown = AGGREGATOR in list(plan.axes["each"])[: 1 if columns else 2]
    return "" if is_shown else AGGREGATOR  # the bold values compare the aggregators


def _warn_of_lacking_metrics(tables: list[Table], done: list[Result]) -> None:
    for metric in dict.fromkeys(t.metric for t in tables if t.metric not in (METRIC, SUCCESS)):
        stored = [{name for _, name, _ in result.metrics} for result in done if not result.error]
        if lacking := sum(not names & {metric, "balanced_accuracy", "rmse"} for names in stored):
            print_note(f"{lacking} runs lack {metric}; {MORE_METRICS}")


def _render_further_metrics(sweep: _StoredSweep, tables: list[Table], rows: str, columns: str, style: Style) -> str:
    if not (names := report.list_further_metrics(sweep.plan, sweep.results, tables)):
        return ""
    further = report.build_tables(sweep.plan, sweep.results, rows, columns, metrics=names, style=style)
    return sweep_page.render_folded_maps(report.format_caption(sweep.plan, further), further)


def _print_sweep_page(
    sweep: _StoredSweep,
    tables: list[Table],
    caption: str,
    notes: list[str],
    maps: str,
    file: str,
    overrides: tuple[str, ...],
) -> None:
    text = f"{caption} {len(sweep.done)} of {len(sweep.plan.runs)} runs. {' '.join(notes)}"
    text += "".join(f" {line}." for line in sweep.corrections)
    failed = sorted({result.error for result in sweep.done if result.error})
    words = ["byzflow", "sweep", Path(file).name, *(word for override in overrides for word in ("--set", override))]
    appendix = maps + sweep_page.render_repeat_section(words)
    value_range = report.compute_value_range(tables)
    print_result(sweep_page.render_sweep_page(sweep.plan.name, text, tables, failed, value_range, appendix), nl=False)


def _print_tables(
    plan: Plan, tables: list[Table], kind: str, caption: str, notes: list[str], best: bool, seeds: bool
) -> None:
    note = " ".join(notes)
    formatters = {
        "md": lambda: report.format_markdown(plan, tables, best=best, notes=notes),
        "tex": lambda: report.format_latex(plan, tables, best=best, notes=notes),
        "booktabs": lambda: paper.format_booktabs(plan, tables, f"{caption} The best values are bold. {note}"),
        "csv": lambda: report.format_csv(plan, tables, note, seeds),
        "json": lambda: report.format_json(plan, tables, note, seeds),
    }
    text = formatters[kind]()
    print_data(text + "\n")
    if kind in ("tex", "booktabs") and ENGINE_TEST in text:
        print_note("pdfLaTeX lacks some characters, and prints their codes: use LuaLaTeX")
