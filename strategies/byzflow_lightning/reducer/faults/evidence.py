"""The verdict's evidence in a `state_dict`, so that a resumed training has the verdict of all its steps."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping
from dataclasses import asdict
from typing import Any

import msgspec

from byzflow.common.files.fault_file import EXCLUDED, RETURNED, Fault
from byzflow.verdicts.ranks import ReplayCoverage
from byzflow_lightning.reducer.faults.fault_log import FaultLog, begin_training, count_training, identify_devices
from byzflow_lightning.reducer.step_audit import Record, clear_ranks, pack_record, unpack_record


def save_evidence(fault_log: FaultLog, record: Record) -> dict[str, Any]:
    """Return what the verdict has of this training, in built-in types. Only the rank that writes knows the faults."""
    coverage = fault_log._replay_coverage
    return {
        "devices": dict(fault_log._loaded_devices or _identify_all_devices(fault_log)),
        "step": fault_log.step,
        "first_step": fault_log._resumed_step,
        "record": pack_record(count_training(fault_log, record)),
        "faults": msgspec.to_builtins(list(fault_log._faults)),
        "counts": list(fault_log._counts.items()),
        "episodes": list(fault_log._episodes.items()),
        "suspects": dict(fault_log._suspects),
        "clipped_steps": dict(fault_log._clipped_steps),
        "skip_reasons": sorted(fault_log._skip_reasons),
        "common_failure": fault_log._common_failure,
        "common_rejections": dict(fault_log._common_rejections),
        "metric_gaps": fault_log._metric_gaps,
        "replays": coverage and asdict(coverage) | {"seeded_dtypes": sorted(coverage.seeded_dtypes)},
    }


def load_evidence(fault_log: FaultLog, evidence: Mapping[str, Any] | None, record: Record) -> None:
    """Continue the verdict of `save_evidence`. `record` has the steps of other trainings."""
    if evidence is None:
        return
    fault_log._loaded_devices = None
    begin_training(fault_log, record)
    fault_log._loaded_devices = evidence["devices"]
    fault_log.step = evidence["step"]
    fault_log._resumed_step = evidence["first_step"]
    fault_log._loaded_record = unpack_record(evidence["record"])
    fault_log._faults = msgspec.convert(evidence["faults"], tuple[Fault, ...])
    fault_log._counts = Counter(dict(evidence["counts"]))
    fault_log._episodes = dict(evidence["episodes"])
    fault_log._suspects = dict(evidence["suspects"])
    fault_log._clipped_steps = dict(evidence["clipped_steps"])
    fault_log._skip_reasons = frozenset(evidence["skip_reasons"])
    fault_log._common_failure = evidence["common_failure"]
    fault_log._common_rejections = dict(evidence["common_rejections"])
    fault_log._metric_gaps = evidence["metric_gaps"]
    if replays := evidence["replays"]:
        fault_log._replay_coverage = ReplayCoverage(**replays | {"seeded_dtypes": set(replays["seeded_dtypes"])})


def fit_loaded_evidence(fault_log: FaultLog, excluded: Collection[int] = ()) -> None:
    """Forget the loaded evidence on ranks that have another device, or that the user excludes. Call it in each step.

    With another number of ranks, all of it is forgotten.
    """
    saved = fault_log._loaded_devices
    if saved is None:
        return
    fault_log._loaded_devices = None
    devices = _identify_all_devices(fault_log)
    if saved.keys() != devices.keys():
        begin_training(fault_log, fault_log._earlier_record)
        return
    cleared = {rank for rank in devices if devices[rank] != saved[rank] or rank in excluded}
    fault_log._faults = tuple(fault for fault in fault_log._faults if fault.rank not in cleared)
    fault_log._episodes = {key: value for key, value in fault_log._episodes.items() if key[0] not in cleared}
    fault_log._suspects = _omit_ranks(fault_log._suspects, cleared)
    fault_log._clipped_steps = _omit_ranks(fault_log._clipped_steps, cleared)
    assert fault_log._loaded_record is not None
    clear_ranks(fault_log._loaded_record, cleared)
    changes = {fault.rank: fault for fault in fault_log._faults if fault.kind in (EXCLUDED, RETURNED)}
    fault_log._loaded_exclusions = {rank: fault for rank, fault in changes.items() if fault.kind == EXCLUDED}


def _identify_all_devices(fault_log: FaultLog) -> dict[int, str]:
    ranks = list(fault_log._places)
    return dict(zip(ranks, identify_devices(fault_log, ranks), strict=True))


def _omit_ranks(by_rank: Mapping[int, Any], ranks: Collection[int]) -> dict[int, Any]:
    return {rank: value for rank, value in by_rank.items() if rank not in ranks}
