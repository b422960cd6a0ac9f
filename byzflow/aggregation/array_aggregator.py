"""The host of a receiver whose senders send tensors, arrays or state dicts: `RobustServer`, or a peer's mixer."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from dataclasses import replace
from logging import WARNING, getLogger
from typing import Any, ClassVar

from byzflow.aggregation.choice import DEFAULT_NUM_ROUNDS
from byzflow.aggregation.declared_sizes import check_sizes
from byzflow.aggregation.model_origin import ModelOrigin
from byzflow.aggregation.participation import MIN_ASKED, NO_MAJORITY
from byzflow.aggregation.receiver import Receiver, Step
from byzflow.aggregation.sent_updates import SentUpdates, describe_form, make_zero_update, make_zeros_of_form
from byzflow.aggregation.tolerance import Tolerance
from byzflow.common.attributes import StoredPart
from byzflow.common.name_lists import node_sort_key
from byzflow.errors import RowsError, SpecError
from byzflow.records.record import RoundRecord
from byzflow.registry.auto import USE_AUTO, describe_choice, replace_auto


class ArrayAggregator(StoredPart):
    """Counts the members, decodes their updates, and returns each result in the form of one update."""

    STORED: ClassVar = {
        "structure": "structure",
        "course": "course",
        "members": "members",
        "last_value": "last_value",
        "form": "form",
    }
    structure = ""
    """That of an update, once more than f senders have agreed on it."""
    course: Mapping[str, Any] = {}
    """What `ModelOrigin` remembers of the rounds without `start`."""
    members = frozenset[Any]()
    """All senders so far, if a fifth of them is tolerated."""
    last_value: Any = None
    form = ""
    """That of the last result before a resume, as JSON."""

    def __init__(
        self,
        rule: Tolerance,
        sizes: Mapping[Any, float] | None = None,
        buffer_names: Sequence[str | int] | None = None,
        **options: Any,
    ) -> None:
        self.rule = rule
        self.sizes = sizes
        self.buffer_names = buffer_names
        self.receiver = Receiver.from_rule(rule, **options)

    def check_options(self, has_pool: bool) -> None:
        """Raise SpecError if the aggregator needs an option that is missing, or would ignore one."""
        receiver = self.receiver
        if receiver.operator.needs_server_update:
            problem = f"{receiver.operator} needs an update of the server, which {receiver.host.name} lacks"
            raise SpecError(f"{problem}: use 'auto'")
        receiver.check_options(has_pool)
        if self.sizes is not None:
            check_sizes(self.sizes, receiver.operator, receiver.f)

    def describe_operator(self) -> str:
        rule = self.rule
        return str(replace_auto(rule.aggregator, rule.policy, 1) if rule.chooses_f else self.receiver.operator)

    def log_choice(self) -> None:
        if self.rule.policy.rule:
            getLogger("byzflow").info("%s", describe_choice(self.describe_operator()))

    def describe_form(self) -> str:
        return self.form if self.last_value is None else json.dumps(describe_form(self.last_value))

    def aggregate(self, updates: Mapping[Any, Any], start: Any) -> tuple[Any, RoundRecord]:
        """Return the value and the record of a round, as in `RobustServer.aggregate`."""
        receiver = self.receiver
        senders = sorted(updates, key=node_sort_key)
        ordered = {node: updates[node] for node in senders}
        self._count_members(senders)
        sent = self._decode(ordered, start)
        origin = None
        if start is None and receiver.f:
            origin = ModelOrigin(sent, receiver, self.rule.aggregator, self.course)
            if origin.start is not None:
                sent = self._decode(ordered, origin.start)
        step, record = receiver.run_round(sent)
        value = self._encode(sent, step, record.problem)
        self.last_value = value.copy() if isinstance(value, dict | list) else value  # the app may change its entries
        self.structure = sent.structure
        self.course = {} if origin is None else origin.remember(value)
        sizes = dict(zip(senders, sent.list_sizes(senders), strict=False))
        return value, replace(record, connected=tuple(senders), sizes=sizes)

    def _count_members(self, senders: Sequence[Any]) -> None:
        """Count the members, from which the receiver chooses the round's f."""
        receiver = self.receiver
        rule = self.rule
        asked = len(senders)
        members = self.members
        if rule.tolerates_fifth and not members.issuperset(senders):
            members = members.union(senders)
        known = len(receiver.effects) + sum(node not in receiver.effects for node in senders)
        count = max(known, len(members), len(self.sizes or ()))
        has_had_majority = receiver.round_index > 0 and receiver.f > 0  # then the others have only dropped out
        if rule.chooses_f and count < MIN_ASKED and not has_had_majority:
            self.tolerate_nobody()
            receiver.log.log_once("no majority", WARNING, NO_MAJORITY)
        elif rule.chooses_f:
            if not receiver.round_index:
                self._check_first_round(asked)
            receiver.choose_f(asked, count, DEFAULT_NUM_ROUNDS, min_f=receiver.f)  # a loop may omit its dropouts
            prefix = f"round {receiver.round_index + 1}"
            receiver.log.log_tolerance(rule, receiver.f, asked, count, DEFAULT_NUM_ROUNDS, prefix)
        self.members = members
        receiver.record_sampling(asked, count)

    def tolerate_nobody(self) -> None:
        """Choose f = 0, for fewer than three members. Raises RowsError if the aggregator needs more even then."""
        operator, f = self.rule.choose_operator(0)
        if operator.min_senders >= MIN_ASKED:
            raise RowsError(f"{operator} needs {operator.min_senders} senders: add senders, or {USE_AUTO}")
        self.receiver.operator = operator
        self.receiver.f = f

    def _check_first_round(self, asked: int) -> None:
        rule = self.rule
        if asked < MIN_ASKED:
            raise RowsError(f"the first round needs {MIN_ASKED} of the senders in sizes, got {asked}: add senders")
        if rule.tolerates_fifth:
            operator, f = rule.choose_operator(rule.choose_f(asked, asked, DEFAULT_NUM_ROUNDS))
            if asked < (required := rule.count_required(f)):
                remedy = f"add senders, give a lower f, or {USE_AUTO}"
                raise RowsError(f"{operator} needs {required} senders to tolerate a fifth, got {asked}: {remedy}")

    def _decode(self, updates: Mapping[Any, Any], start: Any) -> SentUpdates:
        sent = SentUpdates(updates, self.structure, self.receiver, start, self.sizes)
        sent.separate_buffers(self.buffer_names, bool(self.receiver.f) and self.rule.policy.statistics != "median")
        return sent

    def _encode(self, sent: SentUpdates, step: Step | None, problem: str) -> Any:
        """Return the result in the form of one update. Raises RowsError if no round has shown that form."""
        if step is not None:
            return sent.restore(step.result.value, step.statistics, step.counted_models)
        if self.structure and sent.start:
            return sent.restore_form(sent.start)
        if self.last_value is not None:
            return make_zero_update(self.last_value)
        if self.structure and sent.template is not None:
            return make_zero_update(sent.template)
        if self.form:
            return make_zeros_of_form(*json.loads(self.form))
        raise RowsError(problem)
