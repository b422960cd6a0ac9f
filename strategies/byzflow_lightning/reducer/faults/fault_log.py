"""Reports of faulty ranks: one line in the log, and the same in a file for `byzflow audit`."""

import os
import socket
from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence
from copy import deepcopy
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from logging import getLogger
from operator import add, sub
from pathlib import Path
from typing import Any

import msgspec
import torch
import torch.distributed as dist
from torch import nn

from byzflow.common.devices import read_device_uuid
from byzflow.common.files.fault_file import (
    COMMON_FAILURE,
    DIFFERS,
    EXCLUDED,
    LOST,
    RARE_SAMPLE,
    REPLAY_BITS,
    RETURNED,
    Fault,
    append_fault,
)
from byzflow.common.text.name_lists import join_names
from byzflow.errors import ByzflowError, SpecError, format_error, sanitize_line
from byzflow.verdicts.ranks import (
    CHECK_TRAINING,
    HARMLESS_KINDS,
    WITHDRAWN_KINDS,
    ReplayCoverage,
    describe_common_failure,
    judge_faults,
    name_rank,
)
from byzflow.verdicts.rounds import MAX_LOW_SHARE, MAX_NAMES, Round
from byzflow.verdicts.verdict import ADVICE, LOW_SHARE, REJECTED, SUSPECT, Finding, Verdict
from byzflow_lightning.reducer.faults.common_failures import FailureCounts
from byzflow_lightning.reducer.faults.lasting_error import RESTART, is_group_error, is_lasting_error
from byzflow_lightning.reducer.faults.step_counter import StepCounter
from byzflow_lightning.reducer.fsdp import get_compute_device
from byzflow_lightning.reducer.gathers import gather_on_host
from byzflow_lightning.reducer.step_audit import (
    MIN_WEIGHED_STEPS,
    NONFINITE,
    RECORD_COUNTS,
    Record,
    count_excused,
    count_joint_rejections,
)

log = getLogger("byzflow_lightning")
FILE_NAME = "faults.jsonl"
MAX_NAME_BYTES = 64
MAX_TEXT_CHARS = 400
# After so many steps, a fault is reported as a new one.
QUIET_STEPS = 200
# A plugin may exclude and readmit a rank in every other step.
MAX_LOGGED_CHANGES = 8
NO_GRADIENT = "no rank had a usable gradient"
CHECK_DEVICE = "if this repeats, test or replace the device"
CHECK_HOST = "read its stack in stalls.txt, and check its host, its memory and its data source"
CHECK_SPEED = "Next: compare the batch sizes, loaders, hosts and devices. A slow rank is no suspect."
MAX_DELAYS = 2
TWO_RANKS = "Two ranks have no majority, so wrong labels or wrongly scaled inputs can go unnoticed: use three or more."


@dataclass
class Training:
    """What the verdict knows of one training. Only the rank that writes knows the faults."""

    earlier_record: Record | None = None  # of the trainings before this one
    resumed_step: int | None = None  # that of the first backward pass
    faults: tuple[Fault, ...] = ()  # the first and the last report of each rank and kind
    # By rank and kind: the last step, and the steps since a quiet time
    episodes: dict[tuple[int, str], tuple[int, int]] = field(default_factory=dict)
    suspects: dict[int, int] = field(default_factory=dict)  # the step of each recent fault, by rank
    clipped_steps: Counter[int] = field(default_factory=Counter)  # by rank
    skip_reasons: set[str] = field(default_factory=set)
    failures: dict[str, FailureCounts] = field(default_factory=dict)  # the recent ones, by cause
    common_failure: str = ""  # the evidence of the last failure that all ranks had
    common_rejections: Counter[int] = field(default_factory=Counter)  # the steps that such failures explain, by rank
    replica_differences: dict[str, str] = field(default_factory=dict)  # not repaired, by their check's key; or ""
    replay_coverage: ReplayCoverage | None = None
    delays: Sequence[str] = ()  # a sentence for each slow rank
    metric_gaps: str = ""  # a remark on the ranks whose metrics lie far from the others'
    ending: str = ""  # the error that ended this training
    loaded_record: Record | None = None  # of this training's steps before a resume
    loaded_devices: Mapping[int, str] | None = None  # of a loaded state, by rank, until the training goes on
    loaded_exclusions: dict[int, Fault] = field(default_factory=dict)  # by rank, until the aggregator repeats them


