"""What one receiver, a server or a peer, keeps between rounds: the state of its aggregator, and its monitor."""

from __future__ import annotations

import math
import zlib
from collections.abc import Collection, Iterable, Mapping, Sequence
from functools import cached_property, partial
from logging import INFO, WARNING, getLogger
from typing import Any, NamedTuple

from byzflow.aggregation import absent_senders, suspects
from byzflow.aggregation.exclusion import (
    list_damped,
    list_exclusions,
    list_harmful,
    may_change_in_absence,
    report_server_loss,
    report_state,
)
from byzflow.aggregation.monitor import Monitor, Observation, Standings, count_identical
from byzflow.aggregation.participation import Neutral, aggregate_round, count_largest_minority
from byzflow.aggregation.sender_history import declares_history
from byzflow.aggregation.server_loss import MAX_VALIDATED, SERVER_LOSS, Loss, LossCheck
from byzflow.aggregation.state import ByNode, State, copy_tables, state_to_extras, update_state, update_table
from byzflow.engine.declared_state import Exclusion, get_sender_state
from byzflow.engine.extras import get_declared_extras
from byzflow.engine.result import Aggregation
from byzflow.errors import ByzflowError, SpecError, sanitize_line
from byzflow.operators import Operator
from byzflow.registry.auto import list_server_state
from byzflow.verdicts.evidence import FILTERED, SENTENCES, Source, is_credible
from byzflow.verdicts.hosts import RoundHost
from byzflow.verdicts.protection import UNSUITABLE, WRONG, Basis

TRUSTED = "trusted"
MAX_LOGGED_RETURNS = 2
MAX_LOGGED_SUBJECTS = 10  # the verdict has all
MAX_REMEMBERED_NEIGHBOURS = 1000


class Findings(NamedTuple):
    """The reason for each node that is excluded, suspect or unusual. `suspects` is None without enough evidence."""

    excluded: dict[Any, str]
    suspects: dict[Any, str] | None
    unusual: dict[Any, str]
    validation: str | None
    """The problem of `server_loss`, or "". None without one."""
    basis: Basis


