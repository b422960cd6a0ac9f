"""The host of a receiver whose senders send tensors, arrays or state dicts: `RobustServer`, or a peer's mixer."""

import json
from collections.abc import Mapping, Sequence
from dataclasses import replace
from logging import getLogger
from typing import Any, ClassVar

from byzflow.aggregation.array_host.sent_updates import (
    PASS_START,
    SentUpdates,
    describe_form,
    make_zero_update,
    make_zeros_of_form,
)
from byzflow.aggregation.declared_sizes import check_sizes
from byzflow.aggregation.participation import MIN_ASKED
from byzflow.aggregation.round.receiver import Receiver, RoundFacts, Step
from byzflow.aggregation.rules.choice import DEFAULT_NUM_ROUNDS
from byzflow.aggregation.rules.tolerance import Tolerance
from byzflow.common.attributes import StoredPart
from byzflow.common.text.name_lists import node_sort_key
from byzflow.errors import ByzflowError, RowsError, SpecError
from byzflow.records.record import RoundRecord
from byzflow.registry.auto import USE_AUTO, describe_choice, replace_auto


class ArrayAggregator(StoredPart):
    """Counts the members, decodes their updates, and returns each result in the form of one update."""

    STORED: ClassVar = {
        "structure": "structure",
        "members": "members",
        "last_value": "last_value",
        "form": "form",
    }
    structure = ""
    """That of an update, once more than f senders have agreed on it."""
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
        server_loss: Any = None,
        **options: Any,
    ) -> None:
        self.rule = rule
        self.sizes = sizes
        self.buffer_names = buffer_names
        self.server_loss = server_loss
        self.receiver = Receiver.from_rule(rule, **options)

    def check_options(self, has_pool: bool) -> None:
        """Raise SpecError if the aggregator needs an option that is missing, or would ignore one."""
        receiver = self.receiver
        if receiver.operator.needs_server_update:
            problem = f"{receiver.operator} needs an update of the server, which {receiver.host.name} lacks"
            raise SpecError(f"{problem}: use 'auto'")
        receiver.check_options(self.server_loss, has_pool)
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

    def aggregate(self, updates: Mapping[Any, Any], start: Any, round_index: int) -> tuple[Any, RoundRecord]:
        """Return the value and the record of a round, as in `RobustServer.aggregate`. A refusal changes no state."""
        receiver = self.receiver
        senders = sorted(updates, key=node_sort_key)
        members = self.members
        earlier_choice = receiver.operator, receiver.f
        try:
            self._count_members(senders, round_index)
            ordered = {node: updates[node] for node in senders}
            sent = SentUpdates(ordered, self.structure, receiver, self.server_loss, start, self.sizes)
            sent.separate_buffers(self.buffer_names, bool(receiver.f) and self.rule.policy.statistics != "median")
            step, record = receiver.run_round(sent, RoundFacts(round_index, server_loss=self.server_loss))
            value = self._encode(sent, step, record.problem)
        except ByzflowError:
            self.members = members
            receiver.use_operator(*earlier_choice)
            raise
        self.last_value = value.copy() if isinstance(value, dict | list) else value  # the app may change its entries
        self.structure = sent.structure
        sizes = dict(zip(senders, sent.list_sizes(senders), strict=False))
        return value, replace(record, connected=tuple(senders), sizes=sizes)

    def _count_members(self, senders: Sequence[Any], round_index: int) -> None:
        """Count the members, from which the receiver chooses the round's f."""
        receiver = self.receiver
        rule = self.rule
        asked = len(senders)
        members = self.members
        if rule.tolerates_fifth and not members.issuperset(senders):
            members = members.union(senders)
        known = len(receiver.effects) + sum(node not in receiver.effects for node in senders)
        count = max(known, len(members), len(self.sizes or ()))
        has_had_majority = round_index > 0 and receiver.f > 0  # then the others have only dropped out
        if rule.chooses_f and count < MIN_ASKED and not has_had_majority:
            unprotected = "f=0" if self.server_loss is None else f"f=0 without {receiver.host.loss_option}"
            raise RowsError(
                f"without f, a majority needs {MIN_ASKED} senders, got {count}: if more will come, pass f=1 to "
                f"{receiver.host.name}; otherwise {unprotected}, which tolerates no faulty sender"
            )
        if rule.chooses_f:
            if not round_index:
                self._check_first_round(asked)
            receiver.choose_f(asked, count, DEFAULT_NUM_ROUNDS, min_f=receiver.f)  # a loop may omit its dropouts
            prefix = f"round {round_index + 1}"
            receiver.log.log_tolerance(rule, receiver.f, asked, count, DEFAULT_NUM_ROUNDS, prefix)
        self.members = members
        receiver.record_sampling(asked, count)

    def _check_first_round(self, asked: int) -> None:
        rule = self.rule
        if asked < MIN_ASKED:
            raise RowsError(f"the first round needs {MIN_ASKED} of the senders in sizes, got {asked}: add senders")
        if rule.tolerates_fifth:
            operator, f = rule.choose_operator(rule.choose_f(asked, asked, DEFAULT_NUM_ROUNDS))
            if asked < (required := rule.count_required(f)):
                remedy = f"add senders, give a lower f, or {USE_AUTO}"
                raise RowsError(f"{operator} needs {required} senders to tolerate a fifth, got {asked}: {remedy}")

    def _encode(self, sent: SentUpdates, step: Step | None, problem: str) -> Any:
        """Return the result in the form of one update. Raises RowsError if "no change" has no known value."""
        if step is not None:
            return sent.restore(step.result.value, step.statistics, step.counted_models)
        if not sent.has_origin:
            raise RowsError(f"{problem}, and a zero would erase whole models: {PASS_START}")
        if self.structure and sent.start:
            return sent.restore_form(sent.start)
        if self.last_value is not None:
            return make_zero_update(self.last_value)
        if self.structure and sent.template is not None:
            return make_zero_update(sent.template)
        if self.form:
            return make_zeros_of_form(*json.loads(self.form))
        raise RowsError(problem)
