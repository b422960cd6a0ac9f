"""The tables of a sweep, in Markdown, LaTeX and CSV."""

from __future__ import annotations

import csv
import io
import math
import re
import unicodedata
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import product
from pathlib import Path
from statistics import fmean, stdev
from typing import Any

from byzflow.common.json_text import json_text
from byzflow.common.metric_names import RECALL, SITE, base_name, hides_rare_classes, is_higher_better, is_share, merit
from byzflow.errors import SpecError, did_you_mean
from byzflow.experiments.plan import Plan, Planned
from byzflow.experiments.store import Result

METRIC, SUCCESS = "accuracy", "attack_success"
LABELS = {
    "balanced_accuracy": "balanced accuracy", "auc": "AUC", "r2": "R²", "rmse": "RMSE", "mae": "MAE",
    SUCCESS: "success of the attack",
}  # fmt: skip
EARLIER_RUNS = "runs of byzflow 0.1 have only accuracy and loss: `byzflow sweep --again` trains them anew"
MAX_FURTHER = 10  # classes, and sites, that a page shows one by one
MAX_WILDCARDS = 3
T = (4.303, 3.182, 2.776, 2.571, 2.447, 2.365, 2.306, 2.262)
"""Student's t for 95 % with 2 to 9 degrees of freedom."""
Point = tuple[Any, ...]
"""A value of each of some axes."""
Series = dict[str, dict[int, float]]
"""The values of one run, by metric and round."""


@dataclass(frozen=True)
class Mean:
    """The mean over seeds and half of its 95 % interval, which needs three of them."""

    value: float
    margin: float | None
    has_unit: bool = False
    """Whether it is shown with four digits instead of two decimals."""

    @classmethod
    def of(cls, values: Sequence[float], has_unit: bool = False) -> Mean:
        """Return it for these values."""
        free = len(values) - 1
        if free < 2 or not math.isfinite(sum(values)):
            return cls(_mean(values), None, has_unit)
        t = T[free - 2] if free < 10 else 1.96 + 2.37 / free + 2.8 / free**2
        return cls(fmean(values), t * stdev(values) / math.sqrt(len(values)), has_unit)

    def __str__(self) -> str:
        if self.has_unit:
            return f"{self.value:.4g}" if self.margin is None else f"{self.value:.4g} ± {_two_digits(self.margin)}"
        value = f"{self.value:.2f}" if abs(self.value) < 1000 else f"{self.value:.3g}"
        return value if self.margin is None else f"{value} ± {self.margin:.2f}"


def _two_digits(value: float) -> str:
    return f"{float(f'{value:.2g}'):g}"


@dataclass(frozen=True)
class Cell:
    """One setting: its metric in the worst case, with the values chosen on validation data."""

    mean: Mean | None
    """None while a case that could be the worst, or the best, has no run."""
    worst: Mapping[str, Any]
    chosen: Mapping[str, Any]
    done: int
    wanted: int
    curve: Mapping[int, Mean]

    def __str__(self) -> str:
        missing = "" if self.done == self.wanted else f"{self.done} of {self.wanted} runs"
        return missing if self.mean is None else f"{self.mean} ({missing})" if missing else str(self.mean)

    def told(self) -> str:
        """Return the worst case and the chosen values, in words."""
        parts = [", ".join(map(str, self.worst.values()))] if self.worst else []
        return "; ".join([*parts, *(f"{name(key)} {value}" for key, value in self.chosen.items())])


EMPTY = Cell(None, {}, {}, 0, 0, {})
"""The cell of a setting that the sweep does not train."""


@dataclass(frozen=True)
class Table:
    """Cells by the values of two axes; `title` has those of all others, and `metric` names the numbers."""

    title: str
    rows: Sequence[Any]
    columns: Sequence[Any]
    heads: tuple[str, str]
    cells: Mapping[tuple[Any, Any], Cell]
    metric: str = METRIC


def database(file: str, part: str = "") -> Path:
    """Return where the figures of a sweep are: beside its file, or here for a preset."""
    path = Path(file)
    return path.with_suffix(f"{part}.db") if path.suffix else Path(f"{file}{part}.db")