class RoundRunner:
    """An aggregator with its state by sender, and its monitor.

    A round changes only its own senders' entries of `state`, in place. It first copies a state that was set from
    outside, or that `share_state` has returned. Keys with a space are no extras of the aggregator, but the monitor's
    evidence, or a host's own.
    """

    server_loss: Any = None
    """The user's function, or its name on the pool."""
    pool: Any = None
    """With a loss, a `LossPool` computes it. Without one, a `RoundPool` aggregates."""
    max_validated: int | None = None
    needs_audit = True
    tolerates_minority = False
    """Whether f is the largest minority of the round."""
    host = RoundHost()
    raised_f = 0
    """The f of the latest round, if the aggregator has raised it. `f` stays the one from which each round starts."""
    _logged_subjects: Mapping[str, tuple[Any, ...]] = {}  # by kind of line
    _always_shares_state = False
    neutral: Neutral = "zero"
    _own_state: State | None = None
    _standings: Standings | None = None  # of `_own_state`
    _senders: Sequence[Any] = ()  # of the last round
    _step: tuple[int, Basis] = (-1, Basis())  # the index of the last round with a result, and the facts of its step
    _max_faulty = 0  # of all members, if the aggregator judges this round as a sample of them

    def __init__(self, operator: Operator, f: int = 0) -> None:
        self.operator = operator
        self.f = f
        self.state: dict[str, Any] = {}
        self.round_index = 0
        self.members: Collection[Any] | None = None
        """The current nodes, if nodes join and leave: a memory such as momentum drops those that left long ago."""
        self.trusted: Collection[Any] = ()
        self._monitor = Monitor()
        self._quiet_nodes = frozenset[Any]()

    @cached_property
    def _loss_check(self) -> LossCheck:
        return LossCheck(self.host.loss_option)

    @property
    def evidence(self) -> Mapping[Any, Any]:
        evidence: Mapping[Any, Any] = self.state.get(suspects.STATE_KEY, {})
        return evidence

    @evidence.setter
    def evidence(self, evidence: Mapping[Any, Any]) -> None:
        self.state[suspects.STATE_KEY] = evidence

    @property
    def operator_state(self) -> dict[str, Any]:
        """The aggregator's part of the state. A resumed "auto" may have lost its validation data, and their part."""
        state = {name: value for name, value in self.state.items() if " " not in name}
        if unknown := state.keys() - self.operator.accepts:
            for name in unknown & list_server_state():
                del state[name]
        return state

    def share_state(self) -> dict[str, Any]:
        """Return the state, which no later round will change."""
        self._own_state = None
        return self.state

    @property
    def round_f(self) -> int:
        return self.raised_f or self.f

    def adopt_raised_f(self, step: Aggregation) -> None:
        """Let the rest of the round use the f that the aggregator has chosen, and log the first such round."""
        self.raised_f = int(report_state(self.operator, step.state).raised_f)
        if self.raised_f:
            line = f"more than f={self.f} updates are far from the others, so each such round tolerates any minority"
            self.log_once("raised f", WARNING, f"{line}, here f={self.raised_f}")

    def aggregate_rows(self, rows: Any, missing: int, **options: Any) -> Aggregation:
        """Call `aggregate_round`, on the pool if that has no losses to compute."""
        is_local = self.pool is None or self.server_loss is not None
        aggregate = aggregate_round if is_local else self.pool.aggregate_round
        try:
            return aggregate(self.operator, rows, missing, f=self.f, audit=self.needs_audit, **options)
        except ByzflowError as error:
            if self.host.loss_option != SERVER_LOSS:  # a plugin knows only the name of its extra
                error.args = (str(error).replace(SERVER_LOSS, self.host.loss_option),)
            raise

    def record_sampling(self, asked: int, members: int) -> None:
        """Prepare a round that asks so many of the members."""
        is_judged = asked < members and self.operator.parts[-1].declare_traits().judges_samples
        self._max_faulty = count_largest_minority(members) if is_judged else 0

    @property
    def may_be_outvoted(self) -> bool:
        return self._max_faulty > self.f

    @property
    def is_outvoted(self) -> bool:
        """Whether the aggregator has dropped most of the latest sample."""
        return self.may_be_outvoted and report_state(self.operator, self.state).is_outvoted

    @property
    def effects(self) -> Mapping[Any, Any]:
        """The aggregator's ranking of the senders so far."""
        return report_state(self.operator, self.state).effects

    def _list_absent_effects(self, senders: Collection[Any]) -> list[float]:
        """Return those of the current members. A removed attacker must not fill the place of another."""
        effects = self.effects
        members = effects if self.members is None else self.members
        entries = (effects.get(node) for node in members if node not in senders)
        return [entry.item() for entry in entries if entry is not None]

    def collect_extras(self, senders: Sequence[Any], server_loss: Loss | None = None) -> dict[str, Any]:
        """Return the state, the trust and the loss as extras of a call whose rows come from these senders."""
        extras = state_to_extras(self.operator_state, senders)
        if server_loss is not None:
            extras[SERVER_LOSS] = self._loss_check.wrap_loss(server_loss, self.operator)
        if self.max_validated is not None:
            extras[MAX_VALIDATED] = self.max_validated
        if self.trusted and TRUSTED in self.operator.accepts:
            extras[TRUSTED] = [node in self.trusted for node in senders]
        if self.may_be_outvoted:
            extras["max_faulty"] = self._max_faulty
            extras["list_absent_effects"] = partial(self._list_absent_effects, set(senders))
        return extras

    def record_step(self, result: Aggregation, senders: Sequence[Any], updates: Observation | None) -> None:
        """Store the state after a call, and show the updates to the monitor."""
        exclusions = self.store_state(result.state, senders)
        doubt, warning = self._find_loss_doubt()
        if warning:
            self.log_once(doubt, WARNING, warning)
        self._step = self.round_index, _inspect_step(result, updates)
        if dropped := {str(senders[row]): f"{stage} {FILTERED}" for stage, rows in result.dropped for row in rows}:
            self._step[1]["dropped"] = dropped
        result_loss = report_state(self.operator, self.state).result_loss
        if result_loss is not None and math.isfinite(result_loss):
            self._step[1]["next_loss"] = float(result_loss)
        if self.is_outvoted:  # compared with such a majority, the honest senders would stand out
            self._step[1]["is_outvoted"] = True
            updates = None
        if updates is not None:
            damped = list_damped(self.operator, self.state, senders)
            level = self.host.exclusion_levels[0]
            for node in damped:
                self.log_once("damped", level, f"node {node} is unusual: {SENTENCES[Source.DRIFT]}", node)
            # An aggregator with a history of ranks may exclude nobody, so the monitor judges the directions itself.
            screened = None if declares_history(self.operator) else exclusions
            validation = report_server_loss(self.operator, self.state)._replace(warning=doubt)
            ratings = suspects.Ratings(self.round_f, damped, list_harmful(self.operator, self.state, senders))
            checksums = [zlib.crc32(model.data) for model in updates.models]
            claims = updates.sizes, updates.losses, screened, checksums, self.trusted, validation, ratings
            judged = suspects.judge_updates(updates.sample, updates.senders, self.evidence, *claims, updates.models)
            evidence = update_table(self.evidence, judged)
            absent_senders.shorten_evidence(evidence, len(senders))
            if evidence:
                self.evidence = evidence
        self._senders = senders
        if self._standings is not None:
            self._standings.update(senders, exclusions or {}, self.evidence)
            if exclusions is None:  # an app may have changed its aggregator
                self._standings.excluded.clear()
        if updates is None:
            return
        frozen = {name: [senders[row] for row in rows] for name, rows in result.frozen}
        warnings = self._monitor.list_warnings(self.operator, self.round_f, updates, frozen, result.value, self.host)
        for warning in warnings:
            self._log(WARNING, warning)

    def store_state(self, state: State, senders: Sequence[Any]) -> dict[Any, Exclusion] | None:
        """Store the aggregator's next state, log the changes, and return the exclusions among these senders."""
        earlier = self.list_exclusions(senders)
        if self.state is not self._own_state:
            self.state = copy_tables(self.state)
            self._standings = None
        others = {name: value for name, value in self.state.items() if " " in name}
        self.state = update_state(state, senders, self.state) | others
        self._own_state = None if self._always_shares_state else self.state
        absent_senders.shorten_state(self.operator, self.state, self.evidence, len(senders))
        if self.members is not None:
            absent_senders.drop_departed(self.operator, self.state, self.members)
        if self.operator.starts_from_own:  # a peer's neighbours may change in each round
            for name in get_sender_state(self.operator).keys() & self.state.keys():
                known = [(node, entry) for node, entry in self.state[name].items() if entry is not None]
                self.state[name] = ByNode(known[-MAX_REMEMBERED_NEIGHBOURS:])
        current = list_exclusions(self.operator, self.state, senders)
        self._log_changes(earlier, current or {}, senders[0])
        return current

    def list_exclusions(self, nodes: Iterable[Any]) -> dict[Any, Exclusion]:
        return list_exclusions(self.operator, self.state, nodes) or {}

    def judge_nodes(self, neighbours: Iterable[Any] = ()) -> Findings:
        """Return the findings on a server's members. A peer judges these neighbours instead."""
        standings = self._standings
        if standings is None or self.state is not self._own_state or may_change_in_absence(self.operator):
            standings = self._standings = Standings()
            standings.update(self.evidence, list_exclusions(self.operator, self.state) or {}, self.evidence)
        doubt, warning = self._find_loss_doubt()
        excluded, accused, unusual = map(
            self._select_judged, (standings.excluded, standings.suspects, standings.unusual)
        )
        for node in list(accused):
            if not is_credible(suspects.get_source(self.evidence[node]), bool(doubt)):
                del accused[node]
        named = [node for node in self._senders if node in accused or node in unusual]
        validation = warning if self.operator.needs_server_loss else None
        basis = self._make_basis(named, doubt)
        return Findings(excluded, accused if standings.is_compared else None, unusual, validation, basis)

    def list_trusted(self) -> tuple[Any, ...] | None:
        """Return the trusted nodes for a report; None if there are none, and the aggregator could not use any."""
        if not self.trusted and not can_trust(self.operator):
            return None
        return tuple(sorted(self.trusted, key=node_sort_key))

    def log_once(self, kind: str, level: int, line: str, subject: Any = None) -> None:
        """Log a line, unless one of its kind was logged for this subject, or for many others."""
        subjects = self._logged_subjects.get(kind, ())
        if subject not in subjects and len(subjects) < MAX_LOGGED_SUBJECTS:
            self._logged_subjects = {**self._logged_subjects, kind: (*subjects, subject)}
            self.log_round(level, line)

    def log_round(self, level: int, line: str) -> None:
        self._log(level, sanitize_line(f"round {self.round_index + 1}: {line}"))

    def _find_loss_doubt(self) -> tuple[str, str]:
        """Return why the validation loss accuses nobody, and a warning about it. Each may be ""."""
        if self._loss_check.is_wrong:
            return WRONG, self._loss_check.warning
        warning = report_server_loss(self.operator, self.state).warning
        if warning:
            return UNSUITABLE, warning
        return "", self._loss_check.warning or self._loss_check.describe_rounding()

    def _make_basis(self, named: Sequence[Any], doubt: str) -> Basis:
        index, step = self._step
        basis = step.copy() if index == self.round_index else Basis()
        if _is_plain_mean(self.operator):
            basis["f"] = 0
        elif self.f or self.operator.made_for is not None:  # a rule such as the median needs no f
            basis["f"] = int(self.round_f)
        if self.raised_f:
            basis["is_raised"] = True
        if self.host.name and self.operator.parts[-1].declare_traits().raises_f:
            basis["host"] = self.host.name
        first, latest, *_ = report_server_loss(self.operator, self.state)
        if first is not None and latest is not None and math.isfinite(first + latest):
            basis["first_loss"] = float(first)
            basis["is_loss_of_sites"] = False  # a host with validators, or a peer, corrects it
            basis["loss"] = float(latest)
        if doubt:
            basis["doubt"] = doubt
        if "loss" not in basis and suspects.lacks_agreement(self.evidence):
            basis["lacks_agreement"] = True
        if named:
            basis["sources"] = {str(node): suspects.get_source(self.evidence[node]) for node in named}
        return basis

    def _select_judged(self, reasons: dict[Any, str]) -> dict[Any, str]:
        if self.members is None and not self.trusted:
            return reasons.copy()
        members = reasons if self.members is None else self.members
        return {node: reason for node, reason in reasons.items() if node in members and node not in self.trusted}

    def _log_changes(self, earlier: Mapping[Any, Exclusion], current: Mapping[Any, Exclusion], first: Any) -> None:
        """Log each exclusion and return. Once they prove brief, they are weak evidence, and get a lower level."""
        for node in sorted(earlier.keys() ^ current.keys(), key=node_sort_key):
            change = f"is excluded: {current[node].reason}" if node in current else "is no longer excluded"
            line = f"node {node} {change}"
            if node in current and len(self._quiet_nodes) >= MAX_LOGGED_RETURNS:
                self._quiet_nodes |= {node}
            level = self.host.exclusion_levels[node in self._quiet_nodes]
            if self.neutral == "own":  # no warning, since each neighbour would repeat it
                level = min(level, INFO)
                line = f"at node {first}, {line}"
            self.log_round(level, line)
        if returned := earlier.keys() - current.keys():
            self._quiet_nodes |= returned

    def _log(self, level: int, line: str) -> None:
        getLogger(self.host.logger).log(level, "%s", line)


