"""Stored runs whose figures a later version corrected, although the runs kept their ids.

The settings cannot show these runs, so `identity.CORRECTIONS` cannot give them other ids. Their data and figures can.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Hashable, Iterable, Mapping, Sequence

from byzflow import __version__
from byzflow.config.config import is_data_path
from byzflow.experiments.data_digests import DataDigests, get_data_key
from byzflow.experiments.plan import PlannedRun
from byzflow.experiments.store import Result

RELEASES_WITHOUT_DIGEST = {"0.2", "0.3"}  # the readers of 0.1 are still there, and give its data again
Stored = Sequence[tuple[PlannedRun, Result]]


def describe_corrected_runs(runs: Iterable[PlannedRun], results: Mapping[str, Result]) -> list[str]:
    """Return a line for each reason why stored figures of these runs cannot be compared with new ones."""
    runs = list(runs)
    stored = [(run, result) for run in runs if (result := run.find_entry(results)) is not None and not result.error]
    old = [(run, result) for run, result in stored if result.version.startswith("0.1.")]
    step = "`byzflow sweep --again` replaces their figures"
    lines = [
        f"byzflow 0.1 read {name} differently, so its stored runs cannot be compared with later ones: {step}, "
        'and data.reader = "legacy" trains all runs with the old reading'
        for name in _find_changed_files([run for run, _ in old], "0.1")
    ]
    withheld = _find_changed_files([run for run, result in stored if result.version.startswith("0.2.")], "0.2")
    lines += [
        f"byzflow 0.2 used ids, free text or rare values of {name}, which later runs ignore: {step}"
        for name in withheld
    ]
    for name, count in Counter(run.config.data.name for run in _find_other_encodings(stored)).items():
        lines.append(f"{count} stored runs got other data from {name} than runs get now: {step}")
    for name, versions in _find_unknown_encodings(runs, stored).items():
        if name not in withheld:
            finding = f"byzflow {versions} may have read {name} differently, and stored no digest of the data"
            lines.append(f"{finding}, so do not compare its runs with later ones: {step}")
    # SQLite stores NaN as NULL.
    if count := sum(any(value is None or math.isnan(value) for *_, value in result.metrics) for _, result in old):
        lines.append(f"byzflow 0.1 could count an output of NaN as right, and {count} of its runs have NaN: {step}")
    return lines


def _find_other_encodings(stored: Stored) -> list[PlannedRun]:
    """Return the runs whose digest is not that of today's data. The files are read only if there is a doubt."""
    by_key: dict[Hashable, list[tuple[PlannedRun, Result]]] = {}
    for run, result in stored:
        if result.data_digest:
            by_key.setdefault(get_data_key(run.config), []).append((run, result))
    digests, changed = DataDigests(), list[PlannedRun]()
    for group in by_key.values():
        is_one_encoding = len({result.data_digest for _, result in group}) == 1
        if is_one_encoding and all(result.version == __version__ for _, result in group):
            continue
        changed += [run for run, result in group if result.data_digest != digests.compute(run.config)]
    return changed


def _find_unknown_encodings(runs: Sequence[PlannedRun], stored: Stored) -> dict[str, str]:
    """Return the versions that stored no digest, for each file that has or will have runs of another version, too."""
    results = {id(run): result for run, result in stored}
    releases: dict[str, set[str]] = {}
    for run in runs:
        data = run.config.data
        if is_data_path(data.name) and data.reader is None:
            version = results[id(run)].version if id(run) in results else __version__
            releases.setdefault(data.name, set()).add(".".join(version.split(".")[:2]))
    unknown = {}
    for name, used in releases.items():
        if len(used) > 1 and used & RELEASES_WITHOUT_DIGEST:
            unknown[name] = " and ".join(sorted(used & RELEASES_WITHOUT_DIGEST))
    return unknown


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
