"""Reports whom an aggregator excludes and, from a `SenderHistory`, whom it clips and who differs."""

from collections import Counter, deque
from collections.abc import Iterable, Sequence
from itertools import chain
from weakref import ref

import numpy as np
import torch
from torch import Tensor

from byzflow import Aggregation, Operator
from byzflow.aggregation.bias_test import BIAS
from byzflow.aggregation.sender_history import (
    COLUMNS,
    HISTORY,
    MAX_RECORDED_RATIO,
    SenderHistory,
    find_reference,
    stack_entries,
)
from byzflow.common.files.fault_file import DIFFERS, EXCLUDED, RETURNED
from byzflow.gram import Floats
from byzflow.operators import Exclusion
from byzflow_lightning.reducer.faults.biases import CHECK_BIASED
from byzflow_lightning.reducer.faults.fault_log import FaultLog, keep_suspect, keep_unusual
from byzflow_lightning.reducer.faults.rank_statistics import (
    CHECK_BATCH_AND_DEVICE,
    Finding,
    compute_binomial_tail,
    list_ranks,
)
from byzflow_lightning.reducer.step_audit import mark_clipped

CHECK_EXCLUDED = "check this rank's device and data"
KEEP_OWN_DATA = "if it has its own data on purpose, pass exchangeable=False"
CHECK_RETURNED = "if it is excluded again, check its device and data"
CHECK_SPIKES = "test or replace the device; if only this rank reads rare samples, shuffle them over all ranks"
RECENT_SPIKES = 20
MIN_SPIKE_SHARE = 0.8
MAX_SPIKE_PROBABILITY = 0.01
# A rank that streams files often differs for a while.
DIFFERING_STEPS = 50


class HistoryEvidence:
    """Collects the results of one reduction, which FSDP aggregates module by module."""

    def __init__(self, f: int) -> None:
        self._f = f
        self._results: list[tuple[Tensor | None, Tensor | None, Sequence[Tensor | None]]] = []

    def add_aggregation(self, result: Aggregation) -> None:
        self._results.append((result.weights, result.distances, result.state[HISTORY]))

    def pop_table(self, n: int) -> Tensor:
        """Return a row for each rank: two sizes from `_measure_clipped`, then its history with the most evidence."""
        sizes = np.zeros((n, 2))
        histories = np.zeros((n, COLUMNS), np.float32)
        for weights, distances, entries in self._results:
            table = stack_entries(entries, COLUMNS)
            history = SenderHistory(table)
            if weights is not None and distances is not None:
                sizes = np.maximum(sizes, self._measure_clipped(weights.numpy(), distances.numpy(), history))
            is_stronger = history.evidence.max(0) > SenderHistory(histories).evidence.max(0)
            histories[is_stronger] = table[is_stronger]
        self._results = []
        return torch.from_numpy(np.hstack([sizes, histories]))

    def _measure_clipped(self, weights: Floats, distances: Floats, history: SenderHistory) -> Floats:
        """Return each clipped gradient's size, (n, 2): as a multiple of the limit, and of the peak norm. Else 0."""
        sizes = np.zeros((len(weights), 2))
        is_clipped = mark_clipped(weights)
        if is_clipped.any():
            references = np.array([history.estimate_norm_limit(self._f), find_reference(history.peak_norms, self._f)])
            sizes[is_clipped] = distances[is_clipped, None] / np.where(references > 0, references, np.inf)
        return sizes


