"""`byzflow report`: the tables and the figure of a sweep, or the page of one run."""

from __future__ import annotations

import sys
from pathlib import Path

import click

from byzflow.cli.outputs import print_data
from byzflow.common.json_text import json_text
from byzflow.common.output_files import check_kind, replace_file
from byzflow.errors import ByzflowError


@click.command(name="report", short_help="Write the tables of a sweep, or the page of one run.")
@click.argument("file")
@click.argument("parts", nargs=-1, type=click.Path(exists=True, dir_okay=False, path_type=Path))
@click.option("--set", "overrides", multiple=True, metavar="KEY=VALUE", help="Override a key, as in `byzflow sweep`.")
@click.option("--rows", default="", metavar="KEY", help="Config key for the table's rows.")
@click.option("--columns", default="", metavar="KEY", help="Config key for the table's columns.")
@click.option(
    "--metric", "metrics", multiple=True, metavar="NAME",
    help="Show this metric instead of the score, such as auc, rmse or 'recall/*'. May be repeated.",
)  # fmt: skip
@click.option("--best", is_flag=True, help="Show the best round, as ByzFL does, and not the last one.")
@click.option("--curves", is_flag=True, help="Draw the metric by round, in a pdf or svg.")
@click.option(
    "--format", "kind", default="md",
    type=click.Choice(["md", "tex", "booktabs", "bib", "csv", "json", "html", "pdf", "svg"]),
    help="booktabs: a plain LaTeX table for a paper; bib: the references; html: one page; "
    "pdf, svg: the heat maps, or --curves. Default: md for a sweep, and html for one run.",
)  # fmt: skip
@click.option(
    "--spread", type=click.Choice(["interval", "std", "sem", "range"]),
    help="The seeds' 95 % interval (the default), standard deviation, standard error, or range.",
)  # fmt: skip
@click.option("--percent", is_flag=True, help="Show fractions as percentages.")
@click.option("--seeds", is_flag=True, help="Add the value of each seed, in csv or json.")
@click.option("--setting", is_flag=True, help="State dataset, model, n, f and version, as html and booktabs always do.")
@click.option("--per-line", type=click.IntRange(1, 6), help="Panels in each line of --curves. Default: 3.")
def command(
    file: str,
    parts: tuple[Path, ...],
    overrides: tuple[str, ...],
    rows: str,
    columns: str,
    metrics: tuple[str, ...],
    best: bool,
    kind: str,
    curves: bool,
    spread: str | None,
    percent: bool,
    seeds: bool,
    setting: bool,
    per_line: int | None,
) -> None:
    """Print the tables of `byzflow sweep FILE`. PARTS are the databases written by `sweep --part`.

    FILE can also be the log of one run, as for `byzflow watch`. Its HTML page shows the verdict (a summary of suspect
    participants), and aggregation weights by round. In a terminal, the page is saved beside FILE. --format md or json
    prints the verdict alone.
    """

    from byzflow.experiments import paper, report
    from byzflow.experiments.corrections import describe_corrected_runs
    from byzflow.experiments.fairness import describe_differences
    from byzflow.experiments.figure import render_figure
    from byzflow.experiments.latex_text import ENGINE_TEST
    from byzflow.experiments.page import render_folded_maps, render_repeat_section, render_sweep_page
    from byzflow.experiments.plan import AGGREGATOR, EARLIER_TRANSLATION, find_earlier_translation, read_plan
    from byzflow.experiments.store import Result, Store
    from byzflow.verdicts.files import is_run_file

    if curves and kind not in ("pdf", "svg"):
        raise click.UsageError(f"--curves belongs to --format pdf or svg, got --format {kind}")
    if per_line and not curves:
        raise click.UsageError("--per-line belongs to --curves: add it")
    if is_run_file(Path(file)):
        if parts or overrides or rows or columns or metrics or best or spread or percent or seeds or setting:
            raise click.UsageError(
                "the page of one run accepts no PARTS, --set, --rows, --columns, --metric, --best or table options: "
                "remove them"
            )
        is_default = click.get_current_context().get_parameter_source("kind") is click.core.ParameterSource.DEFAULT
        _report_run(Path(file), None if is_default else kind)
        return
    if seeds and kind not in ("csv", "json"):
        raise click.UsageError(f"--seeds belongs to --format csv or json, got --format {kind}")
    if percent and kind in ("csv", "json"):
        raise click.UsageError(f"--format {kind} has exact shares: remove --percent")
    if kind == "bib":
        if parts or rows or columns or metrics or best or spread or percent or setting:
            raise click.UsageError("--format bib accepts only --set: remove the other options")
        plan = read_plan(file, overrides)
        if (database := report.get_database_path(file)).exists():
            with Store(database) as store:
                plan = plan.expand_auto(store.read_auto_rules())
        print_data(paper.format_references(plan) + "\n")
        return
    if kind == "pdf" and sys.stdout.isatty():
        raise ByzflowError(f"--format pdf: a terminal shows no PDF: add `> {Path(file).stem}.pdf`")
    plan = read_plan(file, overrides)
    results: dict[str, Result] = {}
    versions: set[str] = set()
    for path in parts or filter(Path.exists, [report.get_database_path(file)]):
        with Store(path, lambda text: click.echo(f"byzflow: {text}", err=True)) as store:
            results |= store.read_results()
            versions |= store.read_versions()
            plan = plan.expand_auto(store.read_auto_rules())
            store.restore_cached_ids(plan.runs)
    earlier = find_earlier_translation(plan, file, overrides, results)
    plan = (earlier or plan).match_stored_runs(results)
    if outdated := plan.describe_outdated_runs(results):
        click.echo(f"byzflow: {outdated}", err=True)
    corrections = describe_corrected_runs(plan.runs, results)
    if earlier is not None:
        corrections.append(EARLIER_TRANSLATION)
    for line in corrections:
        click.echo(f"byzflow: {line}", err=True)
    done = [result for run in plan.runs if (result := run.find_entry(results)) is not None]
    if not done:
        raise ByzflowError(f"no run of {file} is done: run `byzflow sweep {file}` first")
    if (spread or seeds) and not plan.axes["mean"]:
        raise ByzflowError(f"--spread and --seeds need seeds: add a table [sweep.mean] to {file}")
    style, notes = report.Style(spread or "interval", percent), describe_differences(plan)
    if setting or kind in ("html", "booktabs"):
        notes.insert(0, paper.describe_setting(plan, versions))
    note = " ".join(notes)
    if kind == "booktabs" and not rows and AGGREGATOR in plan.axes["each"] and columns != AGGREGATOR:
        is_shown = AGGREGATOR in list(plan.axes["each"])[: 1 if columns else 2]
        rows = "" if is_shown else AGGREGATOR  # the bold values compare the aggregators
    tables = report.build_tables(
        plan, results, rows, columns, best=best, metrics=metrics, imbalance=kind in ("md", "html"), style=style
    )
    caption = report.format_caption(plan, tables, best=best)
    for metric in dict.fromkeys(t.metric for t in tables if t.metric not in (report.METRIC, report.SUCCESS)):
        stored = [{name for _, name, _ in result.metrics} for result in done if not result.error]
        if lacking := sum(not names & {metric, "balanced_accuracy", "rmse"} for names in stored):
            click.echo(f"byzflow: {lacking} runs lack {metric}; {report.EARLIER_RUNS}", err=True)
    if kind == "html":
        text = f"{caption} {len(done)} of {len(plan.runs)} runs. {note}"
        text += "".join(f" {line}." for line in corrections)
        failed = sorted({result.error for result in done if result.error})
        words = ["byzflow", "sweep", Path(file).name, *(word for override in overrides for word in ("--set", override))]
        appendix = render_repeat_section(words)
        if not metrics and (names := report.list_further_metrics(plan, results, tables)):
            further = report.build_tables(plan, results, rows, columns, metrics=names, style=style)
            appendix = render_folded_maps(report.format_caption(plan, further), further) + appendix
        click.echo(
            render_sweep_page(plan.name, text, tables, failed, report.compute_value_range(tables), appendix), nl=False
        )
        return
    if kind in ("pdf", "svg"):
        figure = render_figure(tables, kind, curves=curves, note=note, per_line=per_line)
        click.echo(figure if kind == "pdf" else figure.decode(), nl=False)
    else:
        formatters = {
            "md": lambda: report.format_markdown(plan, tables, best=best, notes=notes),
            "tex": lambda: report.format_latex(plan, tables, best=best, notes=notes),
            "booktabs": lambda: paper.format_booktabs(plan, tables, f"{caption} The best values are bold. {note}"),
            "csv": lambda: report.format_csv(plan, tables, note, seeds),
            "json": lambda: report.format_json(plan, tables, note, seeds),
        }
        print_data((text := formatters[kind]()) + "\n")
        if kind in ("tex", "booktabs") and ENGINE_TEST in text:
            click.echo("byzflow: pdfLaTeX lacks some characters, and prints their codes: use LuaLaTeX", err=True)
    if len(done) < len(plan.runs):
        click.echo(f"byzflow: {len(done)} of {len(plan.runs)} runs are done", err=True)
    if len(versions) > 1:
        click.echo(f"byzflow: the runs are from byzflow {' and '.join(sorted(versions))}", err=True)


def _escape_markup(text: str) -> str:
    """Return Markdown in which names and clients' errors give no HTML, link or image. Commands stay fit to copy."""
    return text.replace("<", "&lt;").replace("](", "]\\(")


def _report_run(file: Path, kind: str | None) -> None:
    from byzflow.experiments.run_page import render_run_page
    from byzflow.verdicts.files import make_verdict

    if kind not in (None, "html", "md", "json"):
        raise ByzflowError(f"{file} has one run: --format must be html, md or json, got {kind}")
    if kind == "html" or (kind is None and not sys.stdout.isatty()):
        click.echo(render_run_page(file), nl=False)
        return
    verdict = make_verdict(file)
    assert verdict is not None
    if kind == "json":
        click.echo(json_text(verdict.as_dict()))
    elif kind == "md":
        click.echo(_escape_markup(str(verdict)))
    else:
        click.echo(verdict)
        check_kind(page := file.with_suffix(".html"), "a page of byzflow")
        try:
            replace_file(page, render_run_page(file))
        except OSError as error:
            raise ByzflowError(f"{page} cannot be written: {error.strerror}; add `> OTHER.html`") from None
        click.echo(f"The page is in {page}")
