"""The verdict's evidence in a `state_dict`, so that a resumed training has the verdict of all its steps."""

from collections import Counter
from collections.abc import Collection, Mapping
from copy import deepcopy
from dataclasses import asdict
from typing import Any

import msgspec

from byzflow.common.files.fault_file import EXCLUDED, RETURNED, Fault
from byzflow.verdicts.ranks import ReplayCoverage
from byzflow_lightning.reducer.faults.fault_log import FaultLog, Training, count_training, identify_devices
from byzflow_lightning.reducer.step_audit import Record, clear_ranks, pack_record, unpack_record


def save_evidence(fault_log: FaultLog, record: Record) -> dict[str, Any]:
    """Return what the verdict has of this training, in built-in types. Only the rank that writes knows the faults."""
    training = fault_log.training
    coverage = training.replay_coverage
    return {
        "devices": dict(training.loaded_devices or identify_devices(fault_log)),
        "step": fault_log.step,
        "first_step": training.resumed_step,
        "record": pack_record(count_training(fault_log, record)),
        "faults": msgspec.to_builtins(list(training.faults)),
        "counts": list(fault_log._counts.items()),
        "episodes": list(training.episodes.items()),
        "suspects": dict(training.suspects),
        "clipped_steps": dict(training.clipped_steps),
        "skip_reasons": sorted(training.skip_reasons),
        "common_failure": training.common_failure,
        "common_rejections": dict(training.common_rejections),
        "metric_gaps": training.metric_gaps,
        "replays": coverage and asdict(coverage) | {"seeded_dtypes": sorted(coverage.seeded_dtypes)},
    }


def load_evidence(fault_log: FaultLog, evidence: Mapping[str, Any] | None, record: Record) -> None:
    """Continue the verdict of `save_evidence`. `record` has the steps of other trainings."""
    if evidence is None:
        return
    fault_log.step = evidence["step"]
    fault_log._counts = Counter(dict(evidence["counts"]))
    fault_log.training = Training(
        earlier_record=deepcopy(record),
        resumed_step=evidence["first_step"],
        faults=msgspec.convert(evidence["faults"], tuple[Fault, ...]),
        episodes=dict(evidence["episodes"]),
        suspects=dict(evidence["suspects"]),
        clipped_steps=Counter(evidence["clipped_steps"]),
        skip_reasons=set(evidence["skip_reasons"]),
        common_failure=evidence["common_failure"],
        common_rejections=Counter(evidence["common_rejections"]),
        metric_gaps=evidence["metric_gaps"],
        loaded_record=unpack_record(evidence["record"]),
        loaded_devices=evidence["devices"],
    )
    if replays := evidence["replays"]:
        dtypes = set(replays["seeded_dtypes"])
        fault_log.training.replay_coverage = ReplayCoverage(**replays | {"seeded_dtypes": dtypes})


def fit_loaded_evidence(fault_log: FaultLog, excluded: Collection[int] = ()) -> None:
    """Forget the loaded evidence on ranks that have another device, or that the user excludes. Call it in each step.

    With another number of ranks, all of it is forgotten.
    """
    training = fault_log.training
    saved = training.loaded_devices
    if saved is None:
        return
    training.loaded_devices = None
    devices = identify_devices(fault_log)
    if saved.keys() != devices.keys():
        fault_log.training = Training(training.earlier_record)
        return
    cleared = {rank for rank in devices if devices[rank] != saved[rank] or rank in excluded}
    training.faults = tuple(fault for fault in training.faults if fault.rank not in cleared)
    training.episodes = {key: value for key, value in training.episodes.items() if key[0] not in cleared}
    for rank in cleared:
        training.suspects.pop(rank, 0)
        training.clipped_steps.pop(rank, 0)
    assert training.loaded_record is not None
    clear_ranks(training.loaded_record, cleared)
    changes = {fault.rank: fault for fault in training.faults if fault.kind in (EXCLUDED, RETURNED)}
    training.loaded_exclusions = {rank: fault for rank, fault in changes.items() if fault.kind == EXCLUDED}