class ClippingLog:
    """Counts the clipped steps of the ranks of a group, and finds the rank that has nearly all spikes.

    A spike is a gradient beyond the peak norms of the others, after one that was not clipped. Rare samples cause spikes
    on all ranks, and other data cause long runs of clipped steps. So neither makes a suspect.
    """

    def __init__(self, n: int, f: int) -> None:
        self._n = n
        self._f = f
        self._was_clipped = np.zeros(n, dtype=bool)
        self._spikes: deque[int] = deque(maxlen=RECENT_SPIKES)  # their ranks
        self._reported_steps = np.zeros(n)  # with a symptom, at the last report that a rank differs

    def add_step(self, table: Tensor) -> tuple[list[int], list[Finding]]:
        """Add a result of `HistoryEvidence.pop_table`. Return the clipped ranks, and the findings."""
        limit_ratios, peak_ratios = table.numpy()[:, :2].T
        is_clipped = limit_ratios > 0
        spikes = list_ranks((limit_ratios > 1) & ~self._was_clipped)
        self._was_clipped = is_clipped
        self._spikes.extend(spikes)
        findings = []
        for rank in list_ranks(peak_ratios > MAX_RECORDED_RATIO):
            evidence = f"its gradient was clipped, at {peak_ratios[rank]:.3g} times the others' largest recent norm"
            findings.append(Finding(rank, "jump", evidence, CHECK_BATCH_AND_DEVICE))
        for rank in filter(self._has_most_spikes, spikes):
            share = f"{self._spikes.count(rank)} of the last {len(self._spikes)}"
            evidence = f"it had {share} spikes of the gradient norm, which were clipped"
            findings.append(Finding(rank, "clipped", evidence, CHECK_SPIKES))
        return list_ranks(is_clipped), findings

    def _has_most_spikes(self, rank: int) -> bool:
        counts = Counter(self._spikes)
        own = counts.pop(rank, 0)
        others = sorted(counts.values(), reverse=True)[self._f - 1 :]  # f - 1 more ranks may be faulty
        total = own + sum(others)
        probability = self._n * compute_binomial_tail(own, total, 1 / (self._n - self._f + 1))
        return own >= MIN_SPIKE_SHARE * total and probability < MAX_SPIKE_PROBABILITY

    def find_differing_ranks(self, ranks: Sequence[int], table: Tensor) -> list[Finding]:
        """Return the ranks that would have been excluded for a long time, if the ranks were exchangeable."""
        history = SenderHistory(table.numpy()[:, 2:])
        steps = history.symptom_steps[history.evidence.argmax(0), np.arange(self._n)]
        self._reported_steps = np.minimum(self._reported_steps, steps)
        is_due = steps >= self._reported_steps + DIFFERING_STEPS
        findings = []
        for row in list_ranks(is_due & (history.evidence.max(0) > history.compute_threshold())):
            self._reported_steps[row] = steps[row]
            remedy = f"pass exclude_ranks=[{ranks[row]}]" if self._n > 2 else "test both devices"
            advice = f"if this rank has other data on purpose, do nothing; otherwise {remedy}"
            findings.append(Finding(row, DIFFERS, f"{history.describe_evidence(row)}, and still counts", advice))
        return findings


class ExclusionLog:
    """The global ranks that are excluded from any gradient. Each model or optimizer has its own history."""

    def __init__(self, fault_log: FaultLog, aggregator: Operator) -> None:
        self._fault_log = fault_log
        self._advice = f"{CHECK_EXCLUDED}; {KEEP_OWN_DATA}" if hasattr(aggregator, "exchangeable") else CHECK_EXCLUDED
        self._by_source: dict[ref[object], list[tuple[int, Exclusion]]] = {}
        self.ranks: dict[int, Exclusion] = {}

    def report_changes(self, source: object, exclusions: list[tuple[int, Exclusion]]) -> None:
        """Compare the exclusions of a reduction with the source's last ones. A weak one makes no suspect."""
        self._by_source = {key: pairs for key, pairs in self._by_source.items() if key() is not None}
        self._by_source[ref(source)] = exclusions
        earlier = self.ranks
        self.ranks = select_strongest(chain(*self._by_source.values()))
        for rank, exclusion in sorted(self.ranks.items()):
            if rank not in earlier or earlier[rank].is_strong != exclusion.is_strong:
                kind = EXCLUDED if exclusion.is_strong else DIFFERS
                advice = CHECK_BIASED if exclusion.reason.startswith(BIAS) else self._advice
                self._fault_log.report(rank, kind, f"excluded, because {exclusion.reason}", advice)
            elif exclusion.is_strong:
                keep_suspect(self._fault_log, rank)
            else:
                keep_unusual(self._fault_log, rank)
        for rank in sorted(earlier.keys() - self.ranks.keys()):
            evidence = "its exclusion has ended, and its gradient counts again"
            self._fault_log.report(rank, RETURNED, evidence, CHECK_RETURNED)


def select_strongest(exclusions: Iterable[tuple[int, Exclusion]]) -> dict[int, Exclusion]:
    return dict(sorted(exclusions, key=lambda pair: pair[1].is_strong))
