"""Names faulty ranks by the rejections, weights, distances and gradients of a robust reduction."""

from collections import defaultdict
from collections.abc import Container, Iterable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from logging import getLogger
from numbers import Integral
from typing import Any, NamedTuple

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor, nn

from byzflow import Aggregation, Operator
from byzflow.aggregation.attack_extras import describe_dropped_nan
from byzflow.aggregation.memory.exclusion import can_exclude
from byzflow.aggregation.participation import LogBackoff
from byzflow.aggregation.sender_history import declares_history
from byzflow.engine.passes.sketch import Sketch
from byzflow.errors import SpecError
from byzflow.layout import Layout
from byzflow.operators import Exclusion, reads_sketch
from byzflow.rows import Rows
from byzflow_lightning.reducer.buffers.agreement import BufferAgreement
from byzflow_lightning.reducer.exchange.collectives import Shards
from byzflow_lightning.reducer.exchange.rank_history import list_excluded_rows
from byzflow_lightning.reducer.exchange.reduction import Reduction
from byzflow_lightning.reducer.exchange.shard_check import CheckedShards
from byzflow_lightning.reducer.faults.biases import BiasLog
from byzflow_lightning.reducer.faults.evidence import fit_loaded_evidence
from byzflow_lightning.reducer.faults.exclusions import ClippingLog, ExclusionLog, HistoryEvidence, select_strongest
from byzflow_lightning.reducer.faults.fault_log import (
    NO_GRADIENT,
    FaultLog,
    count_failures,
    gather_texts,
    keep_suspect,
    list_global_ranks,
)
from byzflow_lightning.reducer.faults.rank_statistics import (
    Finding,
    FloatArray,
    Mask,
    RankStatistics,
    Streaks,
    choose_sketch_width,
    find_far_statistics,
    fold_sketch,
    keep_first_findings,
)
from byzflow_lightning.reducer.fsdp import get_compute_device
from byzflow_lightning.reducer.gathers import gather_on_host, gather_over_replicas
from byzflow_lightning.reducer.step_audit import (
    DATA_ENDED,
    EXCUSES,
    NO_BATCH,
    NONFINITE,
    TOO_FEW,
    StepAudit,
    count_memory_steps,
    rejects_all_ranks,
)

log = getLogger("byzflow_lightning")
MAX_CAUSE_BYTES = 200
# The ranks' weights can cost another pass over the gradients.
WEIGH_EVERY_STEPS = 10
# The estimate of one step may even be negative.
MIN_VARIANCE_SHARE = 0.25
CHECK_ERROR = "check this rank's batch and memory; the other ranks train on"
# Reasons to skip a step although some ranks have a usable gradient
OVERFLOW = "an overflow lowered the loss scale"
WRONG_SHARD = "a rank aggregated its shard wrongly"
RARE_SAMPLES_RULE = "auto"
MIN_LONG_RATIO = 4.0
MAX_CUT_WEIGHT = 0.5
MIN_CUT_COSINE = 0.15
MIN_CUTS = 24
# One faulty rank must not cause the warning.
MAX_CUTS_PER_RANK = 8
CUT_WINDOW_STEPS = 1000
TYPICAL_NORM_STEPS = 20


class Sample(NamedTuple):
    """What the monitor keeps of the rows of an aggregation. An aggregator with a `SenderHistory` needs no sketch."""

    layout: Layout
    sketch: Sketch | None