class FaultLog:
    """Reports faults with their step, host and device. The first rank of the attached groups writes.

    A lasting fault is reported in its 1st, 2nd, 4th ... step. No file exists before the first fault.

    Attributes
    ----------
    file : where the faults go. Default: `faults.jsonl` in the log folder of `trainer`, and none without a Trainer.
    trainer : the Trainer that runs, if any. It gives the step and the log folder.
    """

    def __init__(self, file: str | os.PathLike[str] | None = None) -> None:
        if file is not None and (not isinstance(file, str | os.PathLike) or not os.fspath(file) or "://" in str(file)):
            raise SpecError(f"audit_file must be the path of a local file, got {file!r}")
        self.file = None if file is None else Path(file).absolute()
        self.trainer: Any = None
        self.training = Training()
        self._counter: StepCounter | None = None  # from `attach` on: a process that spawns the ranks pickles this log
        self._first_step = self._rank = 0
        self._device = torch.device("cpu")
        self._places: dict[int, tuple[str, str]] = {}  # rank -> host and device
        self._counts: Counter[tuple[int, str]] = Counter()
        self._uuids: dict[int, str] = {}  # of the GPUs, by rank: under SLURM, each task calls its own cuda:0
        self._spawned_verdict: Verdict | None = None  # in a process that only spawns the ranks, or in a copy
        self._file_notice = ""

    @property
    def step(self) -> int:
        """Steps of the optimizer so far: `global_step` in a Trainer. A loaded state sets it."""
        if self.trainer is not None:
            return int(self.trainer.global_step)
        return self._first_step + (self._counter.steps if self._counter else 0)

    @step.setter
    def step(self, step: int) -> None:
        self._first_step += step - self.step

    @property
    def is_writer(self) -> bool:
        """Whether this rank writes the reports."""
        return bool(self._places) and self._rank == min(self._places)

    def attach(self, model: nn.Module, group: Any) -> None:
        """Count the steps of a model, and learn the host and device of each rank. Every rank must call this.

        `group` is a process group or a device mesh. Raises SpecError if the first rank cannot write `file`.
        """
        if self.trainer is None:
            self._counter = self._counter or StepCounter()
            self._counter.add_model(model)
        device, ranks = get_compute_device(model), list_global_ranks(group)
        self._rank, self._device = dist.get_rank(), device
        error = _find_write_error(self.file) if self.file is not None and dist.get_rank() == ranks[0] else ""
        texts = [socket.gethostname(), str(device), error, read_device_uuid(device)]
        claims = gather_texts(texts, MAX_NAME_BYTES, group, device)
        self._places |= {rank: (host, name) for rank, (host, name, *_) in zip(ranks, claims, strict=True)}
        self._uuids |= {rank: uuid for rank, (*_, uuid) in zip(ranks, claims, strict=True)}
        if self.file is not None and (error := claims[0][2]):
            raise SpecError(f"audit_file={str(self.file)!r} cannot be written: {error}; name another file")

    def note_backward(self) -> None:
        """Note a backward pass, by which a loop without an optimizer counts its steps."""
        if self._counter is not None:
            self._counter.note_backward()
        training = self.training
        if training.resumed_step is None:
            training.resumed_step = self.step
        for cause in [cause for cause, seen in training.failures.items() if self.step - seen.last_step > QUIET_STEPS]:
            del training.failures[cause]
        for rank in [rank for rank, step in training.suspects.items() if self.step - step > QUIET_STEPS]:
            del training.suspects[rank]
            log.warning("step %d: rank %d is no longer suspect: no fault in %d steps", self.step, rank, QUIET_STEPS)

    def report(self, rank: int, kind: str, evidence: str, advice: str, *, step: int | None = None) -> None:
        """Report the fault of a global rank. All ranks may call this; it does not communicate.

        `kind` is a word or two for the table, such as "replica". `evidence` is the observation, and `advice` the user's
        next step; both without a full stop. `step` is the current one by default.
        """
        if not self.is_writer:
            return
        if kind == EXCLUDED and rank in self.training.loaded_exclusions:  # the new log shows it, but it is no new fault
            fault = self.training.loaded_exclusions.pop(rank)
            keep_suspect(self, rank)
            evidence = sanitize_line(evidence, MAX_TEXT_CHARS)
            self._publish_fault(msgspec.structs.replace(fault, time=_format_now(), step=self.step, evidence=evidence))
        else:
            self._write_fault(rank, kind, evidence, advice, self.step if step is None else step)

    def report_fatal_error(self, error: BaseException) -> None:
        """Report an error of this rank that ends the run. This rank writes, because the others cannot learn of it."""
        text = format_error(error)
        is_fault = isinstance(error, Exception) and not isinstance(error, ByzflowError | StopIteration)
        if not (is_fault and self._places and dist.is_initialized()):
            return
        if is_lasting_error(error, self._device):
            evidence = f"its device has a lasting error, which ends the run: {text}"
            self._write_fault(dist.get_rank(), "error", evidence, RESTART, self.step)
        elif not is_group_error(error):  # else another rank has failed
            advice = (
                "if all ranks have this error, correct the program; else check this rank's batch, memory and device"
            )
            self._write_fault(dist.get_rank(), "error", f"it ends the run with {text}", advice, self.step)

    def _write_fault(
        self, rank: int, kind: str, evidence: str, advice: str, step: int, path: Path | None = None
    ) -> None:
        if kind == NONFINITE and kind in self.training.failures and rank in self.training.failures[kind].alike:
            return
        last_step, repeats = self.training.episodes.get((rank, kind), (-1, 0))
        if step == last_step or step < last_step <= self.step:  # on a GPU, `RankWatch` reports some steps late
            return
        repeats = repeats + 1 if 0 < step - last_step <= QUIET_STEPS else 1
        self.training.episodes[rank, kind] = step, repeats
        self._counts[rank, kind] += 1
        if kind == RETURNED:
            self.training.suspects.pop(rank, None)
        elif kind not in HARMLESS_KINDS:
            self.training.suspects[rank] = step
        is_early_change = kind in (EXCLUDED, RETURNED) and repeats < MAX_LOGGED_CHANGES
        if repeats.bit_count() != 1 and not is_early_change:
            return
        host, device = self._places.get(rank, ("?", "?"))
        evidence = sanitize_line(evidence, MAX_TEXT_CHARS)
        if self._uuids.get(rank):
            evidence += f"; its GPU has the UUID {self._uuids[rank]}"
        fault = Fault(
            time=_format_now(),
            step=step,
            rank=rank,
            host=host,
            device=device,
            kind=kind,
            count=self._counts[rank, kind],
            evidence=evidence,
            advice=sanitize_line(advice, MAX_TEXT_CHARS),
        )
        earlier = [other for other in self.training.faults if (other.rank, other.kind) == (rank, kind)]
        self.training.faults = (*(other for other in self.training.faults if other not in earlier[1:]), fault)
        self._publish_fault(fault, path)

    def _publish_fault(self, fault: Fault, path: Path | None = None) -> None:
        log.warning("%s", fault.line())
        if self.file is None and self.trainer is None:
            return
        path = path or find_fault_file(self)
        try:
            append_fault(path, fault)
            notice = f"see all faults with: byzflow audit {path}"
        except OSError as error:
            notice = f"cannot write faults to {path}: {error.strerror}; the training continues"
        if notice != self._file_notice:
            self._file_notice = notice
            log.warning("%s", notice)


