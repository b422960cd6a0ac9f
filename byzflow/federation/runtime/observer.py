"""Events, metrics and digests of the nodes, collected for the report of each round."""

import asyncio
import math
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from logging import getLogger
from typing import Any

from byzflow.aggregation.participation import LogBackoff, find_common_rejection
from byzflow.aggregation.reported_scores import summarize_scores
from byzflow.aggregation.rules.choice import count_fifth
from byzflow.common.metric_names import ROBUST, compute_metric_median
from byzflow.common.text.name_lists import join_names
from byzflow.errors import FederationError, InvalidRun
from byzflow.federation.clusters import Grouping
from byzflow.federation.round_report import RoundReport, has_failed_with_all_vectors, is_divergence
from byzflow.federation.rounds.node_context import NodeEvent, has_method
from byzflow.federation.runtime.lifecycle import RunState
from byzflow.federation.runtime.members import Member
from byzflow.federation.runtime.trained_arrays import combine_buffers
from byzflow.federation.site_metrics import MAX_SITES, SAMPLES, ScoreLog, compute_pooled_mean
from byzflow.learning.learner import Learner
from byzflow.peers.network.messages import NodeId

log = getLogger("byzflow")
BRIEF_METHOD = "evaluate_briefly"
BUFFERS_METHOD = "evaluate_with_buffers"
TEST_METHOD = "describe_test"
# Under attack, a rule such as fltrust may find no result in a single round.
MAX_FAILED_FIRST_ROUNDS = 3
MISSING_ADVICE = "a longer deadline or more nodes help"


