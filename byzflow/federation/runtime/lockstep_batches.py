"""Equal steps of many nodes as one operation: attacks and aggregations in lock-step."""

import math
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import chain, compress
from operator import attrgetter
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from byzflow.aggregation.memory.exclusion import can_exclude
from byzflow.aggregation.monitor.neighbours import LagVote
from byzflow.aggregation.participation import count_neutral_votes
from byzflow.engine.declared_state import Declaration, get_declared_state, get_sender_state
from byzflow.engine.run.stack import StackResult, Vectors, is_screened_stackable, run_screened_stack, run_stack
from byzflow.federation.nodes import AttackNode
from byzflow.federation.rounds.adversary import AttackVectors, Audience, Audiences
from byzflow.federation.rounds.aggregation import NodeAggregator, Outcome
from byzflow.federation.rounds.node_context import NodeEvent, is_training_attacker
from byzflow.federation.runtime.lockstep_context import Exchange, SteppedContext
from byzflow.operators import ROUND_START, Operator, takes_bridges, takes_round_start
from byzflow.peers.network.messages import NodeId
from byzflow.peers.vector_aggregator import is_vector
from byzflow.registry.spec import parse_attack
from byzflow.topology.topology import Topology

MAX_BATCH_NUMBERS = 1 << 18  # nodes go on after a batch, so that not all results need memory at once
MIN_BATCH_NODES = 64
# With more nodes, reports keep weights as an array, to save memory.
MAX_NODES_IN_DICT = 1000


@dataclass(slots=True, eq=False)
class WeightTotals:
    """The weights and the missing nodes of all aggregations that ran together in a round, for its report."""

    tell: Callable[[NodeEvent], None]
    operator: str
    weights: NDArray[np.float64]  # by sender: the sum of the weights that its receivers gave it
    receivers: NDArray[np.float64]
    missing: dict[NodeId, None] = field(default_factory=dict)
    votes: int = 0
    suspects: dict[NodeId, str] | None = None
    unusual: dict[NodeId, str] = field(default_factory=dict)
    lag_votes: list[LagVote] = field(default_factory=list)

    def add_absences(self, contexts: Sequence[SteppedContext], missing: int, votes: int) -> None:
        self.votes = max(self.votes, votes)
        if missing:
            for context in contexts:
                self.missing |= dict.fromkeys(context.heard.failed)

    def add_weights(self, weights: Tensor, senders: NDArray[np.int64], num_rows: int) -> None:
        """Add the weights that a batch gave to its senders, (nodes, n). The columns from `num_rows` on are votes."""
        self.weights += np.bincount(senders.ravel(), weights.cpu().numpy().ravel(), len(self.weights))
        self.receivers += np.bincount(senders[:, :num_rows].ravel(), minlength=len(self.weights))

    def to_outcome(self, graph: Topology) -> Outcome:
        counts = np.where(self.receivers > 0, self.receivers, np.nan)
        means: Mapping[NodeId, float] = _NodeNumbers(graph, self.weights / counts)
        receivers: Mapping[NodeId, float] = _NodeNumbers(graph, counts)
        missing = tuple(self.missing)
        if len(graph) <= MAX_NODES_IN_DICT:
            means, receivers = dict(means), dict(receivers)
        outcome = Outcome(operator=self.operator, weights=means, missing=missing, votes=self.votes, receivers=receivers)
        unusual = {node: note for node, note in self.unusual.items() if node not in (self.suspects or ())}
        return replace(outcome, suspects=self.suspects, unusual=unusual, lag_votes=self.lag_votes)