def simulate_ranks(fault_log: FaultLog, n: int, device: torch.device) -> None:
    """Let a log report on n workers in this process, in place of `attach`."""
    fault_log._places = dict.fromkeys(range(n), ("simulated", str(device)))


def find_fault_file(fault_log: FaultLog) -> Path:
    return fault_log.file or _find_log_folder(fault_log.trainer) / FILE_NAME


def list_hosts(fault_log: FaultLog) -> dict[int, str]:
    return {rank: host for rank, (host, _) in fault_log._places.items()}


def describe_rank(fault_log: FaultLog, rank: int) -> str:
    return name_rank(rank, *fault_log._places.get(rank, ("?", "?")))


def report_lost_rank(fault_log: FaultLog, rank: int, evidence: str, path: Path) -> None:
    """Report the rank for which a failed job has waited. Any rank may write this, since rank 0 may be the lost one."""
    fault_log._write_fault(rank, LOST, evidence, CHECK_HOST, fault_log.step, path)


def count_unusual(fault_log: FaultLog) -> int:
    """Return the number of ranks that have recently differed, and are no suspects."""
    recent = [key for key, (step, _) in fault_log.training.episodes.items() if fault_log.step - step <= QUIET_STEPS]
    return len({rank for rank, kind in recent if kind in (DIFFERS, REPLAY_BITS)} - fault_log.training.suspects.keys())


