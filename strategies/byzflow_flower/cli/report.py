"""The output of `byzflow demo` and `byzflow try`: progress, then a page and a table or JSON."""

from collections.abc import Callable
from pathlib import Path

import click

from byzflow.cli.stdout import print_result
from byzflow.common.files.output_files import check_kind
from byzflow.errors import ByzflowError
from byzflow_flower.cli.page import save_page
from byzflow_flower.cli.progress import Progress
from byzflow_flower.cli.runs import Outcome, Plan
from byzflow_flower.cli.table import format_json, print_results


def run_and_report(
    plan: Plan,
    run_plan: Callable[[Progress], Outcome],
    folder: Path,
    as_json: bool,
    print_outcome: Callable[[Outcome, Path], None] = print_results,
) -> None:
    try:
        folder.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise ByzflowError(f"cannot make the folder {folder}: {error.strerror}") from None
    context = click.get_current_context()
    page = folder / f"{context.command.name}.html"
    check_kind(page, "a page of byzflow")
    with Progress(plan) as progress:
        outcome = run_plan(progress)
    save_page(outcome, page, context)
    if as_json:
        print_result(format_json(outcome, page))
    else:
        print_outcome(outcome, page)