@dataclass(frozen=True, eq=False)
class _NodeNumbers(Mapping[NodeId, float]):
    """A number for each node but those with NaN. The history keeps one of these a round, in little memory."""

    graph: Topology
    by_index: NDArray[np.float64]

    def __getitem__(self, node: NodeId) -> float:
        if node in self.graph and not np.isnan(value := self.by_index[self.graph.place(node)]):
            return float(value)
        raise KeyError(node)

    def __iter__(self) -> Iterator[NodeId]:
        return compress(self.graph.nodes, ~np.isnan(self.by_index))

    def __len__(self) -> int:
        return int(np.count_nonzero(~np.isnan(self.by_index)))

    def __repr__(self) -> str:
        return repr(dict(self))

    def __deepcopy__(self, memo: Any) -> dict[NodeId, float]:
        return dict(self)


async def compute_attacks(contexts: Sequence[SteppedContext], type: str, t: int) -> list[AttackVectors | None]:
    """Return the attack vectors of each node, with their receivers; None for an attack that runs one by one."""
    node_audiences, computed = list[Audiences](), dict[tuple[Any, Audience], Any]()
    stacks: dict[tuple[Any, int, int], list[tuple[Audience, list[Any], list[Any]]]] = defaultdict(list)
    for context in contexts:
        node = context.participant.node
        audiences: Audiences = ()
        if node.__class__ is AttackNode and node.learner is None and context.participant.knowledge == "omniscient":
            audiences = await context.audiences(context.partners, t)
        for _, audience in audiences:
            if (node.attack, audience) not in computed:
                computed[node.attack, audience] = None
                honest, extra = await context.known(audience, type, t)
                stacks[node.attack, len(audience.attackers), len(honest)].append((audience, honest, extra))
        node_audiences.append(audiences)
    for (attack, f, n), group in stacks.items():
        operator = parse_attack(attack, f, own=True)
        rows = {id(vector): vector for _, honest, _ in group for vector in honest}
        vectors, invalid = _stack_vectors(list(rows.values()))
        if not n or invalid or operator.knowledge != "omniscient" or operator.accepts - {"own", "honest", "weights"}:
            continue
        slot = dict(zip(rows, range(len(rows)), strict=True))
        slots, extras = _stack_rows([[slot[id(vector)] for vector in honest] for _, honest, _ in group], np.int64), {}
        if "weights" in operator.accepts:
            extras["weights"] = _stack_rows([extra[0]["weights"] for *_, extra in group], np.float64)
        results = run_stack(operator, vectors, slots, **extras)
        computed |= {(attack, group[k][0]): results.values[k] for k in range(len(group)) if k not in results.errors}
    pairs = zip(contexts, node_audiences, strict=True)
    return [_select_attack_rows(context, audiences, computed) for context, audiences in pairs]


def _select_attack_rows(
    context: SteppedContext, audiences: Audiences, computed: Mapping[tuple[Any, Audience], Any]
) -> AttackVectors | None:
    """Return the attack vectors of a node, with their receivers; None if one was not computed."""
    attacks = []
    for receivers, audience in audiences:
        if (rows := computed[context.participant.node.attack, audience]) is None:
            return None
        index = audience.attackers.index(context.id)
        attacks.append((receivers, rows[index if len(rows) > index else 0]))
    return attacks or None