def is_recently_reported(fault_log: FaultLog, rank: int) -> bool:
    """Return whether a rank is suspect, or has recently differed. Only the rank that writes knows that."""
    step, _ = fault_log.training.episodes.get((rank, DIFFERS), (None, 0))
    return rank in fault_log.training.suspects or (step is not None and fault_log.step - step <= QUIET_STEPS)


def identify_devices(fault_log: FaultLog) -> dict[int, str]:
    """Return each rank's GPU by its UUID, which outlasts other names and numbers; else its host and device."""
    return {rank: fault_log._uuids.get(rank) or " ".join(place) for rank, place in fault_log._places.items()}


def get_last_fault(fault_log: FaultLog) -> Fault | None:
    """Return the last report that was written against a rank. Only the rank that writes knows it."""
    harmless = (RARE_SAMPLE, COMMON_FAILURE, RETURNED, REPLAY_BITS)
    return next((fault for fault in reversed(fault_log.training.faults) if fault.kind not in harmless), None)


def keep_suspect(fault_log: FaultLog, rank: int) -> None:
    """Note that a reported fault lasts in this step."""
    if fault_log.is_writer:
        fault_log.training.suspects[rank] = fault_log.step


def keep_unusual(fault_log: FaultLog, rank: int) -> None:
    """Note that a reported difference lasts in this step."""
    if (rank, DIFFERS) in fault_log.training.episodes:
        _, repeats = fault_log.training.episodes[rank, DIFFERS]
        fault_log.training.episodes[rank, DIFFERS] = fault_log.step, repeats


def count_failures(fault_log: FaultLog, causes: Mapping[int, str], ranks: Collection[int]) -> None:
    """Count the NaN and errors of one step, by global rank. Withdraw their reports once all `ranks` fail alike."""
    if not fault_log.is_writer:
        return
    failed_ranks: dict[str, list[int]] = {}
    for rank, cause in causes.items():
        failed_ranks.setdefault(cause.partition(":")[0], []).append(rank)  # an error's text varies with the batch
    for cause, failed in failed_ranks.items():
        counts = fault_log.training.failures.setdefault(cause, FailureCounts(cause, fault_log.step))
        fault_log.training.common_rejections += counts.add_step(fault_log.step, failed, ranks)
        if counts.alike:
            fault_log.training.common_failure = counts.describe()
        for rank in sorted(counts.alike):
            _withdraw_failures(fault_log, rank, counts)


def _withdraw_failures(fault_log: FaultLog, rank: int, counts: FailureCounts) -> None:
    """Withdraw a rank's reports of NaN and errors, if this common failure explains all of them."""
    faults = [fault for fault in fault_log.training.faults if fault.rank == rank]
    failures = [fault for fault in faults if fault.kind in WITHDRAWN_KINDS[COMMON_FAILURE]]
    is_explained = all(fault.kind == counts.kind and fault.step >= counts.first_step for fault in failures)
    if not failures or not is_explained:
        return
    fault_log.training.faults = tuple(fault for fault in fault_log.training.faults if fault not in failures)
    if {fault.kind for fault in faults} <= {counts.kind, *HARMLESS_KINDS}:
        fault_log.training.suspects.pop(rank, None)
    for kind in (counts.kind, COMMON_FAILURE):  # so that the next report of each is written
        fault_log.training.episodes.pop((rank, kind), None)
    fault_log.report(rank, COMMON_FAILURE, counts.describe(), CHECK_TRAINING)


def begin_training(fault_log: FaultLog, record: Record | None = None) -> None:
    """Let the verdict forget earlier trainings, such as other folds. `record` has their steps."""
    if fault_log.training.loaded_devices is None:  # else the training of a loaded state goes on
        fault_log.training = Training(deepcopy(record))


def record_ending(fault_log: FaultLog, error: BaseException | None) -> None:
    """Let the verdict tell the error or the signal that ends the training. None is for a training that goes on."""
    if error is None:
        fault_log.training.ending = ""
    elif is_group_error(error):
        fault_log.training.ending = "Another rank was lost, or has failed. Next: read the logs of the other ranks."
    elif isinstance(error, Exception):
        fault_log.training.ending = f"It ended with {sanitize_line(format_error(error), MAX_TEXT_CHARS)}"
    else:
        fault_log.training.ending = f"It was stopped by {type(error).__name__.removesuffix('Exception')}."