def tables(
    plan: Plan,
    results: Mapping[str, Result],
    rows: str = "",
    columns: str = "",
    *,
    best: bool = False,
    metrics: Sequence[str] = (),
    imbalance: bool = True,
) -> list[Table]:
    """Return the tables of a sweep. The first key of [sweep.each] makes the rows and the second the columns.

    The numbers are those of the last round, or with `best` of the one with the best score. Tables without a finished
    run are omitted, unless no table has one.

    `metrics` are names, or patterns with `*`. By default the tables have the score. With `imbalance`, those of the
    balanced accuracy follow if the accuracy hides rare classes. Those of an attack's success follow if it has an aim.

    Raises SpecError for a key that is not in [sweep.each], and for a metric that no run has.
    """
    each = plan.axes["each"]
    for key in filter(None, (rows, columns)):
        if key not in each:
            raise SpecError(f"{key} is not in [sweep.each]; {did_you_mean(key, each)}")
    rows = rows or next((key for key in each if key != columns), "")
    columns = columns or next((key for key in each if key != rows), "")
    others = [key for key in each if key not in (rows, columns)]
    down, across = each.get(rows, ("",)), each.get(columns, ("",))
    series = [_series(run, results) for run in plan.runs]
    names = _matching(metrics, series) if metrics else _default_metrics(plan, series, imbalance)
    made = []
    for metric in names:
        cells = _cells(plan, series, best, metric)
        for rest in product(*(each[key] for key in others)):
            fixed = dict(zip(others, rest, strict=True))
            shown = {
                (row, column): cells.get(tuple((fixed | {rows: row, columns: column})[key] for key in each), EMPTY)
                for row in down
                for column in across
            }
            named = [value if isinstance(value, str) else f"{name(key)} {value}" for key, value in fixed.items()]
            titled = metric == SUCCESS or len({*names} - {SUCCESS}) > 1
            title = ", ".join([*named, *[label(metric)] * titled])
            made.append(Table(title, down, across, (name(rows), name(columns)), shown, metric))
    done = [table for table in made if any(cell.done for cell in table.cells.values())]
    return done or [table for table in made if table.metric == names[0]]


def _series(run: Planned, results: Mapping[str, Result]) -> Series:
    """Return the values of a run by metric and round; nothing unless it is finished."""
    series: Series = {}
    result = run.found_in(results)
    for round, metric, value in result.metrics if result is not None and not result.error else ():
        series.setdefault(metric, {})[round] = math.nan if value is None else value  # SQLite stores NaN as NULL
    return series if any(run.config.federation.rounds in values for values in series.values()) else {}


def _score(run: Planned, series: Series) -> str:
    """Return the name of the metric by which a finished run is judged."""
    return next((name for name in (run.config.metrics.score, METRIC, "r2") if name in series), "loss")


def _default_metrics(plan: Plan, series: Sequence[Series], imbalance: bool) -> list[str]:
    """Return the metrics whose tables are shown if none is named; see `tables`."""
    finished = [(run, values) for run, values in zip(plan.runs, series, strict=True) if values]
    names = dict.fromkeys(_score(run, values) for run, values in finished) or {METRIC: None}
    lasts = ({name: by_round[max(by_round)] for name, by_round in values.items()} for _, values in finished)
    if imbalance and METRIC in names and any(map(hides_rare_classes, lasts)):
        names["balanced_accuracy"] = None
    return [*names, *[SUCCESS] * any(SUCCESS in values for values in series)]


def _matching(patterns: Sequence[str], series: Sequence[Series]) -> list[str]:
    """Return the stored metrics that fit these names or patterns. Raises SpecError for one that none fits."""
    stored, names = sorted({name for values in series for name in values}), list[str]()
    for pattern in patterns:
        fits = re.compile(".*".join(map(re.escape, pattern.split("*", MAX_WILDCARDS)))).fullmatch
        matches = [pattern] if pattern in stored else list(filter(fits, stored))
        if not matches:
            earlier = "" if {"balanced_accuracy", "rmse"} & {*stored} else f"; {EARLIER_RUNS}"
            raise SpecError(f"--metric: no run has {pattern!r}; {did_you_mean(pattern, stored)}{earlier}")
        names += matches
    return list(dict.fromkeys(names))