class AggregationEvidence:
    """Collects sizes and sketches of the gradients of one step, which FSDP aggregates module by module.

    Each rank sketches its own shard of all n gradients. One shard alone, such as a part of an embedding, hides faults
    and blames healthy ranks.
    """

    def __init__(self, n: int, width: int, rank: int) -> None:
        self.n = n
        self._part_width = -(-width // n)  # rounded up
        self._rank = rank
        self._sketches: list[FloatArray] = []
        self._distances: list[Tensor | None] = []

    def add_aggregation(self, sketch: Sketch, result: Aggregation, is_shard: bool) -> None:
        """Add the sketch of this rank's shard. Of whole gradients, which all ranks have, each adds other buckets."""
        self._distances.append(result.distances)
        buckets = sketch.read()
        stride = 1 if is_shard else max(1, buckets.shape[1] // self._part_width)
        self._sketches.append(buckets[:, self._rank % stride :: stride])

    def pop_step(self) -> tuple[Tensor, Tensor]:
        """Return the distances to the aggregate, (n,) or NaN if unknown, and this rank's part of the sketches, flat.

        This empties the collection for the next step.
        """
        known = [distances for distances in self._distances if distances is not None]
        if known and len(known) == len(self._distances):
            distances = torch.stack(known).norm(dim=0)
        else:
            distances = torch.full((self.n,), torch.nan, device="cpu")
        sketches = torch.from_numpy(np.hstack([*self._sketches, np.zeros((self.n, 1))]))
        self._sketches = []
        self._distances = []
        return distances, fold_sketch(sketches, self._part_width).float().flatten()


def join_evidence(distances: Tensor, parts: Tensor) -> Tensor:
    """Return each gradient's distance and then its sketch as one row, from the parts of all n ranks, (n, k)."""
    n = len(distances)
    sketches = parts.view(n, n, -1).transpose(0, 1).flatten(1)
    return torch.cat([distances.double()[:, None], sketches.double()], 1)


def find_faults(statistics: RankStatistics, audit: StepAudit, table: Tensor) -> list[Finding]:
    """Return the faults of ranks that were not rejected, from the `table` of `join_evidence`.

    The step is added to `statistics`, and each rank has one finding at most.
    """
    is_usable = np.ones(statistics.n, dtype=bool)
    is_usable[list(audit.rejected)] = False
    sizes = table[:, 0].numpy()
    sketches = table[:, 1:].numpy()
    noun = "deviation"
    if np.isnan(sizes).all():  # a coordinate-wise rule measures no distance
        sizes = np.linalg.norm(sketches, axis=1)
        noun = "norm"
    elif audit.weights:
        sizes = _remove_error_of_mean(np.where(is_usable, sizes, 0), np.array(audit.weights))
    findings = statistics.add_sizes(np.where(is_usable, sizes, np.nan), noun)
    if audit.weights:
        findings += statistics.add_weights(np.array(audit.weights), is_usable)
    findings += statistics.add_sketches(sketches, is_usable)
    return keep_first_findings(findings)


def _remove_error_of_mean(distances: FloatArray, weights: FloatArray) -> FloatArray:
    """Return how far each gradient is from the true one, if the aggregate is a plain mean. Else return the distances.

    A mean follows its outlier, so that among 4 ranks no distance exceeds 3 times the others. With independent errors
    of variances s, the squared distance of a rank of weight w is `(1 - 2 w) s + c`, where c is the mean's variance.
    """
    is_kept = weights > 0
    count = int(is_kept.sum())
    if count < 3 or np.abs(weights[is_kept] * count - 1).max() > 1e-6:
        return distances
    squares = distances**2
    variances = np.maximum(squares - squares[is_kept].sum() / (count * (count - 1)), MIN_VARIANCE_SHARE * squares)
    deviations: FloatArray = np.sqrt(variances / (1 - 2 * weights))
    return deviations


class CutHistory:
    """The latest long gradients that lost most of their weight. They are of rare samples if they point one way, or are
    longer than typical gradients ever were. Those of single mistakes, late in an ordinary training, are neither."""

    def __init__(self) -> None:
        self._cuts: list[tuple[int, int, float, FloatArray]] = []  # step, rank, norm, direction
        self._step = 0
        self._typical_norm = 0.0
        self._peak_norm = 0.0
        self._is_cut = False

    def add_step(self, sketches: FloatArray, audit: StepAudit) -> str:
        """Add the sketch of each gradient, (n, k). Return a warning, or "" if there is no reason for one."""
        norms = np.linalg.norm(sketches, axis=1)
        norms[[*audit.rejected, *np.flatnonzero(~np.isfinite(norms))]] = 0
        self._step += 1
        rank = int(norms.argmax())
        median = float(np.median(norms))
        self._typical_norm += (median - self._typical_norm) / TYPICAL_NORM_STEPS
        self._peak_norm = max(self._peak_norm, self._typical_norm)
        is_long = median > 0 and norms[rank] > MIN_LONG_RATIO * median
        if is_long and audit.weights:  # else the last answer holds: a Trainer skips weights that cost another pass
            self._is_cut = audit.weights[rank] < MAX_CUT_WEIGHT / len(norms)
        if not (is_long and self._is_cut):
            return ""
        own = [index for index, cut in enumerate(self._cuts) if cut[1] == rank]  # this rank's, the oldest first
        if len(own) == MAX_CUTS_PER_RANK:
            del self._cuts[own[0]]
        self._cuts = [*self._cuts[1 - MIN_CUTS :], (self._step, rank, norms[rank], sketches[rank] / norms[rank])]
        steps, ranks, lengths, directions = map(np.array, zip(*self._cuts, strict=True))
        span = self._step - steps[0] + 1
        if len(steps) < MIN_CUTS or span > CUT_WINDOW_STEPS:
            return ""
        is_other_rank = ranks[:, None] != ranks
        cosine = np.einsum("ik,jk->ij", directions, directions)[is_other_rank].mean()
        if cosine < MIN_CUT_COSINE and np.median(lengths) < MIN_LONG_RATIO * self._peak_norm:
            return ""
        return (
            f"rare samples lose their weight: the largest gradient was over {MIN_LONG_RATIO:g} times the median and "
            f"was clipped in at least {MIN_CUTS} of the last {span} steps, on {len(set(ranks))} different ranks. "
            f'Next: start a run with the aggregator "{RARE_SAMPLES_RULE}" alone, or use larger batches'
        )


class ReductionMonitor:
    """Reports to a `FaultLog` after each reduction.

    The first rank judges. In each step the ranks exchange one small message, and one more to explain a rejection.
    A `SenderHistory` needs no such message: its evidence replaces the tests for lasting faults.
    """

    last_skip_reason = ""  # of the last reduction
    may_have_overflowed = False  # likewise
    _has_wrong_shard = False  # in this reduction
    _has_warned_of_nan = False
    _histories: HistoryEvidence | None = None
    _row_exclusions: tuple[tuple[int, Exclusion], ...] = ()  # of this reduction
    _excluded_devices: frozenset[int] = frozenset()  # global ranks
    _faulty_owners: Mapping[tuple[int, ...], frozenset[int]] = {}  # global ranks, by the ranks of a group

    def __init__(self, fault_log: FaultLog, exclude_ranks: Iterable[int], audit: bool) -> None:
        ranks = list(exclude_ranks) if isinstance(exclude_ranks, Iterable) else [None]
        if not all(isinstance(rank, Integral) and not isinstance(rank, bool) and int(rank) >= 0 for rank in ranks):
            raise SpecError(f"exclude_ranks must be a list of ints >= 0, such as [3], got {exclude_ranks!r}")
        self.fault_log = fault_log
        self._should_audit = audit
        self._excluded = {int(rank) for rank in ranks if rank is not None}
        self.excluded_rows: frozenset[int] = frozenset()  # their places among the gradients that this rank aggregates
        self._evidence: dict[int, AggregationEvidence] = {}  # by the size of a group
        self._statistics: dict[tuple[int, ...], RankStatistics] = {}  # by the ranks of a group
        self._log_backoff = LogBackoff()
        self._biases = BiasLog(fault_log)

    def list_excluded_ranks(self) -> list[int]:
        return sorted(self._excluded)

    def attach(self, model: nn.Module, group: dist.ProcessGroup, aggregator: Operator, hybrid_mesh: Any = None) -> None:
        """Begin to watch the reductions over a group. Every rank must call this."""
        ranks = list_global_ranks(group)
        world_size = dist.get_world_size()
        if self._excluded and max(self._excluded) >= world_size:
            limit = f"exclude_ranks must be below the {world_size} ranks, got {max(self._excluded)}"
            raise SpecError(f"{limit}: an excluded rank still runs, so keep the devices, or remove exclude_ranks")
        replicas = [ranks] if hybrid_mesh is None else hybrid_mesh.mesh.tolist()
        for replica in replicas:
            if 2 * len(self._excluded.intersection(replica)) >= len(replica):
                limit = f"fewer than half of the {len(replica)} ranks that aggregate together"
                raise SpecError(f"exclude_ranks must name {limit}, got {sorted(self._excluded)}")
        self.ranks = ranks
        self.excluded_rows = _find_rows(ranks, self._excluded | self._excluded_devices)
        self.fault_log.attach(model, group if hybrid_mesh is None else hybrid_mesh)
        self.device = get_compute_device(model)
        self.set_aggregator(aggregator)
        self._rejected_steps = 0  # of this rank, in a row
        self._far_statistics = defaultdict[int, Streaks](Streaks)  # by the id of a model's buffers
        width = choose_sketch_width(len(ranks) if hybrid_mesh is None else hybrid_mesh.size())
        if self._should_audit:
            self._evidence[len(ranks)] = AggregationEvidence(len(ranks), width, group.rank())
        if self._excluded and self.fault_log.is_writer:
            log.warning("exclude_ranks: the gradients of ranks %s do not count", sorted(self._excluded))

    def set_aggregator(self, aggregator: Operator) -> None:
        self.aggregator = aggregator
        self._statistics = {}
        self._clippings: dict[tuple[tuple[int, ...], int], ClippingLog] = {}  # by the ranks of a group, and the source
        self._memory_steps = count_memory_steps(aggregator)
        self._cuts = dict[tuple[int, ...], CutHistory]()  # by the ranks of a group, until its warning
        self._histories = HistoryEvidence(aggregator.declared) if declares_history(aggregator) else None
        self._biases = BiasLog(self.fault_log)
        self._exclusions = ExclusionLog(self.fault_log, aggregator)
        self._row_exclusions = ()

    def exclude_device(self, rank: int) -> bool:
        """Ignore a global rank's gradients for the rest of the run, and give it no shard. Every rank must call this.

        Does nothing and returns False unless the aggregator has a `SenderHistory` and fewer than f ranks are excluded.
        """
        excluded = self._excluded | self._excluded_devices | {rank}
        if self._histories is None or len(excluded) > self.aggregator.declared:
            return False
        self._excluded_devices |= {rank}
        self.excluded_rows = _find_rows(self.ranks, excluded)
        return True

    def create_shards(self, group: dist.ProcessGroup, state: Mapping[str, Any]) -> Shards:
        """Return the shards of the next aggregation with this state. Ranks that are known to be faulty own none."""
        ranks = tuple(list_global_ranks(group))
        absent = _find_rows(ranks, self._excluded | self._excluded_devices)
        if self.aggregator.vector_names:  # that state is sharded too, so the shards must stay as they are
            return Shards(group, _find_rows(ranks, self._excluded))
        excluded = absent
        faulty_owners = _find_rows(ranks, self._faulty_owners.get(ranks, frozenset()))
        for rows in (faulty_owners, list_excluded_rows(self.aggregator, state)):
            if len(excluded.union(rows)) < len(ranks):  # one owner must be left
                excluded = excluded.union(rows)
        if self._histories is None or not self._should_audit:
            return Shards(group, excluded)
        return CheckedShards(group, excluded, absent, partial(self._report_owner, ranks, True))

    def create_fsdp_shards(self, group: dist.ProcessGroup, is_hybrid: bool) -> Shards:
        """Return the shards of FSDP, in which each rank has a part of the model."""
        if self._histories is None or not self._should_audit or is_hybrid:  # other replicas would not learn of a fault
            return Shards(group)
        ranks = tuple(list_global_ranks(group))
        return CheckedShards(group, (), self.excluded_rows, partial(self._report_owner, ranks, False))

    def _report_owner(self, ranks: tuple[int, ...], may_move_shard: bool, row: int, evidence: str) -> None:
        """Report a rank that has aggregated its shard wrongly. Up to f such ranks lose their shards."""
        self._has_wrong_shard = True
        faulty = self._faulty_owners.get(ranks, frozenset()) | {ranks[row]}
        has_other_owner = bool(set(ranks) - faulty - self._excluded - self._excluded_devices)
        outcome = "The step was skipped"
        if may_move_shard and has_other_owner and len(faulty) <= self.aggregator.declared:
            self._faulty_owners = {**self._faulty_owners, ranks: faulty}
            outcome += ", and the other ranks now aggregate its shard"
        self.fault_log.report(ranks[row], "shard", f"{evidence}. {outcome}", "test or replace the device")

    def is_rank_excluded(self) -> bool:
        """Return whether the user, a replay or the aggregator has excluded this rank."""
        return dist.get_rank() in self.list_all_exclusions()

    def list_all_exclusions(self) -> set[int]:
        return {*self._excluded, *self._excluded_devices, *self._exclusions.ranks}

    def may_own_shard(self) -> bool:
        """Return whether this rank is neither excluded nor known to have aggregated a shard wrongly."""
        has_wrong_shard = any(dist.get_rank() in owners for owners in self._faulty_owners.values())
        return not has_wrong_shard and not self.is_rank_excluded()

    def is_left_out(self) -> bool:
        """Return whether this rank's next gradient is not expected to count."""
        return self.is_rank_excluded() or self._rejected_steps > 1

    def start_sample(self, rows: Any) -> Sample:
        """Begin to sketch the rows for `note_aggregation`, if their group has an audit."""
        rows = Rows.of(rows)
        needs_sketch = self._histories is None and rows.n in self._evidence
        return Sample(rows.layout, Sketch(rows) if needs_sketch else None)

    def note_aggregation(self, aggregator: Operator, sample: Sample, result: Aggregation) -> None:
        self._row_exclusions += tuple(list_excluded_rows(aggregator, result.state).items())
        if reads_sketch(aggregator.parts[-1]):
            self._biases.add_aggregation(result, sample.layout)
        if self._histories is not None:
            self._histories.add_aggregation(result)
        elif sample.sketch is not None:
            self._evidence[sample.sketch.n].add_aggregation(sample.sketch, result, sample.layout.total is not None)

    def end_reduction(self, reduction: Reduction, own_cause: str) -> None:
        """Report the faults of a reduction over a group, a mesh or simulated ranks. Every rank must call this."""
        audit = reduction.audit
        group = reduction.group
        ranks = tuple(self.ranks if group is None else list_global_ranks(group))
        if ranks not in self._statistics:
            self._statistics[ranks] = RankStatistics(len(ranks), self._memory_steps)
            if self._memory_steps == 1:  # with momentum, a cut gradient still counts in later steps
                self._cuts[ranks] = CutHistory()
        fit_loaded_evidence(self.fault_log, self._excluded)
        self.fault_log.note_backward()
        causes = {}
        is_scaled = reduction.may_overflow or reduction.loss_scale > 1
        self.may_have_overflowed = reduction.may_overflow
        self.last_skip_reason = WRONG_SHARD if self._has_wrong_shard else reduction.skip_reason
        self._has_wrong_shard = False
        if audit.skipped and not rejects_all_ranks(audit):
            self.last_skip_reason = TOO_FEW
        if audit.skipped:
            self.fault_log.training.skip_reasons.add(self.last_skip_reason or NO_GRADIENT)
        for rank in self._excluded_devices:
            keep_suspect(self.fault_log, rank)
        if audit.rejected and self.last_skip_reason in ("", TOO_FEW):
            causes = self._gather_causes(ranks, audit, group, own_cause, is_scaled)
        if rejects_all_ranks(audit):
            causes = {}
            if not is_scaled and not self.last_skip_reason:
                self._log_without_fault(audit.line())
        findings = self._explain_rejections(ranks, causes, is_scaled, audit)
        if NONFINITE in causes.values() and not is_scaled:
            self._warn_of_dropped_nan()
        is_rejected = ranks.index(self.fault_log._rank) in causes
        self._rejected_steps = self._rejected_steps + 1 if is_rejected else 0
        exclusions = self._pop_exclusions(ranks, group, reduction.source or self)
        if not audit.skipped:
            self._exclusions.report_changes(reduction.source or self, exclusions)
        if self._histories is not None:
            findings += self._judge_histories(ranks, audit, group, reduction.source)
        elif self._should_audit:
            findings += self._judge_sketches(ranks, audit, group)
        for finding in findings:
            self.fault_log.report(ranks[finding.rank], *finding[1:])

    def _gather_causes(
        self, ranks: tuple[int, ...], audit: StepAudit, group: Any, own_cause: str, is_scaled: bool
    ) -> dict[int, str]:
        """Return the cause of each rejection by its place in `ranks`, and count failures. Every rank must call this."""
        included = set(ranks) - self._excluded - self._excluded_devices
        rejected = [row for row in audit.rejected if ranks[row] in included]
        if not rejected:
            return {}
        claims = self._gather_claims(own_cause, group)
        causes = {row: claims[row] for row in rejected}
        harmless = EXCUSES.keys() if is_scaled else (NO_BATCH, DATA_ENDED)
        failures = {ranks[row]: cause for row, cause in causes.items() if cause not in harmless}
        count_failures(self.fault_log, failures, included)
        return causes

    def _gather_claims(self, own_cause: str, group: Any) -> Sequence[str]:
        return [cause for (cause,) in gather_texts([own_cause], MAX_CAUSE_BYTES, group, self.device)]

    def _warn_of_dropped_nan(self) -> None:
        """Users take "mean" for the unprotected job."""
        if self.aggregator.name == "mean" and self.fault_log.is_writer and not self._has_warned_of_nan:
            self._has_warned_of_nan = True
            log.warning("%s", describe_dropped_nan("gradients", "a model in plain DDP"))

    def _pop_exclusions(self, ranks: tuple[int, ...], group: Any, source: object) -> list[tuple[int, Exclusion]]:
        """Return the exclusions of this reduction, with their global ranks. Every rank must call this."""
        by_row = self._biases.add_details(select_strongest(self._row_exclusions), source)
        self._row_exclusions = ()
        if hasattr(group, "mesh") and can_exclude(self.aggregator):  # each replica knows only its own
            own = by_row.get(group.get_local_rank(1), Exclusion(""))
            if gather_on_host(torch.tensor([len(by_row)], device="cpu"), group.get_group(0), self.device).any():
                claims = gather_texts([own.reason, str(own.is_strong)], MAX_CAUSE_BYTES, group, self.device)
                by_row = {row: Exclusion(text, flag == "True") for row, (text, flag) in enumerate(claims) if text}
        return [(ranks[row], exclusion) for row, exclusion in by_row.items() if ranks[row] not in self._excluded]

    def _judge_sketches(self, ranks: tuple[int, ...], audit: StepAudit, group: Any) -> list[Finding]:
        table = self._gather_table(group)
        if audit.skipped or not self.fault_log.is_writer:
            return []
        # The aggregator's reason stands for an excluded rank. Evidence from that time would outlast its return.
        audit = replace(audit, rejected=(*audit.rejected, *_find_rows(ranks, self._exclusions.ranks)))
        if ranks in self._cuts and (warning := self._cuts[ranks].add_step(table.numpy()[:, 1:], audit)):
            del self._cuts[ranks]  # each group warns once of cuts to the gradients of rare samples
            log.warning("step %d: %s", self.fault_log.step, warning)
        return find_faults(self._statistics[ranks], audit, table)

    def _judge_histories(self, ranks: tuple[int, ...], audit: StepAudit, group: Any, source: object) -> list[Finding]:
        assert self._histories is not None
        if hasattr(group, "mesh"):
            table = gather_over_replicas(self._histories.pop_table(group.size(1)), group, self.device)
        else:
            table = self._histories.pop_table(len(ranks))
        if audit.skipped or not self.fault_log.is_writer:
            return []
        key = ranks, id(source)
        if key not in self._clippings:
            self._clippings[key] = ClippingLog(len(ranks), max(1, self.aggregator.declared))
        clipped_rows, findings = self._clippings[key].add_step(table)
        self.fault_log.training.clipped_steps.update(ranks[row] for row in clipped_rows)
        if not getattr(self.aggregator, "exchangeable", True):
            findings += self._clippings[key].find_differing_ranks(ranks, table)
        ignored = self._excluded.union(self._excluded_devices, self._exclusions.ranks)
        return [finding for finding in findings if ranks[finding.rank] not in ignored]

    def judge_statistics(self, buffers: BufferAgreement, audit: StepAudit) -> None:
        """Report the ranks whose running statistics stay far from those of the others. This does not communicate."""
        if self._should_audit and buffers.distances is not None:
            ranks = list_global_ranks(buffers.group)
            streaks = self._far_statistics[id(buffers)]
            is_usable = np.array([row not in audit.rejected for row in range(len(ranks))])
            for finding in find_far_statistics(streaks, buffers.distances, is_usable):
                self.fault_log.report(ranks[finding.rank], *finding[1:])

    def _gather_table(self, group: Any) -> Tensor:
        """Return the table of `join_evidence` for all ranks of the group. Every rank must call this.

        With hybrid sharding, each replica has the evidence of its own ranks alone, so they exchange their tables.
        """
        is_hybrid = hasattr(group, "mesh")
        shard_group = group.get_group(1) if is_hybrid else group
        distances, part = self._evidence[shard_group.size()].pop_step()
        table = join_evidence(distances, gather_on_host(part, shard_group, self.device))
        return gather_over_replicas(table, group, self.device) if is_hybrid else table

    def _explain_rejections(
        self, ranks: tuple[int, ...], causes: dict[int, str], is_scaled: bool, audit: StepAudit
    ) -> list[Finding]:
        """Return the findings for the rejected ranks, and log those that are not to blame. Call it in each step.

        `causes` has the cause that each rejected rank has sent, by its place in `ranks`.
        """
        is_nonfinite: Mask = np.array([causes.get(row) == NONFINITE for row in range(len(ranks))])
        findings = self._statistics[ranks].add_nonfinite(is_nonfinite, is_scaled)
        errors = {row: cause for row, cause in causes.items() if cause not in EXCUSES}
        findings += [Finding(row, "error", f"its step raised {error}", CHECK_ERROR) for row, error in errors.items()]
        others = sorted(causes.keys() - {finding.rank for finding in findings})
        excused = [row for row in others if is_scaled or causes[row] != NONFINITE]
        vars(audit)["_excuses"] = tuple((row, EXCUSES[causes[row]]) for row in excused)
        for cause in EXCUSES:
            listed = [str(ranks[row]) for row in others if causes[row] == cause]
            if listed and not (is_scaled and cause == NONFINITE):  # overflows are usual
                noun = "ranks" if len(listed) > 1 else "rank"
                lack = f"a batch: {DATA_ENDED}" if cause == DATA_ENDED else "a usable gradient"
                outcome = "; too few are left for f, so the step changes nothing" if audit.skipped else ""
                self._log_without_fault(f"{noun} {', '.join(listed)} without {lack}{outcome}")
        return findings

    def _log_without_fault(self, line: str) -> None:
        """Log an event that blames no single rank, such as the end of its data, or NaN on most ranks."""
        if self.fault_log.is_writer and self._log_backoff.should_log(line):
            log.warning("step %d: %s", self.fault_log.step, line)


def _find_rows(ranks: Iterable[int], selected: Container[int]) -> frozenset[int]:
    """Return the places of some global ranks in their group."""
    return frozenset(row for row, rank in enumerate(ranks) if rank in selected)


def list_waiting_jumps(monitor: ReductionMonitor) -> dict[int, str]:
    """Return the evidence of each jump that is not reported yet, by global rank."""
    jumps: dict[int, str] = {}
    for ranks, statistics in monitor._statistics.items():
        jumps |= {ranks[row]: evidence for row, evidence in statistics.list_waiting_jumps().items()}
    return jumps
