"""The receiver of a round's updates. Every server and peer holds one, and only decodes, counts and encodes."""

import math
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from copy import copy
from dataclasses import dataclass
from functools import partial
from logging import INFO, WARNING
from typing import TYPE_CHECKING, Any, ClassVar, NamedTuple, Self, final

import numpy as np
from torch import Tensor

from byzflow.aggregation.arrays.common_numbers import Restore, restore_equal
from byzflow.aggregation.arrays.model_arrays import is_floating
from byzflow.aggregation.memory import absent_senders
from byzflow.aggregation.memory.exclusion import list_exclusions, report_state
from byzflow.aggregation.monitor.neighbours import NeighbourMonitor
from byzflow.aggregation.monitor.sample import sample_updates
from byzflow.aggregation.monitor.senders import Findings, Monitor, get_evidence
from byzflow.aggregation.monitor.suspects import STATE_KEY as EVIDENCE_KEY
from byzflow.aggregation.monitor.update_warnings import Observation
from byzflow.aggregation.participation import aggregate_round, count_largest_minority
from byzflow.aggregation.receiver_log import ReceiverLog
from byzflow.aggregation.receiver_view import ReceiverView
from byzflow.aggregation.round.heads import HEADS, check_heads, list_unlearned, make_head_extras
from byzflow.aggregation.round.loss_calls import LossCalls
from byzflow.aggregation.round.running_statistics import RunningStatistics
from byzflow.aggregation.round.updates import Arrays, Changes, RoundUpdates
from byzflow.aggregation.rules.stages import list_stages
from byzflow.aggregation.rules.tolerance import Tolerance
from byzflow.aggregation.rules.trusted_nodes import (
    TRUSTED,
    TRUSTED_NORMS,
    can_trust,
    check_trusted,
    has_norms,
    read_trusted_norms,
)
from byzflow.aggregation.state import copy_tables, pack_tables, state_to_extras, unpack_tables, update_state
from byzflow.aggregation.validation.server_loss import (
    MAP_LOSSES,
    MAX_VALIDATED,
    SERVER_LOSS,
    Loss,
    LossCheck,
    check_max_validated,
    check_server_loss,
)
from byzflow.common.arrays.name_patterns import list_patterns
from byzflow.common.attributes import StoredPart
from byzflow.common.text.name_lists import node_sort_key
from byzflow.engine.declared_state import Exclusion, get_sender_state
from byzflow.engine.result import Aggregation
from byzflow.errors import ArgumentError, ByzflowError, CheckpointError, NotEnoughSenders, RowsError
from byzflow.operators import Operator
from byzflow.records.record import RoundRecord
from byzflow.registry.auto import list_server_state, skip_filters
from byzflow.registry.plugins import is_built_in
from byzflow.registry.policies import describe_change
from byzflow.rows import MAX_MAGNITUDE
from byzflow.verdicts.hosts import RoundHost

if TYPE_CHECKING:
    from byzflow.aggregation.contributions import Part, Sums

FEDERATION = RoundHost()
CONTRIBUTIONS = "contributions"


class RoundFacts(NamedTuple):
    """What a host knows of one round besides its updates."""

    round_index: int
    """Its number, from 0."""
    members: Collection[Any] | None = None
    """The current nodes, if nodes join and leave. A memory such as momentum drops those that left long ago."""
    server_loss: Any = None
    """The user's function, or its name on the pool."""
    needs_audit: bool = True
    """Whether to compute the senders' weights, and to monitor their updates."""


@dataclass(frozen=True)
class Step:
    """What a host applies to its model after a round."""

    result: Aggregation
    """Its `value` is the aggregate of the weights."""
    statistics: Changes
    """The changes of BatchNorm's statistics that replace their medians."""
    counted_models: Sequence[Arrays]
    """The next model keeps each number on which all of these agree."""
    restore_common: Restore
    """Does so for one array. It does not hold `result`, so a host can free the aggregate array by array."""
    observation: Observation | None


def _restore_common(models: Sequence[Arrays], f: int, name: Any, array: Any) -> None:
    """Give an array of the next model its common numbers. More than f of the models must have that array."""
    arrays = [model[name] for model in models if name in model]
    if len(arrays) > f and arrays[0].dtype == array.dtype:
        restore_equal(array, arrays)


