"""`byzflow report`: the tables and the figure of a sweep."""

from __future__ import annotations

from pathlib import Path

import click


@click.command(name="report", short_help="Print the tables of a sweep, or write its figure.")
@click.argument("file")
@click.argument("parts", nargs=-1, type=click.Path(exists=True, dir_okay=False, path_type=Path))
@click.option("--set", "overrides", multiple=True, metavar="KEY=VALUE", help="As of `byzflow sweep`.")
@click.option("--rows", default="", metavar="KEY", help="The key whose values make the rows.")
@click.option("--columns", default="", metavar="KEY", help="The key whose values make the columns.")
@click.option(
    "--metric", "metrics", multiple=True, metavar="NAME",
    help="Show this metric instead of the score, such as auc, rmse or 'recall/*'. May be repeated.",
)  # fmt: skip
@click.option("--best", is_flag=True, help="Show the best round, as ByzFL does, and not the last one.")
@click.option("--curves", is_flag=True, help="Draw the metric by round, in a pdf or svg.")
@click.option(
    "--format", "kind", default="md", show_default=True,
    type=click.Choice(["md", "tex", "csv", "json", "html", "pdf", "svg"]),
    help="html: one page with heat maps and curves; pdf, svg: the heat maps, or --curves.",
)  # fmt: skip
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
) -> None:
    """Print the tables of `byzflow sweep FILE`. PARTS are the databases of runs that were trained in parts.

    With --format html, FILE can also be the rounds of one run, from metrics.file. The page shows each node's influence.
    """
    import sys

    from byzflow.errors import ByzflowError
    from byzflow.experiments import report
    from byzflow.experiments.figure import figure
    from byzflow.experiments.page import folded_maps, page, repeat
    from byzflow.experiments.plan import read
    from byzflow.experiments.run_page import run_page
    from byzflow.experiments.store import Result, Store

    if curves and kind not in ("pdf", "svg"):
        raise click.UsageError(f"--curves belongs to --format pdf or svg, got --format {kind}")
    if Path(file).suffix.lower() in (".jsonl", ".csv"):
        if kind != "html":
            raise ByzflowError(f"{file} has the rounds of one run: add --format html")
        if parts or overrides or rows or columns or metrics or best:
            raise click.UsageError(
                "the page of one run takes no PARTS, --set, --rows, --columns, --metric or --best: leave them out"
            )
        click.echo(run_page(file), nl=False)
        return
    if kind == "pdf" and sys.stdout.isatty():
        raise ByzflowError(f"--format pdf: a terminal shows no PDF: add `> {Path(file).stem}.pdf`")
    plan = read(file, overrides)
    results: dict[str, Result] = {}
    versions: set[str] = set()
    for path in parts or filter(Path.exists, [report.database(file)]):
        with Store(path, lambda text: click.echo(f"byzflow: {text}", err=True)) as store:
            results |= store.results()
            versions |= store.versions()
            store.name(plan.runs)
    plan = plan.as_stored(results)
    mine = [result for run in plan.runs if (result := run.found_in(results)) is not None]
    if not mine:
        raise ByzflowError(f"no run of {file} is done: run `byzflow sweep {file}` first")
    made = report.tables(plan, results, rows, columns, best=best, metrics=metrics, imbalance=kind in ("md", "html"))
    for metric in dict.fromkeys(table.metric for table in made if table.metric not in (report.METRIC, report.SUCCESS)):
        stored = [{name for _, name, _ in result.metrics} for result in mine if not result.error]
        if earlier := sum(not names & {metric, "balanced_accuracy", "rmse"} for names in stored):
            click.echo(f"byzflow: {earlier} runs lack {metric}; {report.EARLIER_RUNS}", err=True)
    if kind == "html":
        made_by = " and ".join(sorted(versions))
        text = f"{report.reading(plan, made, best=best)} {len(mine)} of {len(plan.runs)} runs, byzflow {made_by}."
        failed = sorted({result.error for result in mine if result.error})
        words = ["byzflow", "sweep", Path(file).name, *(word for each in overrides for word in ("--set", each))]
        more = repeat(words)
        if not metrics and (names := report.further_metrics(plan, results, made)):
            further = report.tables(plan, results, rows, columns, metrics=names)
            more = folded_maps(report.reading(plan, further), further) + more
        click.echo(page(plan.name, text, made, failed, report.value_range(made), more), nl=False)
        return
    if kind in ("pdf", "svg"):
        click.echo(figure(made, kind, curves=curves), nl=False)
    else:
        made_text = {
            "md": lambda: report.markdown(plan, made, best=best),
            "tex": lambda: report.latex(plan, made, best=best),
            "csv": lambda: report.as_csv(plan, made),
            "json": lambda: report.as_json(plan, made),
        }
        click.echo(made_text[kind]())
    if len(mine) < len(plan.runs):
        click.echo(f"byzflow: {len(mine)} of {len(plan.runs)} runs are done", err=True)
    if len(versions) > 1:
        click.echo(f"byzflow: the runs are of byzflow {' and '.join(sorted(versions))}", err=True)
