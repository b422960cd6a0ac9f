"""Stored runs of version 0.1 whose figures version 0.2 corrected, although the runs kept their ids.

The settings cannot show these runs, so `identity.CORRECTIONS` cannot give them other ids. Their data and figures can.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence

from byzflow.config.config import is_data_path
from byzflow.experiments.plan import PlannedRun
from byzflow.experiments.store import Result


def describe_corrected_runs(runs: Iterable[PlannedRun], results: Mapping[str, Result]) -> list[str]:
    """Return a line for each reason why stored figures of these runs cannot be compared with new ones."""
    stored = [(run, result) for run in runs if (result := run.find_entry(results)) is not None and not result.error]
    old = [(run, result) for run, result in stored if result.version.startswith("0.1.")]
    step = "`byzflow sweep --again` replaces their figures"
    lines = [
        f"byzflow 0.1 read {name} differently, so its stored runs cannot be compared with later ones: {step}, "
        'and data.reader = "legacy" trains all runs with the old reading'
        for name in _find_misread_files([run for run, _ in old])
    ]
    # SQLite stores NaN as NULL.
    if count := sum(any(value is None or math.isnan(value) for *_, value in result.metrics) for _, result in old):
        lines.append(f"byzflow 0.1 could count an output of NaN as right, and {count} of its runs have NaN: {step}")
    return lines


def _find_misread_files(runs: Sequence[PlannedRun]) -> list[str]:
    """Return the files from which the readers of version 0.1 give other data. Only runs on files need torch."""
    configs = {}
    for run in runs:
        data = run.config.data
        if is_data_path(data.name):
            configs[data.name, data.label, data.partition, data.test_share, run.config.federation.seed] = run.config
    if not configs:
        return []
    from byzflow.config.data import do_readers_agree

    names: list[str] = []
    for config in configs.values():
        if config.data.name not in names and not do_readers_agree(config):
            names.append(config.data.name)
    return names
