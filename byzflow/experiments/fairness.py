"""Find the cells of a sweep that train differently, because a default depends on a key that the sweep varies."""

from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any

import torch

from byzflow.common.text.name_lists import join_names
from byzflow.config.config import Config
from byzflow.config.sections import AttackSection
from byzflow.errors import ByzflowError, NotEnoughSenders
from byzflow.experiments.identity import resolve_config
from byzflow.experiments.plan import ATTACK, NO_ATTACK, Plan, PlannedRun
from byzflow.federation.nodes import AttackNode

MAX_VALUES = 4
MAX_CELLS = 3
MEANINGS = {"nodes.honest": "The number of nodes that share the data"}
SIZE_KEYS = ("nodes.count", "nodes.honest")
Point = Mapping[str, Any]


def describe_differences(plan: Plan) -> list[str]:
    """Return a note for each setting that differs between cells, though the file neither varies it nor lets it.

    The file lets a setting differ by naming it in `sweep.follows`. A note on attacks without attackers comes first.
    """
    varied = set()
    for axes in plan.axes.values():
        varied |= {key for key, values in axes.items() if len(values) > 1}
    cases: dict[str, list[tuple[Point, Any]]] = {}
    has_several_cells = not varied.issubset(plan.axes["mean"])
    if has_several_cells:
        cases = _collect_dependent_settings(plan)
    if cases and not varied.isdisjoint(SIZE_KEYS):  # the sizes differ on purpose, so compare cells of one size
        cases["nodes.honest"] = _select_one_size(cases["nodes.honest"])
        varied.discard("nodes.honest")
    notes = [_describe_unused_attacks(plan)]
    for key in cases:
        if key not in varied and key not in plan.follows:
            notes.append(_describe_setting(plan, key, cases[key]))
    return [note for note in notes if note]


def _collect_dependent_settings(plan: Plan) -> dict[str, list[tuple[Point, Any]]]:
    """Return the cases of each key whose default depends on others: (point of a run, the key's value in that run).

    Only the runs of the first seed count.
    """
    first_seeds = {key: values[0] for key, values in plan.axes["mean"].items()}
    cases: dict[str, list[tuple[Point, Any]]] = {}
    for run in plan.runs:
        if any(run.point[key] != value for key, value in first_seeds.items()):
            continue
        for key, value in run.dependent_settings.items():
            cases.setdefault(key, []).append((run.point, value))
    return cases


def _has_several_values(cases: Sequence[tuple[Point, Any]]) -> bool:
    return len({value for _, value in cases}) > 1


def _select_one_size(cases: Sequence[tuple[Point, Any]]) -> list[tuple[Point, Any]]:
    """Return the first group of cases that agree in SIZE_KEYS and still differ in their value; else []."""
    by_size: dict[tuple[Any, ...], list[tuple[Point, Any]]] = {}
    for point, value in cases:
        by_size.setdefault(tuple(map(point.get, SIZE_KEYS)), []).append((point, value))
    for group in by_size.values():
        if _has_several_values(group):
            return group
    return []


def describe_failing_attacks(runs: Sequence[PlannedRun]) -> list[str]:
    """Return a line for each attack that needs more updates than an attacker with `knowledge = "own"` sees."""
    counts: Counter[Any] = Counter()
    for run in runs:
        config = run.config
        if config.nodes.byzantine and config.attack.knowledge == "own" and _needs_several_updates(config):
            counts[config.attack.name] += 1
    cause = 'needs several updates, and attack.knowledge = "own" shows it one: remove the key or the attack'
    lines = []
    for attack, count in counts.items():
        noun = "run" if count == 1 else "runs"
        lines.append(f"{count} {noun} will fail: {attack} {cause}")
    return lines