def further_metrics(plan: Plan, results: Mapping[str, Result], made: Sequence[Table]) -> list[str]:
    """Return the metrics that a page shows after these tables: those of the test set, and each site's score."""
    finished = (result for run in plan.runs if (result := run.found_in(results)) is not None)
    stored = {name for result in finished for _, name, _ in result.metrics} - {table.metric for table in made}
    recalls = sorted(name for name in stored if name.startswith(RECALL))
    sites = sorted(name for name in stored if name.startswith(SITE) and base_name(name) == made[0].metric)
    overall = [name for name in (METRIC, "balanced_accuracy", "auc", "r2", "rmse", "mae") if name in stored]
    return [*overall, *(name for names in (recalls, sites) if len(names) <= MAX_FURTHER for name in names)]


def _cells(plan: Plan, series: Sequence[Series], best: bool, metric: str) -> dict[Point, Cell]:
    """The cell of each point of [sweep.each]. Runs whose attack has no aim have no place among those of SUCCESS."""
    axes = plan.axes
    runs: dict[Point, dict[tuple[Point, Point], list[Series]]] = {}
    wanted: dict[Point, int] = {}
    scores: dict[Point, set[str]] = {}
    for run, values in zip(plan.runs, series, strict=True):
        each, choose, worst = (tuple(run.point[key] for key in axes[role]) for role in ("each", "choose", "worst"))
        aimless = metric == SUCCESS and bool(values) and metric not in values
        wanted[each] = wanted.get(each, 0) + (not aimless)
        if aimless:
            continue
        done = runs.setdefault(each, {}).setdefault((choose, worst), [])
        if metric in values:
            done.append(values)
            scores.setdefault(each, set()).add(_score(run, values))
    if best and (mixed := next((names for names in scores.values() if len(names) > 1), None)):
        raise SpecError(f"--best needs one score in a cell, got {' and '.join(sorted(mixed))}: leave it out")
    return {
        each: _cell(plan, runs.get(each, {}), count, metric, min(scores.get(each, {""})) if best else "")
        for each, count in wanted.items()
    }


def _cell(
    plan: Plan, cases: Mapping[tuple[Point, Point], list[Series]], wanted: int, metric: str, best_by: str
) -> Cell:
    """Return the cell of a metric after the last round, or after the best one by the metric `best_by`."""
    done = sum(map(len, cases.values()))
    if not cases or not all(cases.values()):
        return Cell(None, {}, {}, done, wanted, {})

    def means(name: str, case: tuple[Point, Point]) -> dict[int, float]:
        runs = [series[name] for series in cases[case]]
        return {round: _mean([values[round] for values in runs]) for round in sorted(runs[0])}

    def shown_round(name: str, case: tuple[Point, Point]) -> int:
        if not best_by:
            return max(cases[case][0][name])
        values = means(name, case)
        return max(values, key=lambda round: values[round] if name == SUCCESS else merit(name, values[round]))

    def reached(name: str, case: tuple[Point, Point]) -> float:
        round = shown_round(name if name in ("validation", SUCCESS) else best_by or name, case)
        if any(len(series[name]) < len(series.get(best_by, ())) for series in cases[case]):
            step = 'leave out --best, or train with metrics.score = "auc"' if name == "auc" else "leave out --best"
            raise SpecError(f"--best: sweeps store {name} of the last round alone: {step}")
        return merit(name, _mean([series[name][round] for series in cases[case]]))

    choices = list(dict.fromkeys(choose for choose, _ in cases))
    if len(choices) > 1:
        choices = [max(choices, key=lambda choose: min(reached("validation", c) for c in cases if c[0] == choose))]
    case = min((case for case in cases if case[0] == choices[0]), key=lambda case: reached(metric, case))
    curves = [series[metric] for series in cases[case]]
    curve = {round: Mean.of([values[round] for values in curves], has_unit(metric)) for round in sorted(curves[0])}
    worst = dict(zip(plan.axes["worst"], case[1], strict=True))
    chosen = dict(zip(plan.axes["choose"], choices[0], strict=True))
    return Cell(curve[shown_round(best_by or metric, case)], worst, chosen, done, wanted, curve)


def _mean(values: Sequence[float]) -> float:
    """Return the mean, also of runs that diverged."""
    return fmean(values) if math.isfinite(sum(values)) else sum(values)


