"""Stored runs whose figures a later version corrected, although the runs kept their ids.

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
        for name in _find_changed_files([run for run, _ in old], "0.1")
    ]
    lines += [
        f"byzflow 0.2 used ids, free text or rare values of {name}, which later runs leave out: {step}"
        for name in _find_changed_files([run for run, result in stored if result.version.startswith("0.2.")], "0.2")
    ]
    # SQLite stores NaN as NULL.
    if count := sum(any(value is None or math.isnan(value) for *_, value in result.metrics) for _, result in old):
        lines.append(f"byzflow 0.1 could count an output of NaN as right, and {count} of its runs have NaN: {step}")
    return lines


def _find_changed_files(runs: Sequence[PlannedRun], version: str) -> list[str]:
    """Return the files from which version 0.1 or 0.2 took other data. Only runs on files need torch."""
    configs = {}
    for run in runs:
        data = run.config.data
        if is_data_path(data.name) and data.reader is None and data.description is None:
            key = data.name, data.label, data.partition, data.test_share, data.exclude, data.missing, data.task
            configs[key, run.config.federation.seed] = run.config
    if not configs:
        return []
    from byzflow.config.data import do_readers_agree, withholds_cells

    names: list[str] = []
    for config in configs.values():
        if config.data.name not in names and (
            withholds_cells(config) if version == "0.2" else not do_readers_agree(config)
        ):
            names.append(config.data.name)
    return names
