"""The aggregator and the f of each round at a server."""

from dataclasses import dataclass, field, replace
from functools import cached_property
from logging import INFO, WARNING
from typing import Literal

from byzflow.aggregation.participation import (
    MIN_ASKED,
    compute_draw_chance,
    compute_sample_f,
    count_required_participants,
    find_min_sample_size,
    resolve_aggregator,
)
from byzflow.aggregation.rules.choice import (
    DEFAULT_FRACTION,
    Choice,
    Group,
    choose_aggregator,
    count_fifth,
    count_sampled_fifth,
    takes_f,
)
from byzflow.aggregation.rules.stages import list_stages
from byzflow.operators import Operator
from byzflow.registry.auto import can_omit_f, is_auto_alone, replace_auto
from byzflow.registry.plugins import AUTO, installed
from byzflow.registry.policies import NAMED, Policy


@dataclass(frozen=True)
class Tolerance:
    """An aggregator and its f: a number for each round, or "auto", which follows from the fraction of malicious nodes.

    With "auto", ceil(fraction x members) nodes may be malicious. f is chosen so that, with a probability of 99 %, no
    sample of the run holds more than f of them. `per_layer` applies the aggregator to every array of the model
    separately.

    Without f, the aggregator "auto" tolerates any minority if the server has validation data, and otherwise a fifth.
    Any other aggregator that needs f tolerates a fifth. With `has_noise` for privacy, no round raises f.
    """

    aggregator: str | Operator = AUTO
    f: int | Literal["auto"] | None = None
    fraction: float | None = None
    per_layer: bool = False
    policy: Policy = field(default=NAMED, init=False)
    has_validation: bool = False
    has_validators: bool = False  # as in `Group`
    has_noise: bool = False

    def __post_init__(self) -> None:
        object.__setattr__(self, "policy", self._choose(Group()).policy)

    def _choose(self, group: Group) -> Choice:
        f = self.first_f if self.f == "auto" else self.f
        group = replace(group, has_validators=self.has_validators)
        kind: Literal["server", "fixed f"] = "fixed f" if self.per_layer or self.has_noise else "server"
        return choose_aggregator(self.aggregator, f, kind, group, has_validation=self.has_validation)

    def __str__(self) -> str:
        if self.chooses_f:
            share = "any minority" if self.tolerates_minority else "a fifth of the clients"
            return f"{replace_auto(self.aggregator, self.policy, 1)}, for {share}"
        if self.f != "auto":
            return str(self.build_operator(self.f))
        aggregator = replace_auto(self.aggregator, self.policy, self.count_malicious(1))
        return f"{aggregator}, f for {self.fraction:.0%} malicious nodes"

    @cached_property
    def tolerates_minority(self) -> bool:
        """Whether no f is given, and each round has the largest one for the clients that it asks."""
        return self.f is None and not self.has_validators and can_omit_f(self.aggregator, self.has_validation)

    @cached_property
    def tolerates_fifth(self) -> bool:
        """Whether no f is given, and each round has that of a fifth of the members."""
        if self.f is not None or self.tolerates_minority:
            return False
        return is_auto_alone(self.aggregator) or takes_f(self.aggregator)

    @property
    def chooses_f(self) -> bool:
        return self.tolerates_minority or self.tolerates_fifth

    @property
    def first_f(self) -> int | None:
        """The f until the first round chooses its own."""
        if self.f == "auto":
            return 0 if self.fraction == 0 else 1
        return 1 if self.chooses_f else self.f

    def build_operator(self, f: int | None) -> Operator:
        operator = resolve_aggregator(replace_auto(self.aggregator, self.policy, f), f)
        if not self.per_layer:
            return operator
        layerwise = installed().find("layerwise").operator
        return operator if isinstance(operator, layerwise) else layerwise(rule=operator)  # type: ignore[call-arg]

    def choose_operator(self, f: int | None) -> tuple[Operator, int]:
        """Return the aggregator for a result of `choose_f`, and how many faulty clients it tolerates."""
        operator = self.build_operator(f)
        return operator, operator.declared or f or 0

    def is_auto(self, operator: Operator) -> bool:
        """Return whether an operator is "auto" behind nothing but filters. An app may have assigned another one."""
        if not self.policy.rule:
            return False
        *earlier, last = list_stages(operator)
        only_filters = all(getattr(stage, "drops_rows", False) or stage.name == "layerwise" for stage in earlier)
        return only_filters and last.name in ("mean", self.policy.name)

    def count_required(self, f: int) -> int:
        """Return the smallest round in which the aggregator tolerates f."""
        return count_required_participants(self.build_operator(f), f)

    def count_malicious(self, connected: int) -> int:
        """Return how many of all connected nodes may be malicious, with f="auto" or for a fifth."""
        fraction = DEFAULT_FRACTION if self.fraction is None else self.fraction
        return count_fifth(connected, fraction)

    def choose_f(self, sampled: int, connected: int, rounds: int) -> int | None:
        """Return the f of a round, or None if the aggregator has its own or needs none."""
        if self.chooses_f:
            return self._choose(Group(max(sampled, MIN_ASKED), connected, rounds=rounds)).f
        if self.f != "auto":
            return self.f
        return compute_sample_f(connected, self.count_malicious(connected), sampled, rounds)

    def describe_f(self, f: int, sampled: int, members: int, rounds: int, loss_option: str) -> tuple[int, str]:
        """Return the log's level and line for an f that the user has not given."""
        count = f"up to f={f} of {sampled} participants may be faulty"
        if self.tolerates_minority:
            return INFO, f"no f is given, so any minority is tolerated: {count}"
        malicious = self.count_malicious(members)
        line = f"no f is given, so a fifth of the {members} members, rounded up, is tolerated: {count}"
        if count_sampled_fifth(sampled, members, rounds) <= f or sampled < MIN_ASKED:
            return INFO, line
        counts = range(max(f + 1, sampled + malicious - members), min(malicious, sampled) + 1)
        chance = sum(compute_draw_chance(members, malicious, sampled, drawn) for drawn in counts)
        size = find_min_sample_size(self.build_operator, members, malicious, rounds, start=sampled)
        remedy = f"ask at least {size or members} in each round"
        if not self.has_validation and is_auto_alone(self.aggregator):
            remedy += f", or pass {loss_option}"
        return WARNING, (
            f"no f is given, and {count}. If {malicious} of the {members} members are, a sample has more than {f} "
            f"with a chance of {float(f'{100 * chance:.2g}'):g} %, which can ruin the model: {remedy}"
        )