def has_unit(metric: str) -> bool:
    """Return whether a metric is no share and no R², so that it has no fixed range."""
    return not is_share(metric) and base_name(metric) not in ("r2", "validation")


def value_range(made: Sequence[Table]) -> tuple[float, float] | None:
    """Return the axis for the curves of these tables; None if that is 0 to 1, and their cells can have colours."""
    if not any(has_unit(table.metric) for table in made):
        return None
    means = (mean for table in made for cell in table.cells.values() for mean in cell.curve.values())
    values = (mean.value + (mean.margin or 0.0) for mean in means)
    return 0.0, max(filter(math.isfinite, values), default=0.0) or 1.0


def label(metric: str) -> str:
    """Return a metric in words."""
    if metric.startswith(RECALL):
        return f"recall of class {metric.removeprefix(RECALL)}"
    return LABELS.get(metric, metric)


def name(key: str) -> str:
    """Return a key in a word: without its table, or the table of a `name`."""
    table, _, word = key.rpartition(".")
    return table if word == "name" else word


def reading(plan: Plan, made: Sequence[Table], *, best: bool = False) -> str:
    """Return the meaning of the numbers in these tables, in words. `best` is as in `tables`."""
    axes = plan.axes
    seeds = len(next(iter(axes["mean"].values()), ("",)))
    rounds = plan.runs[0].config.federation.rounds
    metrics = list(dict.fromkeys(table.metric for table in made if table.metric != SUCCESS)) or [METRIC]
    what = " and ".join(map(label, metrics)) if len(metrics) < 3 else "metrics"
    if not best:
        said = f"Test {what} after round {rounds}"
    elif metrics in ([plan.runs[0].config.metrics.score or METRIC], ["r2"]):
        said = f"Best test {what} in {rounds} rounds"
    else:
        said = f"Test {what} at the best score in {rounds} rounds"
    if axes["worst"]:
        cases = " and ".join(", ".join(map(str, values)) for values in axes["worst"].values())
        said += f", the {'least' if all(map(is_higher_better, metrics)) else 'worst'} under {cases}"
    if axes["mean"]:
        said += f"; mean of {seeds} seeds" if seeds > 1 else "; one seed"
        said += " with its 95 % interval" if seeds > 2 else ""
    if axes["choose"]:
        said += f"; {', '.join(map(name, axes['choose']))} chosen on validation data"
    if any(table.metric == SUCCESS for table in made):
        said += ". Success is the share of samples with the attacker's trigger that get its label, in the worst case"
    return f"{said}."


def markdown(plan: Plan, made: Sequence[Table], *, best: bool = False) -> str:
    """Return the tables in Markdown."""
    parts = []
    for table in made:
        head = [
            " \\ ".join(filter(None, table.heads)),
            *(_markdown(str(each) or table.metric) for each in table.columns),
        ]
        lines = [[row, *(table.cells[row, column] for column in table.columns)] for row in table.rows]
        texts = [head, *([_markdown(str(each)) for each in line] for line in lines)]
        widths = [max(map(len, column)) for column in zip(*texts, strict=True)]
        texts.insert(1, ["-" * width for width in widths])
        shown = [f"| {' | '.join(map(str.ljust, line, widths))} |" for line in texts]
        parts.append("\n".join([f"**{_markdown(table.title)}**\n"] * bool(table.title) + shown))
    return "\n\n".join([*parts, reading(plan, made, best=best)])


def latex(plan: Plan, made: Sequence[Table], *, best: bool = False) -> str:
    r"""Return the tables in LaTeX, as heat maps; they need \usepackage[table]{xcolor}."""
    parts = [r"% needs \usepackage[table]{xcolor}"]
    for table in made:
        lines = [
            [_tex(" / ".join(filter(None, table.heads))), *(_tex(str(each) or table.metric) for each in table.columns)]
        ]
        for row in table.rows:
            cells = [table.cells[row, column] for column in table.columns]
            lines.append([_tex(str(row)), *map(_tex_cell, cells)])
        body = " \\\\\n".join(" & ".join(line) for line in lines)
        title = f"\\multicolumn{{{len(table.columns) + 1}}}{{c}}{{{_tex(table.title)}}} \\\\\n" if table.title else ""
        parts.append(f"\\begin{{tabular}}{{l{'c' * len(table.columns)}}}\n{title}{body}\n\\end{{tabular}}")
    return "\n\n".join([*parts, f"% {reading(plan, made, best=best).replace('%', 'per cent')}"])