def count_training(fault_log: FaultLog, record: Record) -> Record:
    """Return the counts of this training: without the earlier ones of `record`, and with those before a resume."""
    earlier = fault_log.training.earlier_record
    if earlier is not None and 0 < earlier.steps <= record.steps:
        record = _combine_records(record, earlier, sub)
    if fault_log.training.loaded_record is not None:
        record = _combine_records(record, fault_log.training.loaded_record, add)
    return record


def _combine_records(first: Record, second: Record, combine: Callable[[Any, Any], Any]) -> Record:
    """Return the sum or the difference of two records."""
    record = Record()
    for name in RECORD_COUNTS:
        setattr(record, name, combine(getattr(first, name), getattr(second, name)))
    if record.weighed > 0:
        for rank in first.weights | second.weights:
            totals = [part.weights.get(rank, 0.0) * part.weighed for part in (first, second)]
            record.weights[rank] = combine(*totals) / record.weighed
    return record


def keep_spawned_verdict(fault_log: FaultLog, verdict: Verdict | None) -> None:
    fault_log._spawned_verdict = verdict or fault_log._spawned_verdict  # an evaluation has none


def judge_ranks(
    fault_log: FaultLog,
    record: Record,
    is_compared: bool = True,
    excluded: Collection[int] = (),
    jumps: Mapping[int, str] | None = None,
    min_compared_ranks: int = 3,
) -> Verdict | None:
    """Return the verdict of the faults and of a record; None before a step, and on a rank that does not write.

    `jumps` has the evidence of jumps that are not reported yet, by rank.
    """
    record = count_training(fault_log, record)
    if not (fault_log.is_writer and (record.steps or fault_log.training.faults)):
        return None if fault_log._places else fault_log._spawned_verdict
    excuses = {reason: count_excused(record, reason) for _, reason in record._excuses}
    excused = sum(excuses.values(), fault_log.training.common_rejections)
    joint_rejections = count_joint_rejections(record)
    findings = _find_rejected_ranks(record, excused, joint_rejections, excluded)
    low = _find_low_shares(record, excused, joint_rejections, excluded)
    for finding in findings:
        low.pop(finding.participant, None)
    findings += [Finding(name, LOW_SHARE, f"{share:.0%} of an equal share") for name, share in low.items()]
    advice = ADVICE[LOW_SHARE] if low else ""
    reported = {fault.rank for fault in fault_log.training.faults if fault.kind != REPLAY_BITS}
    for rank, evidence in (jumps or {}).items():
        if rank not in reported:
            findings.insert(0, Finding(describe_rank(fault_log, rank), SUSPECT, evidence))
            advice = f"Next, for rank {rank}: look for a rare sample in its data; {CHECK_DEVICE}."
    remarks = _describe_training(fault_log.training, record, excuses)
    is_compared = is_compared and len(fault_log._places) >= min_compared_ranks
    start, n = fault_log.training.resumed_step or 0, len(fault_log._places.keys() - excluded)
    verdict = Verdict(start + 1, start + record.steps, n, tuple(findings), is_compared, unit="step")
    verdict = replace(verdict, advice=advice, training=remarks)
    if is_compared and len(fault_log._places) == 2:
        verdict = replace(verdict, checks=TWO_RANKS)
    last_steps = {key: step for key, (step, _) in fault_log.training.episodes.items()}
    # An exclusion is reported once, and lasts until the rank returns.
    for rank, step in fault_log.training.suspects.items():
        if last_steps.get((rank, EXCLUDED), -1) > last_steps.get((rank, RETURNED), -1):
            last_steps[rank, EXCLUDED] = step
    return judge_faults(fault_log.training.faults, verdict, last_steps)


def _find_rejected_ranks(
    record: Record, excused: Counter[int], joint_rejections: int, excluded: Collection[int]
) -> list[Finding]:
    return [
        Finding(f"rank {rank}", REJECTED, f"no usable gradient in {count} of {record.steps} steps")
        for rank, count in sorted(record.rejected.items())
        if count > joint_rejections + excused[rank] and rank not in excluded
    ]