def aggregate_in_batches(
    operator: Operator, exchange: Exchange, contexts: Sequence[SteppedContext], t: int
) -> dict[int, Any]:
    """Return the aggregates of the nodes that pass on their messages unchanged."""
    if exchange.stacked is None:
        exchange.stacked = *_stack_vectors(exchange.vectors), np.array(exchange.senders)
    vectors, invalid, senders = exchange.stacked
    starts = [context.get_round_start(t) for context in contexts] if takes_round_start(operator) else []
    groups = _group_batchable_nodes(operator, exchange, contexts, starts, invalid)
    results: dict[int, Any] = {}
    if (totals := exchange.totals) is None:
        n = len(contexts[0].get_neighbourhood(t).graph)
        exchange.totals = totals = WeightTotals(contexts[0].tell, str(operator), np.zeros(n), np.zeros(n))
    audited = contexts[0].audits(t)
    for (num_rows, missing, byzantine), group in groups.items():
        votes = 0 if byzantine else count_neutral_votes(operator, contexts[0].run.f, num_rows, missing)
        if byzantine and operator.starts_from_own:
            results |= {k: None for k in group if not is_training_attacker(contexts[k].participant)}
            continue
        members = [contexts[k] for k in group]
        table = _stack_slots(members, votes, byzantine)
        extras: dict[str, Any] = {ROUND_START: [starts[k] for k in group]} if starts else {}
        batch = _run_batch(operator, vectors, table, extras, members, votes, totals)
        if batch is None:
            continue
        values = batch.values.unbind()
        results |= zip(group, values, strict=True)
        for i in batch.errors:  # such a node aggregates alone, and reports its error
            del results[group[i]]
        if not byzantine:
            totals.add_absences(members, missing, votes)
            if batch.weights is not None and audited:
                totals.add_weights(batch.weights, senders[table.numpy()], num_rows)
    return results


def _group_batchable_nodes(
    operator: Operator, exchange: Exchange, contexts: Sequence[SteppedContext], starts: Sequence[Any], invalid: set[int]
) -> dict[tuple[int, int, bool], list[int]]:
    """Return indices of contexts, by their numbers of rows and of missing senders, and whether they are Byzantine."""
    groups: dict[tuple[int, int, bool], list[int]] = defaultdict(list)
    bridges = contexts[0].run.find_bridges() if takes_bridges(operator) else {}
    for k, context in enumerate(contexts):
        if context.id in bridges:
            continue
        slots = context.slots
        byzantine = context.participant.byzantine
        is_unchanged = context.to_aggregate is context.heard and context.exchange is exchange
        is_batchable = is_unchanged and (byzantine or context.own_vector is exchange.vectors[slots[0]])
        if starts and starts[k] is None and not byzantine:
            continue
        if is_batchable and not (invalid and invalid & set(slots[byzantine:])):
            groups[len(slots), len(context.heard.missing), byzantine].append(k)
    return groups


def _stack_slots(contexts: Sequence[SteppedContext], votes: int, byzantine: bool) -> Tensor:
    table = _stack_rows([context.slots for context in contexts], np.int64)
    return torch.cat([table, table[:, :1].expand(-1, votes)], 1)[:, byzantine:]  # a Byzantine node has no own row


def _run_batch(
    operator: Operator,
    vectors: Vectors,
    table: Tensor,
    extras: dict[str, Any],
    contexts: Sequence[SteppedContext],
    votes: int,
    totals: WeightTotals,
) -> StackResult | None:
    if "weights" in operator.accepts:
        weights = _stack_rows([context.weights for context in contexts], np.float64)
        extras = extras | {"weights": torch.cat([weights, weights.new_zeros(len(contexts), votes)], 1)}
    if is_screened_stackable(operator):
        return _screen_batch(operator, vectors, table, extras, contexts, totals)
    return run_stack(operator.starting_from(0), vectors, table, **extras)


