"""The coefficients of a linear model, by the names and in the units of the table's columns."""

import math
from collections.abc import Collection, Mapping
from typing import Any

import torch
from torch import Tensor

from byzflow.learning.description.schema import Description, Input, join_words

MAX_LINES, MAX_OUTPUTS = 60, 8
MISSING_WORD = "(missing)"
UNFINISHED, MOVED, SHRUNK, EARLY = "unfinished", "moved", "shrunk", "early"
EXPLANATION_BY_MARK = {
    UNFINISHED: "the run ended before the coefficients had settled; raise or unset federation.rounds",
    MOVED: "the sites disagree, so the protection moved it, perhaps by over a standard error from the pooled fit, "
    "whose estimate is rough for classes; check the limited sites, or trust all by aggregation.f = 0 for the exact fit",
    SHRUNK: "the ridge term moved it by about a standard error or more; it has few rows, or a similar column",
    EARLY: "the model's file has an earlier round, which tested better and is no settled fit; "
    'model.keep = "last" saves the last round',
}
Coefficients = dict[str, dict[str, Any]]
"""By target or class: the "intercept", and under "columns" a number for each column, or for each of its words.

The first word of a column is the reference, and has 0. "marks" has a key of `EXPLANATION_BY_MARK` for each line of
the table that needs one. If the protection has moved any, "pooled_estimate" estimates the pooled fit for each
marked line, and "limited" has the sites that count less.
"""


def compute_coefficients(model: Tensor, description: Description, with_missing: Collection[str] = ()) -> Coefficients:
    """Return the coefficients of a result of `join_arrays`. Of two classes, they are the log odds of the second.

    The columns of words in `with_missing` get the level `MISSING_WORD`.
    """
    names = description.label.classes or (description.label.name,)
    if (target := description.target_scale) is not None:
        model = model * target[1]
        model[:, -1] += target[0]
    elif len(names) == 2:
        names = names[1:]
        model = model.diff(dim=0)
    rows = zip(names, model.tolist(), strict=True)
    return {name: _convert_to_columns(row, description, with_missing) for name, row in rows}


def join_arrays(arrays: Mapping[str, Tensor]) -> Tensor:
    """Return a linear layer as a matrix (outputs, inputs + 1) in float64, with the intercepts in its last column."""
    weights, intercepts = sorted(arrays.values(), key=lambda array: -array.ndim)
    return torch.cat([weights, intercepts[:, None]], dim=1).cpu().double()


def name_estimates(description: Description, with_missing: Collection[str]) -> list[str]:
    """Return the lines of the table, but for those of the references."""
    output = _convert_to_columns([0.0] * (description.shape[0] + 1), description, with_missing)
    return [name for name, _, _ in _flatten_output(_drop_references(output))]


def compute_contrasts(description: Description, with_missing: Collection[str]) -> Tensor:
    """Return the lines of `name_estimates` as linear functions (lines, inputs + 1) of one output."""
    basis = torch.eye(description.shape[0] + 1, dtype=torch.float64, device="cpu")
    output = _convert_to_columns([*basis], description, with_missing)
    return torch.stack([contrast for _, contrast, _ in _flatten_output(_drop_references(output))])


def select_lines(output: Mapping[str, Any], lines: Collection[str]) -> dict[str, float]:
    """Return the coefficients of one output in these lines of the table."""
    return {name: value for name, value, _ in _flatten_output(output) if name in lines}


def _drop_references(output: Mapping[str, Any]) -> dict[str, Any]:
    columns = dict(output["columns"])
    for name, value in columns.items():
        if isinstance(value, dict):
            columns[name] = dict([*value.items()][1:])
    return {"intercept": output["intercept"], "columns": columns}


