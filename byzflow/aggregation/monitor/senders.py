"""A receiver's answer for each sender: excluded, suspect or unusual. No aggregator reads it."""

import math
import zlib
from collections.abc import Iterable, Mapping, Sequence
from logging import WARNING
from typing import Any, NamedTuple

from byzflow.aggregation.memory import absent_senders
from byzflow.aggregation.memory.exclusion import (
    list_damped,
    list_exclusions,
    list_harmful,
    may_change_in_absence,
    report_server_loss,
    report_state,
)
from byzflow.aggregation.monitor import suspects
from byzflow.aggregation.monitor.long_updates import track_long_updates
from byzflow.aggregation.monitor.update_warnings import Observation, UpdateWarnings, count_identical
from byzflow.aggregation.receiver_view import ReceiverView
from byzflow.aggregation.rules.trusted_nodes import can_trust, is_plain_mean
from byzflow.aggregation.sender_history import declares_history
from byzflow.aggregation.state import update_table
from byzflow.engine.declared_state import Exclusion
from byzflow.engine.result import Aggregation
from byzflow.records.record import Basis
from byzflow.verdicts.evidence import FILTERED, SENTENCES, Source, is_credible
from byzflow.verdicts.protection import UNSUITABLE, WRONG
from byzflow.verdicts.rounds import MIN_COMPARED_ROUNDS


class Findings(NamedTuple):
    """The fields of a `RoundRecord` that judge its senders."""

    excluded: dict[Any, str]
    suspects: dict[Any, str] | None
    unusual: dict[Any, str]
    validation: str | None
    basis: Basis


class Standings:
    """The reason for each sender that is excluded, suspect or unusual. It lasts while the sender is absent."""

    def __init__(self) -> None:
        self.excluded: dict[Any, str] = {}
        self.suspects: dict[Any, str] = {}
        self.unusual: dict[Any, str] = {}
        self.is_compared = False

    def update(self, nodes: Iterable[Any], exclusions: Mapping[Any, Exclusion], evidence: Mapping[Any, Any]) -> None:
        for node in nodes:
            for reasons in self.excluded, self.suspects, self.unusual:
                reasons.pop(node, None)
            state = evidence.get(node, {})
            self.is_compared |= state.get("rounds", 0) >= MIN_COMPARED_ROUNDS
            if state.get("is_suspect"):
                self.suspects[node] = state["evidence"]
            elif state.get("note"):
                self.unusual[node] = state["note"]
        self.excluded |= {node: exclusion.reason for node, exclusion in exclusions.items()}


class Monitor:
    """Compares a sample of each round's updates. Its evidence is a part of the receiver's state."""

    _standings: Standings | None = None  # of the state that the receiver owns
    _senders: Sequence[Any] = ()  # of the last round
    _step: tuple[int, Basis] = (-1, Basis())  # the index of the last round with a result, and the facts of its step

    def __init__(self) -> None:
        self._warnings = UpdateWarnings()

    def observe_round(
        self,
        receiver: ReceiverView,
        result: Aggregation,
        senders: Sequence[Any],
        exclusions: Mapping[Any, Exclusion] | None,
        updates: Observation | None,
    ) -> Mapping[Any, Any]:
        """Return the evidence after a round, whose aggregator's state the receiver has stored."""
        evidence = get_evidence(receiver.state)
        doubt, warning = _find_loss_doubt(receiver)
        if warning:
            receiver.log.log_once(doubt, WARNING, warning)
        self._step = receiver.round_index, _inspect_step(receiver, result, senders, updates)
        self._senders = senders
        if updates is not None and not receiver.is_outvoted:  # beside such a majority, the honest would stand out
            judged = _compare_updates(receiver, senders, exclusions, updates, doubt)
            if can_trust(receiver.operator):
                distances = (
                    {} if result.distances is None else dict(zip(senders, result.distances.tolist(), strict=True))
                )
                if norms := track_long_updates(updates, distances, judged):
                    self._step[1].update({"norms": norms, "host": receiver.host.name})
            evidence = update_table(evidence, judged)
            absent_senders.shorten_evidence(evidence, len(senders))
            frozen = {name: [senders[row] for row in rows] for name, rows in result.frozen}
            facts = receiver.operator, receiver.round_f, updates, frozen, result.value, receiver.host
            for line in self._warnings.list_warnings(*facts):
                receiver.log.write(WARNING, line)
        if self._standings is not None:
            self._standings.update(senders, exclusions or {}, evidence)
            if exclusions is None:  # an app may have changed its aggregator
                self._standings.excluded.clear()
        return evidence

    def forget_standings(self) -> None:
        self._standings = None

    def judge_nodes(self, receiver: ReceiverView) -> Findings:
        """Return the findings on all members, also on those that were not asked."""
        operator = receiver.operator
        evidence = get_evidence(receiver.state)
        standings = self._standings
        if standings is None or not receiver.owns_state or may_change_in_absence(operator):
            standings = self._standings = Standings()
            standings.update(evidence, list_exclusions(operator, receiver.state) or {}, evidence)
        doubt, warning = _find_loss_doubt(receiver)
        excluded = _select_judged(receiver, standings.excluded)
        accused = _select_judged(receiver, standings.suspects)
        unusual = _select_judged(receiver, standings.unusual)
        for node in list(accused):
            if not is_credible(suspects.get_source(evidence[node]), bool(doubt)):
                del accused[node]
        basis = self._make_basis(receiver, doubt)
        if named := [node for node in self._senders if node in accused or node in unusual]:
            basis["sources"] = {str(node): suspects.get_source(evidence[node]) for node in named}
        validation = warning if operator.needs_server_loss else None
        return Findings(excluded, accused if standings.is_compared else None, unusual, validation, basis)

    def state_dict(self) -> dict[str, Any]:
        return {"senders": list(self._senders), "warnings": self._warnings.state_dict()}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        self._senders = state["senders"]
        self._warnings.load_state_dict(state["warnings"])

    def _make_basis(self, receiver: ReceiverView, doubt: str) -> Basis:
        operator = receiver.operator
        index, step = self._step
        basis = step.copy() if index == receiver.round_index else Basis()
        if is_plain_mean(operator):
            basis["f"] = 0
        elif receiver.f or operator.made_for is not None:  # a rule such as the median needs no f
            basis["f"] = int(receiver.round_f)
        if receiver.raised_f:
            basis["is_raised"] = True
        if receiver.host.name and operator.parts[-1].declare_traits().raises_f:
            basis["host"] = receiver.host.name
        first, latest, *_ = report_server_loss(operator, receiver.state)
        if first is not None and latest is not None and math.isfinite(first + latest):
            basis["first_loss"] = float(first)
            basis["loss"] = float(latest)
            basis["is_loss_of_sites"] = False
        if doubt:
            basis["doubt"] = doubt
        if "loss" not in basis and suspects.lacks_agreement(get_evidence(receiver.state)):
            basis["lacks_agreement"] = True
        return basis