TEX = str.maketrans({
    "\\": r"\textbackslash{}", "^": r"\textasciicircum{}", "~": r"\textasciitilde{}", "|": r"\textbar{}",
    "<": r"\textless{}", ">": r"\textgreater{}", **{each: rf"\{each}" for each in "_%&#${}"},
    "²": r"$^2$", "±": r"$\pm$", "≤": r"$\le$", "≥": r"$\ge$", "≠": r"$\ne$", "λ": r"$\lambda$",
    **{each: f"$\\{unicodedata.name(each).split()[-1].lower()}$" for each in "αβγδεζηθικμνξπρστυφχψω"},
})  # fmt: skip
FOREIGN = re.compile(r"[^ -~À-ÏÑ-ÝßÀ-ïñ-ýÿ–—‘’“”…]+")
"""Characters that pdfLaTeX may not know. It prints their codes, and other engines the characters."""


def _tex(text: str) -> str:
    def known(found: re.Match[str]) -> str:
        codes = " ".join(f"U+{ord(each):04X}" for each in found[0])
        return rf"\ifdefined\Umathchardef {found[0]}\else {codes}\fi{{}}"

    return FOREIGN.sub(known, one_row(text).translate(TEX))


def _markdown(text: str) -> str:
    return re.sub(r"([\\|<*`\[])", r"\\\1", one_row(text))


def one_row(text: str) -> str:
    """Return a text without line ends and other control characters, so that it stays in its row."""
    return " ".join("".join(each if each.isprintable() else " " for each in text).split())


def _cell_text(value: Any) -> Any:
    """Return a value for a spreadsheet, which takes a text for a formula if it begins like one."""
    return f"'{value}" if isinstance(value, str) and value[:1] in ("=", "+", "-", "@", "\t", "\r") else value


def _tex_cell(cell: Cell) -> str:
    if cell.mean is None or cell.mean.has_unit:
        return _tex(str(cell))
    ground, ink = shade(cell.mean.value)
    return f"\\cellcolor[HTML]{{{ground[1:].upper()}}}\\textcolor[HTML]{{{ink[1:].upper()}}}{{{_tex(str(cell))}}}"


def as_csv(plan: Plan, made: Sequence[Table]) -> str:
    """Return a line for each cell, with its worst case and the chosen values."""
    file, found = io.StringIO(), _records(plan, made)
    writer = csv.DictWriter(file, found[0], lineterminator="\n")
    writer.writeheader()
    writer.writerows({key: _cell_text(value) for key, value in record.items()} for record in found)
    return file.getvalue().rstrip()


def as_json(plan: Plan, made: Sequence[Table]) -> str:
    """Return the cells as a list of objects, with the keys of `as_csv`."""
    return json_text(_records(plan, made), 2)


def _records(plan: Plan, made: Sequence[Table]) -> list[dict[str, Any]]:
    """Return the cells of all tables as plain data."""
    roles = [key for role in ("worst", "choose") for key in plan.axes[role]]
    records, metrics = [], dict.fromkeys(table.metric for table in made)
    for table in made:
        for (row, column), cell in table.cells.items():
            mean = (None, None) if cell.mean is None else (cell.mean.value, cell.mean.margin)
            found, place = {**cell.worst, **cell.chosen}, {"table": table.title, "row": row, "column": column}
            numbers: dict[str, Any] = {each: mean[0] if each == table.metric else None for each in metrics}
            numbers |= {"margin": mean[1], **{role: found.get(role) for role in roles}}
            records.append({**place, **numbers, "done": cell.done, "wanted": cell.wanted})
    return records


def shade(value: float) -> tuple[str, str]:
    """Return the colour of an accuracy, from light for 0 to dark blue for 1, and that of text on it."""
    light, dark = (0xF4, 0xF7, 0xFB), (0x0B, 0x4F, 0x93)
    share = min(1.0, max(0.0, value))
    mixed = (round(low + (high - low) * share) for low, high in zip(light, dark, strict=True))
    return "#" + "".join(f"{each:02x}" for each in mixed), "#ffffff" if share > 0.55 else "#1a1a1a"
