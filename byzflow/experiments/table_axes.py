"""The keys of a sweep as the rows, columns and titles of its tables."""

from collections.abc import Mapping, Sequence
from itertools import product
from typing import Any

from byzflow.errors import SpecError, suggest_names
from byzflow.experiments.plan import Plan
from byzflow.pages.tables import Point, shorten_key


def choose_table_axes(axes: Mapping[str, Any], rows: str, columns: str) -> tuple[str, str]:
    """Return the keys of the rows and of the columns; "" if the sweep has too few keys."""
    for key in rows, columns:
        if key and key not in axes:
            raise SpecError(f"{key} is not in [sweep.each]; {suggest_names(key, axes)}")
    if not rows:
        rows = next((key for key in axes if key != columns), "")
    if not columns:
        columns = next((key for key in axes if key != rows), "")
    return rows, columns


def get_head(plan: Plan, key: str) -> str:
    return plan.names.get(key) or shorten_key(key)


def get_axis_values(plan: Plan, key: str) -> Sequence[Any]:
    """Return the values of a key of [sweep.each]. Without a key, a table has one row or column."""
    return plan.axes["each"].get(key, ("",))


def name_axis_values(plan: Plan, key: str) -> tuple[Any, ...]:
    return tuple(plan.get_name(key, value) for value in get_axis_values(plan, key))


def name_values(plan: Plan, values: Mapping[str, Any]) -> list[str]:
    """Return the values of some keys for a title. A number gets the name of its key."""
    names = []
    for key, value in values.items():
        name = plan.get_name(key, value)
        if isinstance(name, str):
            names.append(name)
        else:
            names.append(f"{get_head(plan, key)} {name}")
    return names


def name_repeats(plan: Plan) -> dict[Point, str]:
    """Return the name of each point of [sweep.mean], such as "seed 3"."""
    axes = plan.axes["mean"]
    names = {}
    for point in product(*axes.values()):
        names[point] = ", ".join(f"{shorten_key(key)} {value}" for key, value in zip(axes, point, strict=True))
    return names
