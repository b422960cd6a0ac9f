"""One picture of all aggregators in each column of the summary."""

from collections.abc import Sequence
from pathlib import Path
from statistics import fmean
from textwrap import fill
from typing import TYPE_CHECKING

from byzflow.benchmark.drawn.results import Results, compute_gaps, describe_rule, group_tasks, list_kinds, list_measured
from byzflow.benchmark.drawn.tasks import Task
from byzflow.errors import DataError

if TYPE_CHECKING:
    from matplotlib.axes import Axes

UNPROTECTED_COLOUR, ROBUST_COLOUR = "#e69f00", "#56b4e9"
TITLE_CHARACTERS = 13


def draw_picture(results: Results, tasks: Sequence[Task], file: Path) -> None:
    """Draw the points behind the oracle, with a row of panels for each group. Raises DataError without a task."""
    from matplotlib.figure import Figure

    groups = group_tasks(results, tasks)
    if not groups:
        raise DataError(f"no task has results to draw into {file}: choose more by --tasks")
    measured = [list_measured(results, members) for members in groups.values()]
    heights = [len(rules) for rules in measured]
    kinds = list_kinds([task for members in groups.values() for task in members])
    figure = Figure(
        figsize=(5.5 + 1.5 * len(kinds), 1.1 + 0.27 * sum(heights) + 0.3 * len(groups)), layout="constrained"
    )
    panels = figure.subplots(len(groups), len(kinds), sharex="col", sharey="row", squeeze=False, height_ratios=heights)
    for row, (group, members), rules in zip(panels, groups.items(), measured, strict=True):
        for axes, kind in zip(row, kinds, strict=True):
            _draw_panel(axes, [compute_gaps(results, rule, complete, kind) for rule, complete in rules.items()])
        labels = [describe_rule(rule) for rule in rules]
        for place, complete in enumerate(rules.values()):
            if complete != members:
                labels[place] += f" ({len(complete)} of {len(members)} tasks)"
        row[0].set_yticks(range(len(rules)), labels, parse_math=False)
        row[0].set_ylim(len(rules) - 0.5, -0.5)
        row[0].annotate(group, (1, 1), (0, 4), "axes fraction", "offset points", style="italic", ha="right")
    for axes, kind in zip(panels[0], kinds, strict=True):
        axes.set_title(fill(kind.capitalize(), TITLE_CHARACTERS), weight="bold", pad=20)
        left, right = axes.get_xlim()
        axes.set_xlim(left, right + 0.28 * (right - left))  # room for the numbers
    figure.supxlabel("Points behind the oracle (lower is better). Bars and numbers: mean. Dots: tasks.", size="medium")
    figure.savefig(file, dpi=90)
    if file.suffix.lower() == ".png":  # a palette saves over half of the bytes
        from PIL import Image  # matplotlib needs it too

        Image.open(file).convert("RGB").quantize().save(file)


def _draw_panel(axes: Axes, gaps_by_rule: Sequence[Sequence[float]]) -> None:
    for place, gaps in enumerate(gaps_by_rule):
        if not gaps:
            continue
        axes.barh(place, fmean(gaps), 0.75, color=ROBUST_COLOUR if place else UNPROTECTED_COLOUR)
        axes.plot(gaps, [place] * len(gaps), ".", color="black", alpha=0.45, markersize=4)
        axes.text(0.98, place, f"{fmean(gaps):z.1f}", transform=axes.get_yaxis_transform(), ha="right", va="center")
    axes.axvline(0, color="black", linewidth=0.6)
    axes.spines[:].set_color("#bbbbbb")
    axes.tick_params(axis="y", length=0)
    axes.grid(axis="x", alpha=0.2)