def _convert_to_columns(row: list[Any], description: Description, with_missing: Collection[str]) -> dict[str, Any]:
    """Return the coefficients of the weights and the intercept of one output. These may be numbers or vectors."""
    columns: dict[str, Any] = {}
    remaining, intercept = iter(row), row[-1]
    for column in description.columns:
        if column.kind == "number" and column.centre is not None and column.scale:
            columns[column.name] = next(remaining) / column.scale
            intercept = intercept - columns[column.name] * column.centre
        elif column.kind == "word":
            shares = column.shares or [0.0] * column.width
            effects = [next(remaining) / (math.sqrt(share * (1 - share)) or 1) for share in shares]
            levels = _name_levels(column, effects, column.name in with_missing)
            reference = next(iter(levels.values()))
            columns[column.name] = {word: effect - reference for word, effect in levels.items()}
            mean_effect = sum(effect * share for effect, share in zip(effects, shares, strict=True))
            intercept = intercept + (reference - mean_effect)
    return {"intercept": intercept, "columns": columns}


def _name_levels(column: Input, effects: list[Any], has_missing: bool) -> dict[str, Any]:
    """Return the effect of each level, with the reference first. A missing cell has no input, and so the effect 0."""
    levels = dict(zip(column.words, effects, strict=True))
    if not has_missing:
        return levels
    name = MISSING_WORD
    while name in levels:
        name = f"({name})"
    missing = {name: effects[0] - effects[0]}
    if len(levels) == 1:  # a ticked column: its word is compared with the empty cells
        return missing | levels
    return levels | missing


def format_coefficients(coefficients: Coefficients | None, is_regression: bool) -> list[str]:
    """Return a table with one line for each column or word, and the meaning of its marks.

    Two classes also get odds ratios.
    """
    if not coefficients:
        return []
    outputs = [*coefficients.items()][:MAX_OUTPUTS]
    by_output = [_flatten_output(output) for _, output in outputs]
    marks = outputs[0][1].get("marks", {})
    has_odds = len(outputs) == 1 and not is_regression
    rows = [["column", *(name for name, _ in outputs)]]
    if has_odds:
        rows[0].append("odds ratio")
    pooled = [output["pooled_estimate"] for _, output in outputs if output.get("pooled_estimate")]
    limited = join_words(outputs[0][1].get("limited", ()))
    if pooled:
        rows[0].append("pooled estimate")
    rows[0].append("mark" if marks else "")
    for entries in [*zip(*by_output, strict=True)][:MAX_LINES]:
        name, coefficient, is_word = entries[0]
        row = [name, *(f"{value:+.4g}" for _, value, _ in entries)]
        if has_odds:
            is_intercept = len(rows) == 1
            row.append("" if is_intercept else _format_odds_ratio(coefficient, is_word))
        if pooled:
            row.append(" ".join(f"{values[name]:+.4g}" for values in pooled if name in values))
        mark = marks.get(name, "")
        rows.append([*row, f"{mark} (limited: {limited})" if limited and mark in (MOVED, EARLY) else mark])
    widths = [max(map(len, cells)) for cells in zip(*rows, strict=True)]
    meaning = "the prediction" if is_regression else "the log odds" if has_odds else "the score of each class"
    lines = [f"coefficients: change in {meaning} per unit of a feature, or relative to its first category"]
    lines += ["  ".join(map(str.ljust, row, widths)).rstrip() for row in rows]
    if len(by_output[0]) > MAX_LINES or len(coefficients) > MAX_OUTPUTS:
        lines.append("--json has all coefficients")
    return lines + [f"{mark}: {text}" for mark, text in EXPLANATION_BY_MARK.items() if mark in marks.values()]


def _format_odds_ratio(coefficient: float, is_word: bool) -> str:
    """Return an odds ratio. Beyond 0.001 to 1000, a number gets the ratio of a smaller step than one unit."""
    if math.isnan(coefficient) or abs(coefficient) <= math.log(1000):
        return f"{math.exp(coefficient):.4g}"
    if is_word or math.isinf(coefficient):
        return "over 1000" if coefficient > 0 else "under 0.001"
    digits = math.ceil(math.log10(abs(coefficient)))
    return f"{math.exp(coefficient * 0.1**digits):.4g} per {0.1**digits:.{digits}f}"


def _flatten_output(output: Mapping[str, Any]) -> list[tuple[str, Any, bool]]:
    entries = [("(intercept)", output["intercept"], False)]
    for name, value in output["columns"].items():
        by_name = {f"{name} = {word}": value[word] for word in value} if isinstance(value, dict) else {name: value}
        entries += [(" ".join(text.split()), number, isinstance(value, dict)) for text, number in by_name.items()]
    return entries