def node_sort_key(node: Any) -> tuple[bool, Any]:
    """Return the key that sorts nodes: numbers first, then names."""
    return isinstance(node, str), node


def can_trust(operator: Operator) -> bool:
    """Return whether every stage of an aggregator leaves the updates of trusted nodes as they are."""
    return all(TRUSTED in get_declared_extras(stage) for stage in operator.parts)


def check_trusted(operator: Operator, trusted: Collection[Any], excluded: Collection[Any] = ()) -> None:
    """Raise SpecError if the aggregator would ignore `trusted_nodes`, or a node is also excluded."""
    if trusted and not can_trust(operator) and not _is_plain_mean(operator):
        raise SpecError(f"{operator} treats all nodes alike: remove trusted_nodes, or use 'auto' alone, with a server")
    for node in set(trusted).intersection(excluded):
        raise SpecError(f"node {node} is in trusted_nodes and in exclude_nodes: remove it from one of them")


def _inspect_step(result: Aggregation, updates: Observation | None) -> Basis:
    basis = Basis()
    if result.votes:
        basis["updates"] = int(result.n)
        basis["votes"] = int(result.votes)
    if updates is not None and (identical := count_identical(updates.sample)):
        basis["identical"] = identical
    has_zero_updates = updates is not None and updates.sample.any() and not updates.sample.any(1).all()
    if result.votes or has_zero_updates:  # only then is the aggregate worth reading
        arrays = result.value.values() if isinstance(result.value, Mapping) else [result.value]
        if not any(array.any() for array in arrays):
            basis["is_zero"] = True
    return basis


def _is_plain_mean(operator: Operator) -> bool:
    return [stage.name for stage in operator.parts] == ["mean"]
