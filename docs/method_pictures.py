"""The two diagrams of method.md."""

from pathlib import Path
from typing import Any

from matplotlib.figure import Figure

GREY, BLUE, GREEN, ORANGE = "#eeeeee", "#d6e9f6", "#d3f0e6", "#fbe1cf"
Point = tuple[float, float]


def draw_diagram(file: Path, size: Point, boxes: list[Any], arrows: list[Any], notes: list[Any]) -> None:
    """Draw boxes (place, text, colour), arrows (from box, to box, style) and notes (place, text), in inches."""
    figure = Figure(figsize=size)
    axes = figure.add_axes((0, 0, 1, 1), xlim=(0, size[0]), ylim=(0, size[1]))
    axes.axis("off")
    patches = []
    for place, text, colour in boxes:
        frame = {"boxstyle": "round,pad=0.6", "facecolor": colour, "edgecolor": "#666666"}
        patches.append(axes.text(*place, text, ha="center", va="center", bbox=frame).get_bbox_patch())
    for start, end, style in arrows:
        shape = {"arrowstyle": style, "patchA": patches[start], "patchB": patches[end], "color": "#222222"}
        axes.annotate("", boxes[end][0], boxes[start][0], arrowprops=shape)
    for place, text in notes:
        axes.text(*place, text, ha="center", va="center", size=9)
    figure.savefig(file, dpi=150, metadata={"Software": None})


def write_steps(folder: Path, file: Path) -> None:
    boxes = [
        ((0.55, 0.6), "updates", GREEN),
        ((1.85, 0.6), "1. clip\neach array", GREY),
        ((3.35, 0.6), "2. compare\ndirections", GREY),
        ((3.35, 2.1), "3. measure\neffects on the loss", BLUE),
        ((5.0, 2.1), "4. exclude\nclients", BLUE),
        ((6.4, 2.1), "5. leave out\na group", BLUE),
        ((7.75, 2.1), "6. damp\nthe drift", BLUE),
        ((9.2, 2.1), "7. choose one\nof two means", BLUE),
        ((10.75, 2.1), "8. stretch,\nwithout f", BLUE),
        ((10.75, 0.6), "weighted\nmean", GREEN),
        ((7.0, 0.6), "drop flagged clients,\ndamp outliers and the drift", GREY),
    ]
    arrows = [(start, end, "-|>") for start, end in [*((k, k + 1) for k in range(9)), (2, 10), (10, 9)]]
    draw_diagram(file, (11.4, 2.6), boxes, arrows, [((2.65, 1.35), "with validation data"), ((4.5, 0.75), "without")])


def write_states(folder: Path, file: Path) -> None:
    boxes = [
        ((4.3, 2.2), "included", GREEN),
        ((0.7, 2.2), "opposed", BLUE),
        ((7.9, 2.2), "harmful", BLUE),
        ((4.3, 3.6), "in a group", GREY),
        ((4.3, 0.4), "suspect in the verdict", ORANGE),
    ]
    arrows = [(0, 1, "<|-|>"), (0, 2, "<|-|>"), (0, 3, "<|-|>"), (1, 4, "-|>"), (2, 4, "-|>")]
    notes = [
        ((2.5, 2.37), "← direction score above 0.11"),
        ((2.7, 2.03), "below 0.05, or cleared →"),
        ((6.1, 2.37), "harm score above 0.3 →"),
        ((6.0, 2.03), "← 0 or less"),
        ((3.3, 2.95), "its group does not help ↑"),
        ((5.4, 2.95), "↓ it helps, or has dissolved"),
        ((1.7, 1.1), "three rounds of\nstrong evidence"),
        ((6.9, 1.1), "three rounds of\nstrong evidence"),
    ]
    draw_diagram(file, (8.6, 4.0), boxes, arrows, notes)
