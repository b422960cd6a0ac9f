"""The figures of runs, and the files that hold them."""

from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

Runs = dict[str, list[Any]]
"""The `Figures` of a task, as a list of one, by case."""
Results = dict[str, dict[str, Runs]]
"""By rule, and then by task. A task with too few clients for the rule is missing."""


def read_results(file: Path, figures: Callable[..., Any]) -> Results:
    results: Results = {}
    for rule, name, runs in map(json.loads, file.read_text(encoding="utf-8").splitlines() if file.exists() else []):
        results.setdefault(rule, {})[name] = {attack: [figures(*run) for run in runs[attack]] for attack in runs}
    return results


def write_results(file: Path, results: Results) -> None:
    lines = [[rule, name, runs] for rule, by_name in results.items() for name, runs in by_name.items()]
    file.write_text("".join(json.dumps(line, separators=(",", ":")) + "\n" for line in lines), encoding="utf-8")
