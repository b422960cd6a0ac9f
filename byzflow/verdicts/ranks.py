"""The verdict of a data-parallel training, from the reported faults of its ranks."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from statistics import median_low

from byzflow.common.files.fault_file import (
    COMMON_FAILURE,
    DIFFERS,
    EXCLUDED,
    RARE_SAMPLE,
    REPLAY_BITS,
    RETURNED,
    Fault,
    FaultSummary,
    summarize_faults,
)
from byzflow.common.text.name_lists import join_names
from byzflow.verdicts.rounds import MAX_NAMES, Round
from byzflow.verdicts.verdict import SUSPECT, UNUSUAL, Finding, Verdict

BATCH_KINDS = ("NaN", "jump", "large", "error")  # faults that one sample can cause
HARMLESS_KINDS = (RARE_SAMPLE, COMMON_FAILURE, RETURNED, DIFFERS, REPLAY_BITS)  # they make no suspect
WITHDRAWN_KINDS = {RARE_SAMPLE: ("jump",), COMMON_FAILURE: ("NaN", "error")}
MIN_WANDERING_RANKS = 3
# A fault that a rank has in more of its steps is its own.
MAX_WANDERING_SHARE = 0.5
MAX_COUNT_RATIO = 5
CHECK_TRAINING = "lower the learning rate, check the loss, and look for a bad or rare sample in the data"


@dataclass
class ReplayCoverage:
    """What the replays of a training have compared. The operations are those of the median rank, over all replays."""

    replays: int = 0
    forward: int = 0
    backward: int = 0
    bitwise: int = 0
    has_attention_dropout: bool = False
    seeded_dtypes: set[str] = field(default_factory=set)  # with FSDP

    def describe(self) -> str:
        text = f"{self.replays:,} {'replay' if self.replays == 1 else 'replays'} compared"
        if not (self.forward or self.backward):
            remedy = "compute the products within a module that each step calls, and see the log on replay_every"
            return f"Warning: {text} no operation, so no device was checked. Next: {remedy}."
        text += f" {self.forward:,} forward and {self.backward:,} backward operations, {self.bitwise:,} bit for bit."
        if self.has_attention_dropout:
            text += " Attention with dropout was not compared."
        if self.seeded_dtypes:
            text += (
                f" With FSDP, they multiply seeded matrices in {' and '.join(sorted(self.seeded_dtypes))}, and so test "
                "only matrix products. They miss even gross faults in normalizations, activations and attention, and "
                "a fault that needs the training's own values. An excluded rank still holds its shard."
            )
        return text


def convert_fault(fault: Fault) -> Round:
    name = name_rank(fault.rank, fault.host, fault.device)
    suspects = {} if fault.kind in HARMLESS_KINDS else {name: fault.evidence}
    return Round(fault.step, [name], suspects=suspects)


def judge_faults(
    faults: Sequence[Fault], others: Verdict | None = None, last_steps: Mapping[tuple[int, str], int] | None = None
) -> Verdict:
    """Return the verdict of these faults, before the findings of `others`. Without `others`, there must be a fault.

    Reports thin out while a fault lasts. Only the training knows its `last_steps`, by rank and kind.
    """
    verdict = others
    if verdict is None:
        fault_steps = [fault.step for fault in faults]
        verdict = Verdict(min(fault_steps), max(fault_steps), None, unit="step")
    all_summaries = summarize_faults(faults)
    harmless = {kind: [summary for summary in all_summaries if summary.kind == kind] for kind in HARMLESS_KINDS}
    wandering = select_wandering_faults(all_summaries, verdict.participants)
    differences = sorted(harmless[DIFFERS], key=lambda summary: -summary.count_at_least)
    differences += harmless[REPLAY_BITS]
    excused = [*wandering, *_select_withdrawn_faults(all_summaries)]
    summaries = [summary for summary in all_summaries if summary.kind not in HARMLESS_KINDS and summary not in excused]
    summaries.sort(key=lambda summary: summary.kind != EXCLUDED)  # an exclusion has changed the training
    findings = _list_findings(summaries, differences, harmless[RETURNED], last_steps or {})
    named = {f"rank {summary.rank}" for summary in all_summaries if summary.kind not in (REPLAY_BITS, COMMON_FAILURE)}
    further = [finding for finding in verdict.findings if finding.participant not in named]
    advised = [*summaries, *differences]
    advice = f"Next, for rank {advised[0].rank}: {advised[0].advice}." if advised else verdict.advice
    training = dict(verdict.training)
    common = harmless[COMMON_FAILURE]
    rare_samples = harmless[RARE_SAMPLE]
    if common:
        training.setdefault("data", describe_common_failure(common[-1].evidence))
    elif wandering:
        training.setdefault("data", _describe_wandering(wandering))
    elif rare_samples:
        first = rare_samples[0]
        training.setdefault("data", f"Rank {first.rank}: {first.evidence}. Next: {first.advice}.")
    return replace(verdict, findings=(*findings, *further), advice=advice, training=training)


def _list_findings(
    summaries: Sequence[FaultSummary],
    differences: Sequence[FaultSummary],
    returns: Sequence[FaultSummary],
    last_steps: Mapping[tuple[int, str], int],
) -> list[Finding]:
    """Return one finding for each rank and device, from its first summary."""

    def get_last_step(summary: FaultSummary) -> int:
        return last_steps.get((summary.rank, summary.kind), summary.last_step)

    def describe_fault(summary: FaultSummary, last_step: int) -> str:
        evidence = f"{summary.evidence}; reported in step {summary.first_step}"
        if last_step <= summary.first_step:
            return evidence
        has_gaps = not last_steps and last_step > summary.first_step + 1  # a file omits more and more steps
        return f"{evidence}, and last in step {last_step}{' or later' if has_gaps else ''}"

    findings: dict[str, Finding] = {}
    names = [name_rank(summary.rank, summary.host, summary.device) for summary in summaries]  # a restart may move one
    for summary, name in zip(summaries, names, strict=True):
        steps = [get_last_step(other) for other, other_name in zip(summaries, names, strict=True) if other_name == name]
        evidence = describe_fault(summary, max(steps))
        for ending in returns:
            if ending.rank == summary.rank and get_last_step(ending) > get_last_step(summary):
                evidence += f"; it returned in step {get_last_step(ending)}"
        findings.setdefault(name, Finding(name, SUSPECT, evidence))
    for summary in differences:
        name = name_rank(summary.rank, summary.host, summary.device)
        findings.setdefault(name, Finding(name, UNUSUAL, describe_fault(summary, get_last_step(summary))))
    return list(findings.values())


def select_wandering_faults(summaries: Sequence[FaultSummary], n: int | None) -> list[FaultSummary]:
    """Return the faults that move over the ranks, as a bad or rare sample does. `n` is the number of ranks."""
    min_ranks = MIN_WANDERING_RANKS if n is None else min(MIN_WANDERING_RANKS, max(2, (n + 1) // 2))
    wandering = []
    for kind in BATCH_KINDS:
        alike = [summary for summary in summaries if summary.kind == kind]
        alike = [summary for summary in alike if not _is_lasting(summary)]
        if not alike:
            continue
        max_count = MAX_COUNT_RATIO * median_low(summary.count_at_least for summary in alike)
        alike = [summary for summary in alike if summary.count_at_least <= max_count]
        ranks = {summary.rank for summary in alike}
        first_steps = {summary.first_step for summary in alike}
        if min(len(ranks), len(first_steps)) >= min_ranks:
            wandering += alike
    return wandering


def _select_withdrawn_faults(summaries: Sequence[FaultSummary]) -> list[FaultSummary]:
    steps = {}
    for summary in summaries:
        for kind in WITHDRAWN_KINDS.get(summary.kind, ()):
            steps[summary.rank, kind] = summary.last_step
    return [summary for summary in summaries if summary.last_step <= steps.get((summary.rank, summary.kind), -1)]


def describe_common_failure(evidence: str) -> str:
    return f"No single rank explains that {evidence}. Next: {CHECK_TRAINING}."


def _is_lasting(summary: FaultSummary) -> bool:
    steps = summary.last_step - summary.first_step + 1
    return summary.count_at_least > max(2, MAX_WANDERING_SHARE * steps)


def _describe_wandering(summaries: Sequence[FaultSummary]) -> str:
    first = summaries[0]
    ranks = join_names(sorted({summary.rank for summary in summaries}), MAX_NAMES)
    return (
        f"A fault moves over the ranks {ranks}, so its likely cause is a bad or rare sample. "
        f"On rank {first.rank}, in step {first.first_step}: {first.evidence}. "
        "Next: check the samples of that batch, then the loss and the learning rate."
    )


def name_rank(rank: int, host: str, device: str) -> str:
    return f"rank {rank} ({host} {device})"
