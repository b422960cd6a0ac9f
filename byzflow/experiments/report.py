"""The tables of a sweep, in Markdown, LaTeX and CSV."""

from __future__ import annotations

import csv
import io
import re
import unicodedata
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import product
from math import sqrt
from pathlib import Path
from statistics import fmean, stdev
from typing import Any

from byzflow.errors import SpecError, did_you_mean
from byzflow.experiments.plan import Plan
from byzflow.experiments.store import Result
from byzflow.json_text import json_text

METRIC, SUCCESS = "accuracy", "attack_success"
T = (4.303, 3.182, 2.776, 2.571, 2.447, 2.365, 2.306, 2.262)
"""Student's t for 95 % with 2 to 9 degrees of freedom."""
Point = tuple[Any, ...]
"""A value of each of some axes."""


@dataclass(frozen=True)
class Mean:
    """The mean over seeds and half of its 95 % interval, which needs three of them."""

    value: float
    margin: float | None

    @classmethod
    def of(cls, values: Sequence[float]) -> Mean:
        """Return it for these values."""
        free = len(values) - 1
        if free < 2:
            return cls(fmean(values), None)
        t = T[free - 2] if free < 10 else 1.96 + 2.37 / free + 2.8 / free**2
        return cls(fmean(values), t * stdev(values) / sqrt(len(values)))

    def __str__(self) -> str:
        value = f"{self.value:.2f}" if abs(self.value) < 1000 else f"{self.value:.3g}"
        return value if self.margin is None else f"{value} ± {self.margin:.2f}"


@dataclass(frozen=True)
class Cell:
    """One setting: its accuracy in the worst case, with the values chosen on validation data."""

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
    plan: Plan, results: Mapping[str, Result], rows: str = "", columns: str = "", *, best: bool = False
) -> list[Table]:
    """Return the tables of a sweep. The first key of [sweep.each] makes the rows and the second the columns.

    The numbers are those of the last round, or with `best` of the best one. Tables without a finished run are omitted,
    unless no table has one. If the attackers have an aim, such as a backdoor, tables of their success follow.

    Raises SpecError for a key that is not in [sweep.each].
    """
    each = plan.axes["each"]
    for key in filter(None, (rows, columns)):
        if key not in each:
            raise SpecError(f"{key} is not in [sweep.each]; {did_you_mean(key, each)}")
    rows = rows or next((key for key in each if key != columns), "")
    columns = columns or next((key for key in each if key != rows), "")
    others = [key for key in each if key not in (rows, columns)]
    down, across = each.get(rows, ("",)), each.get(columns, ("",))
    aimed = any(kind == SUCCESS for result in results.values() for _, kind, _ in result.metrics)
    made: dict[str, list[Table]] = {METRIC: [], **({SUCCESS: []} if aimed else {})}
    for metric, found in ((metric, _cells(plan, results, best, metric)) for metric in made):
        for rest in product(*(each[key] for key in others)):
            fixed = dict(zip(others, rest, strict=True))
            cells = {
                (row, column): found.get(
                    tuple((fixed | {rows: row, columns: column})[key] for key in each), Cell(None, {}, {}, 0, 0, {})
                )
                for row in down
                for column in across
            }
            named = [value if isinstance(value, str) else f"{name(key)} {value}" for key, value in fixed.items()]
            title = ", ".join([*named, *["success of the attack"] * (metric == SUCCESS)])
            made[metric].append(Table(title, down, across, (name(rows), name(columns)), cells, metric))
    done = {
        metric: [each for each in made[metric] if any(cell.done for cell in each.cells.values())] for metric in made
    }
    return [*(done[METRIC] or made[METRIC]), *done.get(SUCCESS, ())]


def _cells(plan: Plan, results: Mapping[str, Result], best: bool, metric: str) -> dict[Point, Cell]:
    """The cell of each point of [sweep.each]. Runs whose attack has no aim have no place among those of SUCCESS."""
    axes = plan.axes
    runs: dict[Point, dict[tuple[Point, Point], list[Mapping[str, Mapping[int, float]]]]] = {}
    wanted: dict[Point, int] = {}
    for run in plan.runs:
        each, choose, worst = (tuple(run.point[key] for key in axes[role]) for role in ("each", "choose", "worst"))
        wanted[each] = wanted.get(each, 0) + 1
        series: dict[str, dict[int, float]] = {}
        result = run.found_in(results)
        for round, kind, value in result.metrics if result is not None and not result.error else ():
            series.setdefault(kind, {})[round] = value
        if series and metric not in series:
            wanted[each] -= 1
            continue
        done = runs.setdefault(each, {}).setdefault((choose, worst), [])
        if run.config.federation.rounds in series.get(METRIC, {}):
            done.append(series)
    return {each: _cell(plan, runs.get(each, {}), count, best, metric) for each, count in wanted.items()}


def _cell(plan: Plan, cases: Mapping[tuple[Point, Point], list[Any]], wanted: int, best_round: bool, told: str) -> Cell:
    done = sum(map(len, cases.values()))
    if not cases or not all(cases.values()):
        return Cell(None, {}, {}, done, wanted, {})

    def means(metric: str, case: tuple[Point, Point]) -> dict[int, float]:
        runs = [series[metric] for series in cases[case]]
        return {round: fmean(values[round] for values in runs) for round in sorted(runs[0])}

    def shown(values: Mapping[int, float]) -> int:
        return max(values, key=lambda round: values[round]) if best_round else max(values)

    def reached(metric: str, case: tuple[Point, Point]) -> float:
        values = means(metric, case)
        return values[shown(values)]

    choices = dict.fromkeys(choose for choose, _ in cases)
    metric = METRIC if len(choices) == 1 else "validation"
    best = max(choices, key=lambda choose: min(reached(metric, case) for case in cases if case[0] == choose))
    sign = -1 if told == SUCCESS else 1  # the worst case is the largest success
    case = min((case for case in cases if case[0] == best), key=lambda case: sign * reached(told, case))
    curves = [series[told] for series in cases[case]]
    curve = {round: Mean.of([values[round] for values in curves]) for round in sorted(curves[0])}
    worst, chosen = (
        dict(zip(plan.axes["worst"], case[1], strict=True)),
        dict(zip(plan.axes["choose"], best, strict=True)),
    )
    return Cell(curve[shown(means(METRIC, case))], worst, chosen, done, wanted, curve)


def name(key: str) -> str:
    """Return a key in a word: without its table, or the table of a `name`."""
    table, _, word = key.rpartition(".")
    return table if word == "name" else word


def reading(plan: Plan, made: Sequence[Table], *, best: bool = False) -> str:
    """Return the meaning of the numbers in these tables, in words. `best` is as in `tables`."""
    axes = plan.axes
    seeds = len(next(iter(axes["mean"].values()), ("",)))
    rounds = plan.runs[0].config.federation.rounds
    said = f"Best test accuracy in {rounds} rounds" if best else f"Test accuracy after round {rounds}"
    if axes["worst"]:
        cases = " and ".join(", ".join(map(str, values)) for values in axes["worst"].values())
        said += f", the least under {cases}"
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
            *(_markdown(str(each)) or table.metric for each in table.columns),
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
    "±": r"$\pm$", "≤": r"$\le$", "≥": r"$\ge$", "≠": r"$\ne$", "λ": r"$\lambda$",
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
    if cell.mean is None:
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
    records, metrics = [], dict.fromkeys([METRIC, *(table.metric for table in made)])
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