def get_evidence(state: Mapping[str, Any]) -> Mapping[Any, Any]:
    """Return the monitor's part of a receiver's state."""
    evidence: Mapping[Any, Any] = state.get(suspects.STATE_KEY, {})
    return evidence


def _compare_updates(
    receiver: ReceiverView,
    senders: Sequence[Any],
    exclusions: Mapping[Any, Exclusion] | None,
    updates: Observation,
    doubt: str,
) -> dict[Any, Any]:
    operator = receiver.operator
    state = receiver.state
    damped = list_damped(operator, state, senders)
    level = receiver.host.exclusion_levels[0]
    for node in damped:
        receiver.log.log_once("damped", level, f"node {node} is unusual: {SENTENCES[Source.DRIFT]}", node)
    # An aggregator with a history of ranks may exclude nobody, so the monitor judges the directions itself.
    screened = None if declares_history(operator) else exclusions
    validation = report_server_loss(operator, state)._replace(warning=doubt)
    ratings = suspects.Ratings(receiver.round_f, damped, list_harmful(operator, state, senders))
    checksums = [zlib.crc32(model.data) for model in updates.models]
    claims = updates.sizes, updates.losses, screened, checksums, receiver.trusted, validation, ratings
    return suspects.judge_updates(
        updates.sample, updates.senders, get_evidence(state), *claims, updates.models, updates.test_losses
    )


def _find_loss_doubt(receiver: ReceiverView) -> tuple[str, str]:
    """Return why the validation loss accuses nobody, and a warning about it. Each may be ""."""
    check = receiver.loss_check
    if check.is_wrong:
        return WRONG, check.warning
    warning = report_server_loss(receiver.operator, receiver.state).warning
    if warning:
        return UNSUITABLE, warning
    return "", check.warning or check.describe_rounding()


def _select_judged(receiver: ReceiverView, reasons: dict[Any, str]) -> dict[Any, str]:
    if receiver.members is None and not receiver.trusted:
        return reasons.copy()
    members = reasons if receiver.members is None else receiver.members
    return {node: reason for node, reason in reasons.items() if node in members and node not in receiver.trusted}


def _inspect_step(
    receiver: ReceiverView, result: Aggregation, senders: Sequence[Any], updates: Observation | None
) -> Basis:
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
    if dropped := {str(senders[row]): f"{stage} {FILTERED}" for stage, rows in result.dropped for row in rows}:
        basis["dropped"] = dropped
    result_loss = report_state(receiver.operator, receiver.state).result_loss
    if result_loss is not None and math.isfinite(result_loss):
        basis["next_loss"] = float(result_loss)
    if receiver.is_outvoted:
        basis["is_outvoted"] = True
    return basis