class Observer:
    """The collector of a round's results: events, late nodes, metrics and digests.

    `every` is the number of rounds between two evaluations, 0 for none. With `digests` the models are compared, and
    without `audit` no round needs weights.
    """

    def __init__(self, state: RunState, grouping: Grouping | None, every: int, digests: bool, audit: bool) -> None:
        self._state, self._grouping, self.every, self._compares_digests = state, grouping, every, digests
        self._audit = audit
        self.site_names: Mapping[NodeId, str] = {}
        """The names of the nodes whose own metrics the reports get."""
        self.reports_own_scores = True
        """Whether, without `site_names`, the reports get the scores that their metrics pool."""
        self.units: Sequence[str] = ()
        """The `Basis.units` of each report."""
        self.brief = False
        """Whether to save time: nodes then use `evaluate_briefly` if they have it, and sites are not evaluated."""
        self.scores_saved_model = False
        """Whether nodes evaluate with the buffers that a star's file gets, in place of their own."""
        self.pending_events: dict[int, list[NodeEvent]] = {}
        self._late: dict[int, set[NodeId]] = {}
        self._awaited: set[NodeId] = set()  # in the running round
        self._repeats = LogBackoff()
        self._score_log = ScoreLog(log.warning)
        self._connected: tuple[NodeId, ...] = ()
        self._first_failures: list[bool] = []  # of the first rounds since the start, or since the run resumed

    def record_event(self, event: NodeEvent) -> None:
        """Record an event of a node, and the nodes that were late for it."""
        if event.round < len(self._state.history):
            if not event.error:
                return
            event = replace(event, round=len(self._state.history))  # errors of a late node go into the next report
        self.pending_events.setdefault(event.round, []).append(event)
        if event.heard is not None and self._grouping is not None and not event.stage:
            self._grouping.record_vectors(event.heard)
        if event.heard is not None and event.round in self._late:
            self._late[event.round].update(event.heard.silent)
            self._awaited.difference_update(event.heard.silent)

    def track_awaited_nodes(self, number: int, nodes: Collection[NodeId]) -> Collection[NodeId]:
        """Return the nodes for which the end of the round waits. Nodes that turn out to be late drop out meanwhile."""
        self._awaited = set(nodes) - self._late.setdefault(number, set())
        return self._awaited

    def pop_late_nodes(self, number: int) -> set[NodeId]:
        return self._late.pop(number, set())

    async def make_report(self, number: int, seconds: float) -> RoundReport:
        finished_rounds = [round for round in sorted(self.pending_events) if round <= number]
        node_events = [event for round in finished_rounds for event in self.pending_events.pop(round)]
        alive = [member for member in self._state.members.values() if member.is_present]
        finished = [member for member in alive if self._state.barrier.current_round.get(member.id, number + 1) > number]
        due = bool(self.every) and self._should_evaluate(number)
        metrics, sites = await self._collect_metrics(finished, number, node_events) if due else ({}, {})
        if self.brief or not self.reports_own_scores or len(sites) > MAX_SITES:
            sites = {}
        if due and self.site_names and not self.brief:
            sites = await self._collect_site_metrics(finished, number)
        digests = await self.group_by_digest(number, finished) if self._compares_digests else {}
        supervisor = self._state.supervisor
        events, supervisor.events = supervisor.events, {}
        away = self._state.run.find_away_nodes(number)
        connected = tuple(member.id for member in alive if member.id not in away)
        if connected != self._connected:
            self._connected = connected  # else the history keeps the same tuple, to save memory
        report = RoundReport.of(
            number,
            seconds,
            self._connected,
            node_events,
            self._state.accomplices,
            metrics=metrics,
            sites=sites,
            names=self.site_names,
            digests=digests,
            events=events,
            away=tuple(member.id for member in alive if member.id in away),
            virtual_seconds=self._state.run.clocks.get_round_end_time(number)
            if self._state.run.rounds.virtual
            else None,
        )
        if self.units:
            report = replace(report, basis=report.basis | {"units": [*self.units]})
        self._score_log.compare_sites(report)
        return report

    def needs_audit(self, number: int) -> bool:
        """Return whether this round needs weights: it is evaluated, or one of the first, in which warnings arise."""
        return self._audit and (number < 3 or not self.every or self._should_evaluate(number))

    def _should_evaluate(self, number: int) -> bool:
        return (number + 1) % self.every == 0

    def warn_of_missing_nodes(self, report: RoundReport) -> None:
        """Log missing and rejected nodes if they made a step smaller or impossible.

        A warning that repeats is logged in the 1st, 2nd, 4th ... round only.
        """
        absent, rounds = (*report.away, *report.missing, *report.rejected), self._state.run.rounds
        is_smaller = report.votes and not rounds.simulated  # a simulated network is expected to lose vectors
        if (is_smaller or report.problem) and self._repeats.should_log((absent, bool(report.problem))):
            reason = report.problem or f"the step may be smaller; votes of missing nodes for no change: {report.votes}"
            names = join_names(absent, 10)
            advice = f"; {MISSING_ADVICE}" if report.missing or report.away else ""
            log.warning("round %d: %s; missing or rejected: %s%s", report.round + 1, reason, names or "nobody", advice)

    def raise_if_all_failed(self, report: RoundReport) -> None:
        """Raise FederationError if the run fails from its start, or from where it resumed: the app is wrong.

        Either all honest nodes fail for one reason in the first round. Or the aggregation fails in each of the first
        rounds, although all vectors are there.
        """
        is_first = not self._first_failures
        if len(self._first_failures) < MAX_FAILED_FIRST_ROUNDS:
            self._first_failures.append(has_failed_with_all_vectors(report))
            if sum(self._first_failures) == MAX_FAILED_FIRST_ROUNDS:
                rounds = f"rounds {report.round + 2 - MAX_FAILED_FIRST_ROUNDS} to {report.round + 1}"
                raise InvalidRun(f"{self._state.operator} failed in {rounds}, with all vectors: {report.problem}")
        members = [m for m in self._state.list_trainers() if not m.byzantine]
        honest = [member.id for member in members]
        if not report.round and honest and all(map(_has_skipped_all_steps, members)):
            reason = "the loss is NaN or Inf, or training_step returned None"
            raise FederationError(
                f"none of the {len(honest)} honest nodes learned anything in the first round: {reason}"
            )
        fault = find_common_rejection(report.errors.get(id, "") for id in honest) if is_first else ""
        if fault and not (report.round and is_divergence(fault)):  # a run may resume with a model that has diverged
            source = f", which {self._state.operator} returned" if is_divergence(fault) else ""
            raise FederationError(f"all {len(honest)} honest nodes failed alike in the first round: {fault}{source}")

    async def group_by_digest(
        self, number: int, among: Sequence[Member] | None = None
    ) -> dict[str, tuple[NodeId, ...]]:
        """Return the ids of the honest nodes, grouped by the digest of their model after this round."""
        members = self._state.members.values() if among is None else among
        holders = [m for m in members if m.is_present and not m.byzantine and has_method(m.node, "digest")]
        requests = (self._state.supervisor.call_method(member, "digest", number) for member in holders)
        groups: dict[str, tuple[NodeId, ...]] = {}
        for member, digest in zip(holders, await asyncio.gather(*requests), strict=True):
            if isinstance(digest, str) and digest:
                groups[digest] = (*groups.get(digest, ()), member.id)
        return groups

    async def _collect_metrics(
        self, alive: Sequence[Member], number: int, events: Sequence[NodeEvent]
    ) -> tuple[dict[str, float], dict[NodeId, dict[str, float]]]:
        """Return the metrics of the honest nodes that evaluate, and by node the scores that these pool.

        Scores of different test data get their mean, and a trimmed estimate. Peers on the same data differ only in
        their models, and the median model stands for them.
        """
        evaluators = [m for m in alive if not m.byzantine and {"eval", "test"} & set(m.role.split("-"))]
        buffers = await self._fetch_saved_buffers(evaluators, number, events) if self.scores_saved_model else {}
        evaluators = [member for member in evaluators if has_method(member.node, "evaluate")]
        answers = await asyncio.gather(*(self._evaluate(member, number, buffers) for member in evaluators))
        series: dict[str, dict[NodeId, float]] = {}
        for member, answer in zip(evaluators, answers, strict=True):
            for name, value in _extract_metrics(answer).items():
                series.setdefault(name, {})[member.id] = value
        metrics = {name: compute_metric_median(name, values.values()) for name, values in series.items()}
        if all(len(set(values.values())) == 1 for values in series.values()):
            return metrics, {}
        descriptions = await asyncio.gather(*(self._describe_test(member, number) for member in evaluators))
        tests = {member.id: test for member, test in zip(evaluators, descriptions, strict=True)}
        pooled, trimmed = {}, {}
        sites: dict[NodeId, dict[str, float]] = {}
        for name, values in series.items():
            if not math.isfinite(metrics[name]) or not self._has_own_data([tests[node] for node in values]):
                continue  # most nodes have no score, or all have the same test
            scores = {node: value for node, value in values.items() if math.isfinite(value)}
            counts = [tests[node][0] for node in scores]
            pooled[name] = compute_pooled_mean(list(scores.values()), counts)
            if self._state.run.f:
                f = self._choose_score_f(len(scores))
                trimmed[ROBUST + name] = summarize_scores(list(scores.values()), counts, f)
            for node, value in values.items():
                sites.setdefault(node, {SAMPLES: tests[node][0]})[name] = value
        self._score_log.note_left_out(number, sites, pooled)
        return metrics | pooled | trimmed, sites

    def _has_own_data(self, tests: Sequence[tuple[int, float]]) -> bool:
        """In a star all nodes have one model, so test data without a checksum explain their different scores."""
        is_unknown = self._state.run.centre is not None and not any(checksum for _, checksum in tests)
        return is_unknown or len(set(tests)) > 1

    async def _describe_test(self, member: Member, number: int) -> tuple[int, float]:
        answer = None
        if has_method(member.node, TEST_METHOD):
            answer = await self._state.supervisor.call_method(member, TEST_METHOD, number)
        samples, checksum = answer or (1, 0.0)
        return samples, checksum

    def _choose_score_f(self, count: int) -> int:
        """Simulated attackers report no score. With validation, the largest minority would leave only the median."""
        state = self._state
        f = max(state.run.f - len(state.accomplices), 0)
        return min(f, count_fifth(count)) if state.operator.needs_server_loss else f

    async def _fetch_saved_buffers(
        self, evaluators: Sequence[Member], number: int, events: Sequence[NodeEvent]
    ) -> Mapping[str, Any]:
        member = next((member for member in evaluators if has_method(member.node, BUFFERS_METHOD)), None)
        if member is None:
            return {}
        arrays = await self._state.supervisor.call_method(member, "trained", number)
        missing = {node for event in events if event.outcome for node in event.outcome.missing}
        return await combine_buffers(self._state, member, arrays or {}, number, missing)

    async def _evaluate(self, member: Member, number: int, buffers: Mapping[str, Any]) -> Any:
        supervisor = self._state.supervisor
        if buffers and has_method(member.node, BUFFERS_METHOD):
            return await supervisor.call_method(member, BUFFERS_METHOD, number, buffers)
        method = BRIEF_METHOD if self.brief and has_method(member.node, BRIEF_METHOD) else "evaluate"
        return await supervisor.call_method(member, method, number)

    async def _collect_site_metrics(self, alive: Sequence[Member], number: int) -> dict[NodeId, dict[str, float]]:
        honest = (member for member in alive if not member.byzantine)
        sites = [m for m in honest if m.id in self.site_names and has_method(m.node, "evaluate_site")]
        answers = await asyncio.gather(*(self._state.supervisor.call_method(m, "evaluate_site", number) for m in sites))
        pairs = zip(sites, map(_extract_metrics, answers), strict=True)
        return {site.id: metrics for site, metrics in pairs if metrics}


def _extract_metrics(answer: Any) -> dict[str, float]:
    pairs = answer.items() if isinstance(answer, Mapping) else ()
    numbers = {name: _parse_metric(value) for name, value in pairs if isinstance(name, str)}
    return {name: number for name, number in numbers.items() if number is not None}


def _parse_metric(value: Any) -> float | None:
    """Return a node's metric as a number, also from a tensor with one element; None if it is not a number."""
    try:
        return None if isinstance(value, str | bytes) else float(value)
    except TypeError, ValueError, OverflowError, RuntimeError:
        return None


def _has_skipped_all_steps(member: Member) -> bool:
    learner = getattr(member.node, "learner", None)
    return isinstance(learner, Learner) and learner.steps == learner.skipped > 0
