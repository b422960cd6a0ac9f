"""Figures that differ from their record on purpose. `changed_figures.json` has today's values, by their reason.

A new entry needs a gain for users, and its step in the changelog. Any other difference is a break, and must be fixed.
"""

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

Compare = Callable[[Any, Any, str], list[str]]
BY_REASON = json.loads(Path(__file__).with_name("changed_figures.json").read_text(encoding="utf-8"))
CHANGES = {program: figures for programs in BY_REASON.values() for program, figures in programs.items()}
""""release group program" -> those of its figures that have changed."""


def check_figures(program: str, recorded: Any, actual: Any, compare: Compare) -> None:
    """Assert that a program gives its recorded figures, or the changed ones. A failure shows the entry for today's."""
    expected = _merge(recorded, CHANGES[program]) if program in CHANGES else recorded
    if differences := compare(expected, actual, program):
        entry = json.dumps({program: _select_changed(recorded, actual, program, compare)})
        raise AssertionError("\n".join([*differences, f"If that is intended: {entry}"]))
    if program in CHANGES:
        assert compare(recorded, actual, program), f"{program} gives its recorded figures again: remove its entry"


def _merge(recorded: Any, changed: Any) -> Any:
    if isinstance(recorded, dict) and isinstance(changed, dict):
        return {key: _merge(value, changed[key]) if key in changed else value for key, value in recorded.items()}
    return changed


def _select_changed(recorded: Any, actual: Any, place: str, compare: Compare) -> Any:
    if not (isinstance(recorded, dict) and isinstance(actual, dict)):
        return actual
    pairs = {key: (value, actual.get(key), f"{place}: {key}") for key, value in recorded.items()}
    return {key: _select_changed(*pair, compare) for key, pair in pairs.items() if compare(*pair)}
