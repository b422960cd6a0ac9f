"""`byzflow predict`: the classes or numbers that a trained model gives for new data."""

from __future__ import annotations

import csv
import io
import re
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from byzflow.cli.stdout import print_data, print_note, reserve_stdout
from byzflow.common.files.lookup import path_exists
from byzflow.common.files.output_files import check_kind, replace_file
from byzflow.common.text.json_text import json_text
from byzflow.errors import ModelError, format_error, sanitize_line

if TYPE_CHECKING:
    from torch import Tensor

    from byzflow.learning.samples import Samples
    from byzflow.learning.trained_model import TrainedModel

OUTPUT_PATH = click.Path(dir_okay=False, path_type=Path)


@click.command(name="predict", short_help="Apply a trained model to a table or to images.")
@click.argument("model_file", metavar="MODEL", type=click.Path(exists=True, dir_okay=False))
@click.argument("data", type=click.Path(exists=True, path_type=Path))
@click.option("-o", "--output", type=OUTPUT_PATH, help="Write to this file instead of the standard output.")
@click.option(
    "--keep", metavar="COLUMN", multiple=True, help="Copy this column, such as ids, to the output. Repeatable."
)
@click.option("--model", "maker", metavar="MODULE:FUNCTION", help="Factory for a custom model class.")
@click.option("--header/--no-header", default=None, help="Whether the table's first row has names. Default: guessed.")
@click.option("--decimal", type=click.Choice([".", ","]), help="The table's decimal mark. Default: as in training.")
@click.option("--encoding", metavar="NAME", help="The encoding of a text table, such as cp1252. Default: UTF-8.")
@click.option("--device", metavar="NAME", help="Compute on cpu, a GPU such as cuda, or auto. Default: cpu.")
@click.option("--json", "as_json", is_flag=True, help="Write a JSON object instead of CSV.")
def command(
    model_file: str,
    data: Path,
    output: Path | None,
    maker: str | None,
    header: bool | None,
    decimal: str | None,
    as_json: bool,
    device: str | None = None,
    keep: tuple[str, ...] = (),
    encoding: str | None = None,
) -> None:
    """Apply a trained MODEL to DATA, and write predictions and class probabilities as CSV.

    MODEL is the model.file of a run. DATA is a table, an image or an image folder. If DATA has labels, metrics are
    printed to stderr.
    """
    if output is not None and path_exists(output) and any(output.samefile(path) for path in (data, model_file)):
        raise click.UsageError(f"--output would overwrite {output}: use another name")
    if output is not None:
        check_kind(output, "predictions")
    else:
        click.get_current_context().with_resource(reserve_stdout())

    from byzflow.common.metric_names import format_recalls
    from byzflow.federation.result_text import format_metrics
    from byzflow.learning.splits.data_files import prefix_errors_with_path
    from byzflow.learning.trained_model import load_model

    model = load_model(model_file, None if maker is None else _make_module(maker), device=device)
    samples = model.read(data, header, decimal or "", keep=keep, encoding=encoding or "")
    if keep and not samples.kept:
        raise click.UsageError(f"--keep copies columns of a table, and {data} has none: remove --keep")
    with prefix_errors_with_path(data):
        scores = model.compute_scores(samples)
        count, metrics = _compute_metrics(model, samples, scores)
    columns = _make_columns(model, samples, scores)
    if as_json:
        rows = [dict(zip(columns, row, strict=True)) for row in zip(*columns.values(), strict=True)]
        text = json_text({"classes": model.classes, "predictions": rows, "metrics": metrics}) + "\n"
    else:
        text = _format_csv(columns)
    if output is None:
        print_data(text)
    else:
        try:
            replace_file(output, text)
        except OSError as error:
            raise click.UsageError(f"{output} cannot be written: {error.strerror}") from None
    for line in _list_row_notes(model, samples):
        click.echo(sanitize_line(f"byzflow: {line}"), err=True)
    if metrics and not as_json:
        print_note(f"{count:,} samples with labels: {format_metrics(metrics)}", *format_recalls(metrics))