def _screen_batch(
    operator: Operator,
    vectors: Vectors,
    table: Tensor,
    extras: Mapping[str, Any],
    contexts: Sequence[SteppedContext],
    totals: WeightTotals,
) -> StackResult | None:
    """Run an aggregator with a state by neighbour, and store it at each node; None if nodes must run alone."""
    declared = get_sender_state(operator)
    before = {name: _stack_state(name, part, contexts, table.shape[1]) for name, part in declared.items()}
    aggregators = [context.aggregator for context in contexts if context.aggregator is not None]
    shared = get_declared_state(type(operator)).keys() - declared.keys()
    before |= {name: _stack_shared_state(name, aggregators) for name in shared}
    layers = contexts[0].run.layers or {"": vectors[0].shape}
    sizes = [math.prod(shape) for shape in layers.values()]
    result = run_screened_stack(operator.starting_from(0), vectors, table, sizes, {**extras, **before})
    if result is None:
        return None
    batch, after = result
    if totals.suspects is None and can_exclude(operator):
        totals.suspects = {}
    is_sparse = contexts[0].run.is_sparse(contexts[0].round)
    has_state = np.zeros(len(contexts), bool)  # most nodes have none
    for name, part in declared.items():
        has_state |= (before[name] != part.default).any((1, 2)) | (after[name] != part.default).any((1, 2))
    for k in np.flatnonzero(has_state).tolist():
        context = contexts[k]
        aggregator = aggregators[k]
        senders = [context.id, *context.heard.values]
        state = {name: part.split_table(after[name][k, : len(senders)]) for name, part in declared.items()}
        if is_sparse and ROUND_START in extras:
            aggregator.measure_lag(context.heard.values, context.own_vector, extras[ROUND_START][k])
        aggregator.receiver.store_round(state, senders, aggregator.describe_round(context.round))
        findings = aggregator.receiver.judge_nodes([*senders, *context.heard.failed])
        if totals.suspects is not None:
            totals.suspects |= findings.suspects or {}
        totals.unusual |= findings.unusual
        totals.lag_votes += aggregator.lag_votes
    for name in shared:
        for k in np.flatnonzero(~np.isnan(after[name][:, 0])).tolist():
            aggregators[k].receiver.store_entries({name: torch.from_numpy(after[name][k].copy())})
    return batch


def _stack_shared_state(name: str, aggregators: Sequence[NodeAggregator]) -> NDArray[np.float64]:
    """Return one vector of each node, (nodes, k), with NaN for a node that has none yet."""
    entries: list[Any] = [aggregator.receiver.state.get(name) for aggregator in aggregators]
    if any(entry is None or entry.shape != entries[0].shape for entry in entries):
        return Declaration(math.nan).stack_entries(name, entries)
    return torch.stack(entries).numpy()


def _stack_state(name: str, part: Declaration, contexts: Sequence[SteppedContext], n: int) -> NDArray[np.float64]:
    """Return one part of the state of these nodes, (nodes, n, k)."""
    places: list[int] = []
    entries: list[Any] = []
    for k, context in enumerate(contexts):
        assert context.aggregator is not None
        if known := context.aggregator.receiver.state.get(name):
            places += range(k * n, k * n + 1 + len(context.heard.values))
            entries += map(known.get, (context.id, *context.heard.values))
    rows = part.stack_entries(name, entries)
    table = np.full((len(contexts) * n, rows.shape[1]), part.default)
    table[places] = rows
    return table.reshape(len(contexts), n, -1)


def _stack_rows(rows: Sequence[Sequence[float]], dtype: type[np.number[Any]]) -> Tensor:
    return torch.from_numpy(np.fromiter(chain.from_iterable(rows), dtype).reshape(len(rows), -1))


def choose_batch_size(contexts: Sequence[SteppedContext]) -> int:
    own_vectors = (context.own_vector for context in contexts)
    own = next((vector for vector in own_vectors if isinstance(vector, Tensor)), torch.zeros(1))
    return max(MIN_BATCH_NODES, MAX_BATCH_NUMBERS // max(1, own.numel()))


_get_layout = attrgetter("shape", "dtype", "device", "layout")


def _stack_vectors(values: Sequence[Any]) -> tuple[Vectors, set[int]]:
    """Return the vectors, and the slots of those that differ in layout from the first, or hold NaN or Inf."""
    first = next(filter(is_vector, values), torch.zeros(1))  # if it is malicious, the nodes are computed one by one
    kind = _get_layout(first)
    invalid = {i for i, value in enumerate(values) if not isinstance(value, Tensor) or _get_layout(value) != kind}
    vectors = Vectors(first if i in invalid else value.contiguous() for i, value in enumerate(values))
    return vectors, invalid | set(vectors.nonfinite.nonzero().flatten().tolist())