def _find_low_shares(
    record: Record, excused: Counter[int], joint_rejections: int, excluded: Collection[int]
) -> dict[str, float]:
    selects = 2 * record.ignored.total() >= record.weighed * len(record.weights)  # as krum: a low share is chance
    weights = record.weights if record.weighed >= MIN_WEIGHED_STEPS and not selects else {}
    presence = {}
    for rank in weights:
        missed_updates = record.rejected[rank] - joint_rejections - record._padded_rejections[rank]
        presence[rank] = 1 - min(excused[rank], missed_updates) / (record.steps - record.skipped)
    weights = {k: weights[k] / share for k, share in presence.items() if share * record.weighed >= MIN_WEIGHED_STEPS}
    named_weights = {f"rank {rank}": weight for rank, weight in weights.items() if rank not in excluded}
    shares = Round(record.steps, weights=named_weights).compute_shares()
    return {name: share for name, share in shares.items() if share < MAX_LOW_SHARE}


def _describe_training(training: Training, record: Record, excuses: Mapping[str, Counter[int]]) -> dict[str, str]:
    remarks = {}
    if training.common_failure:
        remarks["data"] = describe_common_failure(training.common_failure)
    if record.skipped:
        reasons = ", or ".join(sorted(training.skip_reasons)) or NO_GRADIENT
        noun = "step" if record.skipped == 1 else "steps"
        remarks["idle"] = f"The model did not change in {record.skipped} {noun}: {reasons}."
    if excuses:
        parts = [f"because {reason}: {_format_counts(counts)}" for reason, counts in excuses.items()]
        remarks["no gradient"] = f"Steps without a gradient, {'; '.join(parts)}."
    if training.clipped_steps:
        counts = _format_counts(training.clipped_steps)
        remarks["clipped"] = f"Gradients that were clipped to less than half: {counts}."
    if notice := next(filter(None, training.replica_differences.values()), ""):
        remarks["replicas"] = f"The replicas still differ. The log reported in {notice}."
    if delays := training.delays:
        rest = [f"{len(delays) - MAX_DELAYS} more ranks were slow."] if len(delays) > MAX_DELAYS else []
        remarks["delays"] = " ".join([*delays[:MAX_DELAYS], *rest, CHECK_SPEED])
    if training.metric_gaps:
        remarks["metric gaps"] = training.metric_gaps
    if training.ending:
        remarks["ended early"] = training.ending
    if training.replay_coverage is not None:
        remarks["replays"] = training.replay_coverage.describe()
    return remarks


def _format_now() -> str:
    return datetime.now(UTC).isoformat(timespec="seconds")


def _format_counts(counts: Counter[int]) -> str:
    return join_names([f"{count} on rank {rank}" for rank, count in counts.most_common()], MAX_NAMES)


def log_verdict(verdict: Verdict | None) -> None:
    for line in () if verdict is None else verdict.lines():
        log.getChild("verdict").warning("%s", line)


def list_global_ranks(group: Any) -> list[int]:
    """Return the ranks of a process group in its order, or those of a device mesh in ascending order."""
    return sorted(group.mesh.flatten().tolist()) if hasattr(group, "mesh") else dist.get_process_group_ranks(group)


def gather_texts(texts: list[str], max_bytes: int, group: Any, device: torch.device) -> list[list[str]]:
    """Return the texts of each rank, in the order of `list_global_ranks`, cut and safe to print."""
    data = b"".join(text.encode(errors="replace")[:max_bytes].ljust(max_bytes) for text in texts)
    rows = torch.frombuffer(bytearray(data), dtype=torch.uint8)
    if hasattr(group, "mesh"):
        for dim in reversed(range(group.ndim)):
            rows = gather_on_host(rows.flatten(), group.get_group(dim), device)
        rows = rows.view(-1, len(data))[group.mesh.cpu().flatten().argsort()]
    else:
        rows = gather_on_host(rows, group, device)
    table = rows.view(len(rows), len(texts), max_bytes).numpy()
    return [[sanitize_line(text.tobytes().decode(errors="replace")) for text in row] for row in table]


def _find_write_error(path: Path) -> str:
    """Return why a file cannot be written, or "", without creating it."""
    existing = next(part for part in (path, *path.parents) if os.path.exists(part))
    if existing.is_dir() == (existing == path):
        return "it is a folder" if existing == path else "a part of its path is no folder"
    return "" if os.access(existing, os.W_OK) else "permission denied"


def _find_log_folder(trainer: Any) -> Path:
    """Return the first local one of the Trainer's folders. `trainer.log_dir` would need all ranks."""
    logger = trainer.logger if trainer.is_global_zero else None  # other ranks may guess another version
    folders = (getattr(logger, "log_dir", None), getattr(logger, "save_dir", None), trainer.default_root_dir)
    return Path(next((f for f in folders if isinstance(f, str | os.PathLike) and "://" not in str(f)), ".")).absolute()