@final
class Receiver(StoredPart):
    """The aggregator of one server or peer, its f, and all that it remembers of the senders.

    Only the receiver assigns its attributes, which `tests/core/test_layout.py` enforces.

    Attributes
    ----------
    rule : chooses `operator` and `f` for each round; None if they are fixed.
    f, raised_f : the f from which each round starts, and that of the latest round if the aggregator has raised it.
    state : the memory. A round changes only its own senders' entries, in place. It first copies a state that was
        loaded, or that `share_state` has returned. Keys with a space are no extras of the aggregator.
    trusted : the norm up to which each of `trusted_nodes` is trusted; Inf without a bound.
    heads : the patterns of the arrays that single sites train; None if the aggregator infers them.
    pool : with a loss, a `LossPool` computes it. Without one, a `RoundPool` aggregates.
    sums : each sender's updates as they counted, if the host keeps contributions.
    neighbours : only a peer has it. The first sender of its rounds is the peer itself.
    """

    STORED: ClassVar = {
        "operator": "operator",
        "f": "f",
        "raised_f": "raised_f",
        "max_faulty": "_max_faulty",
        "members": "_members",
    }

    def __init__(
        self,
        operator: Operator,
        f: int = 0,
        *,
        rule: Tolerance | None = None,
        host: RoundHost = FEDERATION,
        is_peer: bool = False,
        max_validated: int | None = None,
        trusted: Collection[Any] = (),
        heads: Sequence[str] | None = None,
        pool: Any = None,
        format_line: Callable[[str], str] = str,
        is_silent: bool = False,
        contributions: bool | None = None,
    ) -> None:
        self.operator = operator
        self.f = f
        self.raised_f = 0
        self.rule = rule
        self.host = host
        self.max_validated = max_validated
        self.trusted = read_trusted_norms(trusted, trusted)
        self.heads = None if heads is None else list_patterns(HEADS, heads)
        self.pool = pool
        self.contributions = contributions
        self.sums: Sums | None = None
        if contributions:
            from byzflow.aggregation.contributions import Sums

            self.sums = Sums()
        self.state: dict[str, Any] = {}
        self.log = ReceiverLog(host, format_line, is_silent)
        self.neighbours = NeighbourMonitor() if is_peer else None
        self._monitor = Monitor()
        self._loss_check = LossCheck(host.loss_option)
        self._members: Collection[Any] | None = None  # these three are those of the latest round
        self._has_loss = False
        self.needs_audit = True
        self._own_state: dict[str, Any] | None = None
        self._parts: list[Part] = []  # this round's calls, until `sums` has them
        self._max_faulty = 0  # of all members, if the aggregator judges this round as a sample of them

    @classmethod
    def from_rule(cls, rule: Tolerance, **options: Any) -> Self:
        return cls(*rule.choose_operator(rule.first_f), rule=rule, **options)

    def check_options(self, server_loss: Any, has_pool: bool, excluded: Collection[Any] = ()) -> None:
        """Raise SpecError if the aggregator needs an option that is missing, or would ignore one."""
        check_server_loss(self.operator, server_loss, has_pool=has_pool, option=self.host.loss_option)
        check_max_validated(self.operator, self.max_validated)
        check_trusted(self.operator, self.trusted, excluded)
        check_heads(self.operator, self.heads)
        if not isinstance(self.contributions, bool | None):
            raise ArgumentError(f"contributions must be True or False, got {self.contributions!r:.80}")
        if self.sums is not None:
            self.sums.check_aggregator(self.operator)

    def use_pool(self, pool: Any) -> None:
        self.pool = pool

    def choose_f(self, asked: int, members: int, rounds: int, min_f: int = 0) -> None:
        """Choose the aggregator of a round that asks so many of the members. A fifth is at least `min_f`.

        It comes before `run_round`, because a host needs f to wait for replies, and to decode them.
        """
        if self.rule is None:
            return
        f = self.rule.choose_f(asked, members, rounds)
        if self.rule.tolerates_fifth:
            f = max(f or 0, min_f)
        self.operator, self.f = self.rule.choose_operator(f)
        self.raised_f = 0

    def use_operator(self, operator: Operator, f: int) -> None:
        """Aggregate with a host's own choice, until `choose_f` makes another."""
        self.operator = operator
        self.f = f

    def override_f(self, f: int) -> None:
        """Use an app's f, also in place of one that the latest round has raised."""
        self.f = f
        self.raised_f = 0

    def record_sampling(self, asked: int, members: int) -> None:
        """Prepare a round that asks so many of the members."""
        is_judged = asked < members and self.operator.parts[-1].declare_traits().judges_samples
        self._max_faulty = count_largest_minority(members) if is_judged else 0

    def run_round(self, updates: RoundUpdates, facts: RoundFacts) -> tuple[Step | None, RoundRecord]:
        """Turn the updates into a step, and judge their senders. Without a step, the memory stays as it is.

        Two paths of a `Federation` differ. Lock-step aggregates many peers in one call (`lockstep_batches`), and then
        calls only `store_round`. With a pool, `aggregate_on_pool` has the aggregate before this runs.
        """
        self._begin_round(facts)
        self.raised_f = 0
        statistics = RunningStatistics(self.view, updates)
        self._parts = []
        try:
            result = self._aggregate(updates, statistics, facts.server_loss)
        except (NotEnoughSenders, RowsError) as error:
            return None, self.skip_round(updates, facts, error)
        divisors = self._undo_overshoot(result, updates.origin)
        if self.sums is not None:
            for name in self.sums.book_round(self._parts, updates, result.value, divisors, self.operator):
                self.log.log_once("no room", WARNING, f"contributions omit {name!r}, for which they have no room", name)
        _record_rejections(updates, result.rejected)
        accepted = [row for row in range(len(updates.senders)) if row not in result.rejected]
        exclusions = self._store_state(result.state, updates.senders)
        observation = updates.observe(accepted) if facts.needs_audit else None
        if evidence := self._monitor.observe_round(self.view(), result, updates.senders, exclusions, observation):
            self.state[EVIDENCE_KEY] = evidence
        record = self._make_record(updates, result, accepted)
        changes = statistics.finish_round(result)
        counted_models = self._list_counted_models(updates, result, record)
        restore_common = partial(_restore_common, counted_models, self.round_f)
        return Step(result, changes, counted_models, restore_common, observation), record

    def skip_round(self, updates: RoundUpdates, facts: RoundFacts, error: Exception) -> RoundRecord:
        """Return the record of a round in which the model stays as it is."""
        self._begin_round(facts)
        _record_rejections(updates, [row for row in range(len(updates.senders)) if updates.describe_fault(row)])
        return self._make_record(updates, None, (), updates.explain_failure(str(error)))

    def store_round(self, state: Mapping[str, Any], senders: Sequence[Any], facts: RoundFacts) -> None:
        """Store the aggregator's next state from a round that was aggregated elsewhere."""
        self._begin_round(facts)
        self._store_state(state, senders)

    def store_entries(self, entries: Mapping[str, Any]) -> None:
        """Add to the memory what was computed outside the aggregator's call, such as the state of a solver."""
        self.state = {**self.state, **entries}  # others may share the state, so it gets a new dict

    def forget_sender(self, node: Any) -> None:
        """Drop what the aggregator remembers of one sender."""
        self.state = copy_tables(self.state)  # others may share the state
        for name in get_sender_state(self.operator):
            self.state.get(name, {}).pop(node, None)

    def _begin_round(self, facts: RoundFacts) -> None:
        self.log.round_index = facts.round_index
        self._members = facts.members
        self._has_loss = facts.server_loss is not None
        self.needs_audit = facts.needs_audit

    def _aggregate(self, updates: RoundUpdates, statistics: RunningStatistics, server_loss: Any) -> Aggregation:
        """Call the aggregator. If it raises f, the rest of the round uses that."""
        view = self.view()
        loss_calls = LossCalls(view, server_loss, self.pool)
        extras = make_head_extras(view, updates)
        if server_loss is None or not updates.senders or not self.operator.needs_server_loss:
            extras |= self.collect_extras(updates.senders)
        else:
            extras |= self._prepare_validation(updates, statistics, loss_calls)
        if updates.start and updates.senders and skip_filters(self.operator).declare_traits().raises_f:
            extras["model_norm"] = _estimate_model_norm(updates)
            if server_loss is None:
                extras["statistics_norms"] = statistics.measure_norms()
        result = updates.aggregate(extras)
        self.raised_f = int(report_state(self.operator, result.state).raised_f)
        if self.raised_f:
            line = f"more than f={self.f} updates are far from the others, so each such round tolerates any minority"
            self.log.log_once("raised f", WARNING, f"{line}, here f={self.raised_f}")
        loss_calls.log_cost()
        return result

    def _prepare_validation(
        self, updates: RoundUpdates, statistics: RunningStatistics, loss_calls: LossCalls
    ) -> dict[str, Any]:
        """Return the extras with the loss. That loss first chooses the statistics of all candidate models."""
        updates.call_with_loss(statistics.validate_mean, lambda changes: updates.make_loss(loss_calls, changes)({}))
        changes = statistics.average_changes()
        extras = self.collect_extras(updates.senders, updates.make_loss(loss_calls, changes))
        if self.pool is not None and MAP_LOSSES in self.operator.accepts:
            make_model = updates.make_loss(lambda model: model, changes)
            extras[MAP_LOSSES] = lambda calls: loss_calls.compute_losses(call(make_model) for call in calls)
        return extras

    def collect_extras(self, senders: Sequence[Any], server_loss: Loss | None = None) -> dict[str, Any]:
        """Return the state, the trust and the loss as extras of a call whose rows come from these senders."""
        state = {name: value for name, value in self.state.items() if " " not in name}
        if unknown := state.keys() - self.operator.accepts:
            for name in unknown & list_server_state():  # a resumed "auto" may have lost its validation data
                del state[name]
        extras = state_to_extras(state, senders)
        if server_loss is not None:
            extras[SERVER_LOSS] = self._loss_check.wrap_loss(server_loss, self.operator)
        if self.max_validated is not None and MAX_VALIDATED in self.operator.accepts:
            extras[MAX_VALIDATED] = self.max_validated
        if self.trusted and TRUSTED in self.operator.accepts:
            extras[TRUSTED] = [node in self.trusted for node in senders]
            if has_norms(self.trusted):
                extras[TRUSTED_NORMS] = [self.trusted.get(node, 0.0) for node in senders]
        if self._max_faulty > self.f:  # this sample may have a faulty majority
            extras["max_faulty"] = self._max_faulty
            extras["list_absent_effects"] = partial(self._list_absent_effects, set(senders))
        return extras

    def _list_absent_effects(self, senders: Collection[Any]) -> list[float]:
        """Return those of the current members. A removed attacker must not fill the place of another."""
        effects = self.effects
        members = effects if self._members is None else self._members
        entries = (effects.get(node) for node in members if node not in senders)
        return [entry.item() for entry in entries if entry is not None]

    def aggregate_rows(self, rows: Any, missing: int, indices: Sequence[int] = (), **options: Any) -> Aggregation:
        """Call `aggregate_round`, on the pool if that has no losses to compute.

        `indices` are the places of these rows among the round's updates, unless they are all.
        """
        if self.sums is not None:
            self.sums.check_first_updates(rows, missing, self.f)
        is_local = self.pool is None or self._has_loss
        aggregate = aggregate_round if is_local else self.pool.aggregate_round
        try:
            result = aggregate(self.operator, rows, missing, f=self.f, audit=self.needs_audit, **options)
        except ByzflowError as error:
            if self.host.loss_option != SERVER_LOSS:  # a plugin knows only the name of its extra
                error.args = (str(error).replace(SERVER_LOSS, self.host.loss_option),)
            raise
        if self.sums is not None:
            self._parts.append((rows, result, indices or range(rows.n)))
        return result

    def _undo_overshoot(self, result: Aggregation, origin: Arrays) -> dict[Any, float]:
        """Undo the stretch in each nonnegative array that only it would make negative, such as Adam's moments.

        Return the divisor of each such array.
        """
        stretch = report_state(self.operator, result.state).stretch
        if stretch <= 1 or not origin:
            return {}
        divisors = {}
        for name, change in result.value.items():
            start = origin[name]
            if 0 in start.shape or start.min() < 0:
                continue
            is_overshot = (-change > start) & (-change / stretch <= start)
            if is_overshot.any():
                change /= stretch
                divisors[name] = stretch
        return divisors

    def _store_state(self, state: Mapping[str, Any], senders: Sequence[Any]) -> dict[Any, Exclusion] | None:
        """Store the aggregator's next state, log the changes, and return the exclusions among these senders."""
        earlier = self.list_exclusions(senders)
        if self.state is not self._own_state:
            self.state = copy_tables(self.state)
            self._monitor.forget_standings()
        others = {name: value for name, value in self.state.items() if " " in name}
        self.state = self._own_state = update_state(state, senders, self.state) | others
        absent_senders.shorten_state(self.operator, self.state, self.evidence, len(senders))
        if self._members is not None:
            absent_senders.drop_departed(self.operator, self.state, self._members)
        if self.operator.starts_from_own:
            absent_senders.drop_old_neighbours(self.operator, self.state)
        current = list_exclusions(self.operator, self.state, senders)
        if self.neighbours is None:
            self.log.log_exclusions(earlier, current or {})
        else:
            self.log.log_exclusions(earlier, current or {}, peer=senders[0])
            self.state |= self.neighbours.count_exclusions(self.view(), senders, current)
        return current

    def note_distant(self, senders: Iterable[Any], is_distant: Callable[[Any], bool]) -> None:
        """Note the excluded neighbours that are too far away for a lag. Call it before a round on a sparse graph."""
        if self.neighbours is not None and (entry := self.neighbours.find_distant(self.view(), senders, is_distant)):
            self.store_entries(entry)

    def judge_nodes(self, neighbours: Iterable[Any] = ()) -> Findings:
        """Return the findings on a server's members. A peer judges these neighbours instead."""
        view = self.view()
        if self.neighbours is not None and (findings := self.neighbours.judge_nodes(view, list(neighbours))):
            return findings
        return self._monitor.judge_nodes(view)

    def _make_record(
        self, updates: RoundUpdates, result: Aggregation | None, accepted: Sequence[int], problem: str = ""
    ) -> RoundRecord:
        senders = updates.senders
        facts = self.judge_nodes([*senders, *updates.missing])._asdict()
        if result is not None:
            facts["weights"] = _sum_by_sender(senders, result.weights, accepted)
            facts["distances"] = _sum_by_sender(senders, result.distances, accepted)
            facts["votes"] = result.votes
            has_majority = len(accepted) > 2 * self.round_f and not facts["basis"].get("is_zero")
            if has_majority and (unlearned := list_unlearned(self.view(), updates, result.frozen)):
                facts["basis"]["unlearned"] = unlearned
        if self.trusted or can_trust(self.operator):
            facts["trusted"] = tuple(sorted(self.trusted, key=node_sort_key))
        return RoundRecord(
            self.round_index,
            seconds=0.0,
            connected=tuple(dict.fromkeys([*senders, *updates.rejected, *updates.missing])),
            operator=str(self.operator),
            rejected=updates.rejected,
            missing=tuple(updates.missing),
            problem=problem,
            **facts,
        )

    def _list_counted_models(self, updates: RoundUpdates, result: Aggregation, record: RoundRecord) -> list[Arrays]:
        """Return the models whose equal numbers the result keeps; [] if the rule decides all numbers.

        Rejected and excluded senders do not count. One of more than f senders is honest. A plugin may add noise.
        """
        if self.rule is None:
            return []
        ignored = {*record.excluded, *record.rejected}
        models = [model for node, model in zip(updates.senders, updates.models, strict=True) if node not in ignored]
        # A named stage keeps its result, so it may only drop updates, or have lost the numbers by rounding.
        is_auto = self.rule.is_auto(self.operator) and not self.view().is_outvoted
        only_rounds = self.operator.shift_invariant and not (updates.has_sizes or result.votes)
        only_rounds &= all(map(is_built_in, list_stages(self.operator)))
        return models if (is_auto or only_rounds) and len(models) > self.round_f else []

    def view(self) -> ReceiverView:
        return ReceiverView(
            operator=self.operator,
            f=self.f,
            raised_f=self.raised_f,
            state=self.state,
            owns_state=self.state is self._own_state,
            members=self._members,
            trusted=self.trusted,
            heads=self.heads,
            tolerates_minority=self.rule is not None and self.rule.tolerates_minority,
            may_be_outvoted=self._max_faulty > self.f,
            host=self.host,
            log=self.log,
            loss_check=self._loss_check,
        )

    @property
    def round_index(self) -> int:
        """The number of the latest round, from 0."""
        return self.log.round_index

    @property
    def round_f(self) -> int:
        return self.raised_f or self.f

    @property
    def effects(self) -> Mapping[Any, Any]:
        """The aggregator's ranking of the senders so far."""
        return report_state(self.operator, self.state).effects

    @property
    def evidence(self) -> Mapping[Any, Any]:
        return get_evidence(self.state)

    def list_exclusions(self, nodes: Iterable[Any]) -> dict[Any, Exclusion]:
        return list_exclusions(self.operator, self.state, nodes) or {}

    def share_state(self) -> dict[str, Any]:
        """Return the state, which no later round will change."""
        self._own_state = None
        return self.state

    def fork(self, is_silent: bool = False, *, keeps_memory: bool = True) -> Receiver:
        """Return a receiver whose rounds change nothing here. Without the memory, it has no evidence on any sender."""
        memory = self.share_state()
        fork = copy(self)
        fork.state = memory if keeps_memory else {}
        fork.log = copy(self.log)
        fork.log.is_silent |= is_silent
        fork.neighbours = copy(self.neighbours)
        fork._monitor = Monitor()
        fork._loss_check = copy(self._loss_check)
        fork._members = None  # it may travel to a worker, which the live members cannot
        return fork

    def _get_parts(self) -> dict[str, Any]:
        return {"log": self.log, "monitor": self._monitor, "loss_check": self._loss_check}

    def state_dict(self) -> dict[str, Any]:
        """Return all that the constructor does not give, without a private class. Pickles hold these keys."""
        state = super().state_dict() | {key: part.state_dict() for key, part in self._get_parts().items()}
        state["auto_rule"] = "" if self.rule is None else self.rule.policy.rule
        return state | {"memory": pack_tables(self.share_state())} | self.store_sums()

    def store_sums(self) -> dict[str, Any]:
        """Return the entry of a stored state for the contributions, if there are any."""
        return {} if self.sums is None else {CONTRIBUTIONS: self.sums.state_dict()}

    def load_sums(self, state: Mapping[str, Any], source: object) -> None:
        """Continue with the contributions of a stored state. Raises CheckpointError if they would be lost unasked."""
        if self.sums is not None:
            self.sums = type(self.sums)(state.get(CONTRIBUTIONS))
            if CONTRIBUTIONS not in state:
                self.log.write(WARNING, f"{source} has no contributions, so they cover only the rounds from now on")
        elif CONTRIBUTIONS in state and self.contributions is None:
            remedy = "pass contributions=True to keep them, or contributions=False to discard them"
            raise CheckpointError(f"{source} has contributions, which the next round would outdate: {remedy}")

    def resume_memory(self, memory: dict[str, Any]) -> None:
        """Continue with the `state` that a host has stored. A round copies it before it changes anything."""
        self.state = memory

    def override_memory(self, memory: Mapping[str, Any]) -> None:
        """Use an app's memory for the aggregator. The monitor keeps its evidence."""
        self.state = {**memory, EVIDENCE_KEY: self.evidence}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Continue from a whole `state_dict`. "auto" continues with today's rule, and the stored f."""
        parts = self._get_parts()
        if missing := {*self.STORED, *parts, "memory", "auto_rule"}.difference(state):
            raise CheckpointError(f"the receiver's state lacks {', '.join(sorted(missing))}: pass a whole state_dict")
        super().load_state_dict(state)
        self.state = unpack_tables(state["memory"])
        self.load_sums(state, "the pickle")
        for key, part in parts.items():
            part.load_state_dict(state[key])
        if self.rule is not None and self.rule.policy.rule != state["auto_rule"]:
            self.operator, self.f = self.rule.choose_operator(self.f)
            if self.operator != state["operator"]:
                self.log.write(INFO, describe_change(state["operator"], self.operator))


def _record_rejections(updates: RoundUpdates, rows: Iterable[int]) -> None:
    for row in rows:
        updates.reject_row(row, updates.describe_fault(row) or updates.overflow_reason)


def _estimate_model_norm(updates: RoundUpdates) -> float:
    """Return the norm of the sent weights, from a sample of them; 0 if the replies are differences."""
    weights = [array for name, array in updates.origin.items() if name not in updates.buffers and is_floating(array)]
    size = sum(math.prod(array.shape) for array in weights)
    if not size:
        return 0.0
    sample, _ = sample_updates([weights])
    values = sample[np.isfinite(sample)].astype(np.float64).clip(-MAX_MAGNITUDE, MAX_MAGNITUDE)
    return math.sqrt(values @ values * size / sample.size)


def _sum_by_sender(senders: Sequence[Any], values: Tensor | None, rows: Sequence[int]) -> dict[Any, float]:
    """Return the weights or distances of these rows by sender. A node that was asked twice gets the sum."""
    if values is None:
        return {}
    numbers = values.tolist()
    totals: dict[Any, float] = {}
    for row in rows:
        totals[senders[row]] = totals.get(senders[row], 0.0) + numbers[row]
    return totals