def _needs_several_updates(config: Config) -> bool:
    """Return whether a trial of the run's attack on a single update raises NotEnoughSenders.

    Some attacks try the aggregator on the updates that they see. The result is False without a star, or if the nodes
    have different attacks.
    """
    if not isinstance(config.attack.name, str):
        return False
    try:
        resolved = resolve_config(config)
        if resolved.star:
            node = AttackNode(config.attack.name)
            node.attack_against(str(resolved.aggregator), "honest_gradient_for_next_batch")
            node.lies([torch.arange(8.0)], 1)
    except ByzflowError as error:  # the others are of attacks that need a model or data
        return isinstance(error, NotEnoughSenders)
    return False


def _describe_unused_attacks(plan: Plan) -> str:
    """Return a note if the report would name attacks that no node makes; else ""."""
    without_attackers = [run for run in plan.runs if not run.config.nodes.byzantine]
    if not any(map(_names_an_attack, without_attackers)):
        return ""
    if len(without_attackers) == len(plan.runs):
        return "Note: no run has an attacker, so the attacks have no effect. Set nodes.byzantine, such as 2."
    if len(plan.axes["each"].get(ATTACK, ())) > 1:
        return f'Note: with nodes.byzantine 0, the attacks have no effect. List "{NO_ATTACK}" in {ATTACK} instead.'
    return ""


def _names_an_attack(run: PlannedRun) -> bool:
    """Return whether the sweep gives a run an attack, or the file changes any default of `[attack]`."""
    return run.point.get(ATTACK, NO_ATTACK) != NO_ATTACK or run.config.attack != AttackSection()


def _advise_on_data(plan: Plan) -> str:
    """Return the changes to the file that give the honest nodes of all cells the same data."""
    steps = []
    if any(run.point.get(ATTACK) == "none" for run in plan.runs):
        steps.append(f'Write "{NO_ATTACK}" instead of "none", whose attackers get data too.')
    if any(run.config.nodes.honest is None for run in plan.runs):
        steps.append("Set nodes.honest instead of nodes.count.")
    if steps:
        return " ".join(steps)
    return 'Attackers that train get data too. To accept that, set follows = ["nodes.honest"] in [sweep].'


def _describe_setting(plan: Plan, key: str, cases: Sequence[tuple[Point, Any]]) -> str:
    """Return the values of a setting with their cells, the rarest first; "" if it has one value."""
    if not _has_several_values(cases):
        return ""
    axes = _choose_named_axes(key, cases)
    cells: dict[Any, dict[str, None]] = {}  # for each value, the names of its cells as an ordered set
    for point, value in cases:
        cell = " with ".join(f"{axis} {point[axis]}" for axis in axes)
        cells.setdefault(value, {})[cell] = None
    *rare, usual = sorted(cells, key=lambda value: len(cells[value]))
    parts = [f"{value} for {join_names(cells[value], MAX_CELLS)}" for value in rare[:MAX_VALUES]]
    rest = "others" if len(rare) > MAX_VALUES else usual
    advice = _advise_on_data(plan) if key == "nodes.honest" else f"Set {key} to make them equal."
    return f"Note: the cells train differently. {MEANINGS.get(key, key)} is {'; '.join(parts)}; else {rest}. {advice}"


def _choose_named_axes(key: str, cases: Sequence[tuple[Point, Any]]) -> list[str]:
    """Return the axes by which a note names the cells: those that change the setting, or else all."""
    all_axes = list(cases[0][0])
    axes = [axis for axis in all_axes if _has_effect(axis, cases)]
    if not axes:
        return all_axes
    if key == "nodes.honest":  # the cases are of one size, which the note must tell
        axes += [axis for axis in SIZE_KEYS if axis in all_axes and axis not in axes]
    return axes


def _has_effect(axis: str, cases: Sequence[tuple[Point, Any]]) -> bool:
    """Return whether two cases that differ in this axis alone have different values."""
    values: dict[tuple[Any, ...], Any] = {}
    for point, value in cases:
        other_axes = tuple(choice for key, choice in point.items() if key != axis)
        if values.setdefault(other_axes, value) != value:
            return True
    return False
