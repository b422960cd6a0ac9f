"""The aggregator and the f of a training, for the arguments that its user has given. Every entry point asks here."""

import math
from dataclasses import dataclass

from byzflow.aggregation.participation import (
    MIN_ASKED,
    check_f,
    compute_sample_f,
    count_largest_minority,
    count_required_participants,
    fill_f,
    resolve_aggregator,
)
from byzflow.errors import SpecError
from byzflow.operators import Operator
from byzflow.registry.auto import can_omit_f, choose_policy, replace_auto
from byzflow.registry.plugins import AUTO
from byzflow.registry.policies import Policy, RunKind
from byzflow.registry.spec import parse, parse_aggregator

DEFAULT_FRACTION = 0.2
DEFAULT_NUM_ROUNDS = 100  # assumed if the number of rounds is unknown
MIN_SPARSE_NEIGHBOURS = 4  # f = 1 cost a healthy ring 14 to 26 points of accuracy


@dataclass(frozen=True)
class Group:
    """The participants whose updates one receiver aggregates: clients, ranks, or the smallest neighbourhood."""

    size: int = MIN_ASKED
    """In one round. A peer counts itself."""
    members: int = 0
    """Those from which each round draws a sample, if they are more."""
    attackers: int = 0
    """Simulated ones."""
    is_sparse: bool = False
    """Whether the nodes of a graph do not all hear each other."""
    is_simulated: bool = False
    has_validators: bool = False
    """Whether a few clients hold the validation data. With the largest f, they would suppress all unlike them."""
    rounds: int = DEFAULT_NUM_ROUNDS


@dataclass(frozen=True)
class Choice:
    """An aggregator with its f, and the policy of "auto" behind it."""

    operator: Operator
    f: int
    policy: Policy


def choose_aggregator(
    aggregator: str | Operator | None,
    f: int | None,
    kind: RunKind,
    group: Group = Group(),
    *,
    has_validation: bool = False,
) -> Choice:
    """Return the aggregator of a training. An omitted aggregator is "auto", and a given f is never changed.

    An omitted f is the aggregator's own, or the number of simulated attackers. Otherwise it is one rank, the largest
    minority with validation data, or a fifth of the group. Raises SpecError for settings that protect nobody, and for
    a graph that is too sparse for a default.
    """
    check_f(f)
    spec = AUTO if aggregator is None else aggregator
    is_f_limited = f is not None or group.attackers > 0 or group.has_validators
    policy = choose_policy(spec, kind, has_validation=has_validation, has_f=is_f_limited)
    is_f_given = f is not None
    if f is None:
        f = _choose_omitted_f(aggregator, policy, kind, group, has_validation)
    operator = parse_aggregator(replace_auto(spec, policy, f), f)
    if not is_f_given:  # the mean has none, and shows an attack without a defence
        f = fill_f(operator, f).made_for
        if f and f == group.attackers and 2 * f >= group.size and not lacks_f(spec):  # as to see the median break
            operator = parse_aggregator(replace_auto(spec, policy, None))
            f = operator.made_for
    has_own_vector = kind == "gossip" or (kind == "peer" and operator.starts_from_own)  # a peer takes any rule
    return Choice(resolve_aggregator(operator, f, own=has_own_vector), f or 0, policy)


def _choose_omitted_f(
    aggregator: str | Operator | None, policy: Policy, kind: RunKind, group: Group, has_validation: bool
) -> int:
    spec = AUTO if aggregator is None else aggregator
    if group.attackers:
        return group.attackers
    own_f = _find_f(spec, None)
    if own_f is not None:
        return own_f
    if kind == "ddp":
        return 1
    neighbours = group.size - 1
    if group.is_sparse and neighbours < MIN_SPARSE_NEIGHBOURS:
        keeps_mean = aggregator is None and group.is_simulated
        if lacks_f(spec) and not keeps_mean:
            raise SpecError(
                f"a default f needs {MIN_SPARSE_NEIGHBOURS} neighbours for each node, got {neighbours}: "
                "add edges, or set f=1, which slows learning on this graph, or f=0 for no protection"
            )
        return 0
    if group.size < MIN_ASKED:
        return 0
    if can_omit_f(spec, has_validation) and not group.has_validators:
        return count_largest_minority(group.size)
    f = min(count_sampled_fifth(group.size, group.members, group.rounds), count_largest_minority(group.size))
    # A sample gets more than its fifth, as far as the aggregator is valid: Krum needs 2f + 3.
    while f > count_fifth(group.size):
        operator = fill_f(parse_aggregator(replace_auto(spec, policy, f), f), f)
        if count_required_participants(operator, f) <= group.size:
            break
        f -= 1
    return f


def count_fifth(members: int, fraction: float = DEFAULT_FRACTION) -> int:
    """Return a fifth of the members, or another fraction, rounded up."""
    return math.ceil(fraction * members - 1e-9)  # 0.1 * 30 is slightly more than 3


def count_sampled_fifth(sampled: int, members: int, rounds: int) -> int:
    """Return the f that covers a fifth of the members in each sample of a run."""
    sampled = max(sampled, MIN_ASKED)
    members = max(members, sampled)
    return compute_sample_f(members, count_fifth(members), sampled, rounds)


def lacks_f(aggregator: str | Operator) -> bool:
    """Return whether an aggregator works only with an f from outside, as "krum" and "nnm | auto" do."""
    if not takes_f(aggregator):
        return False
    try:
        operator = parse(aggregator)
        operator.check(operator.min_senders)
    except SpecError:
        return True
    return False


def takes_f(aggregator: str | Operator) -> bool:
    """Return whether an aggregator has no f of its own, and can use one, as "median" can."""
    return _find_f(aggregator, None) is None and _find_f(aggregator, 1) == 1


def _find_f(aggregator: str | Operator, f: int | None) -> int | None:
    """Return the f that an aggregator has if it is given this one; None if it has none, or is invalid."""
    try:
        return fill_f(parse(aggregator, f), f).made_for
    except SpecError:
        return None