def _list_row_notes(model: TrainedModel, samples: Samples) -> list[str]:
    """Return the lines that help to match the predictions with the rows of a table."""
    from byzflow.learning.description.schema import fold_name
    from byzflow.learning.readers.columns import ID_NAME, IDS_REASON

    lines = []
    if count := samples.empty_rows:
        skipped = "1 empty row is skipped" if count == 1 else f"{count:,} empty rows are skipped"
        lines.append(f"{skipped}, and not counted in `row`: do not paste the output beside the table")
    unused = {fold_name(name) for name in samples.unused}
    ids = [
        column.name
        for column in model.description.columns
        if fold_name(column.name) in unused and (column.reason == IDS_REASON or ID_NAME.search(column.name))
    ]
    if ids and not samples.kept:
        lines.append(f'to copy the ids to the output, add --keep "{ids[0]}"')
    return lines


def _make_module(reference: str) -> Any:
    from torch import nn

    from byzflow.config.own_code import import_attribute

    maker = import_attribute(reference)
    try:
        module = maker()
    except Exception as error:
        raise ModelError(f"--model: {reference} gives no model: {format_error(error)}") from error
    if not isinstance(module, nn.Module):
        raise ModelError(f"--model: {reference} must return an nn.Module, got {type(module).__name__}")
    return module


def _make_columns(model: TrainedModel, samples: Samples, scores: Tensor) -> dict[str, list[Any]]:
    """Return the output by column: where each sample is from, its kept cells, prediction and probabilities."""
    columns: dict[str, list[Any]] = {"file": [*samples.sources]} if samples.sources else {}
    columns = columns or {"row": [*range(1, len(scores) + 1)]}
    predictions = model.decode(scores).tolist()
    columns["prediction"] = predictions if model.classes else [float(f"{value:.7g}") for value in predictions]
    probabilities = scores.double().softmax(1).numpy().round(6)
    columns |= {f"probability_{name}": probabilities[:, i].tolist() for i, name in enumerate(model.classes)}
    if taken := [name for name in samples.kept if name in columns]:
        raise click.UsageError(f"--keep: the output has its own column {taken[0]!r}: rename that of the table")
    source = next(iter(columns))
    return {source: columns[source]} | {name: [*cells] for name, cells in samples.kept.items()} | columns


def _compute_metrics(model: TrainedModel, samples: Samples, scores: Tensor) -> tuple[int, dict[str, float]]:
    """Return the number of samples with a label that the model knows, and the metrics on them."""
    import torch

    from byzflow.learning.description.encoding import encode_labels
    from byzflow.learning.description.schema import join_words
    from byzflow.learning.steps.metrics import compute_metrics
    from byzflow.learning.task import Task

    if samples.labels is None:
        return 0, {}
    labels, usable, unknown = encode_labels(model.description.label, samples.labels)
    if unknown:
        click.echo(sanitize_line(f"byzflow: the metrics omit the unknown classes {join_words(unknown)}"), err=True)
    if not usable.any():
        return 0, {}
    target = model.description.target_scale
    task = Task(model.classes) if target is None else Task(regression=True, scale=target[1])
    return int(usable.sum()), compute_metrics(
        [(scores[torch.from_numpy(usable)], torch.from_numpy(labels[usable]))], task
    )


def _format_csv(columns: dict[str, list[Any]]) -> str:
    file = io.StringIO()
    writer = csv.writer(file, lineterminator="\n")
    writer.writerow(map(_escape_formula, columns))
    writer.writerows(map(_escape_formula, row) for row in zip(*columns.values(), strict=True))
    return file.getvalue()


def _escape_formula(cell: Any) -> Any:
    """Return a cell that no spreadsheet runs as a formula. Classes such as "+" and "-1" stay as they are."""
    if not isinstance(cell, str) or not cell.startswith(("=", "+", "-", "@", "\t", "\r")):
        return cell
    return cell if re.fullmatch(r"[-+]+|[-+][0-9]*\.?[0-9]+", cell) else f"'{cell}"
