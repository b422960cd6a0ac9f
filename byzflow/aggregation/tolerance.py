"""The aggregator and the f of each round at a server."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Any, Literal

from byzflow.aggregation.participation import DEFAULT, compute_sample_f, count_largest_minority, resolve_aggregator
from byzflow.operators import Operator
from byzflow.registry.auto import can_omit_f, choose_policy, replace_auto
from byzflow.registry.plugins import installed
from byzflow.registry.policies import NAMED, RULE_KEY, Policy, read_policy

DEFAULT_FRACTION = 0.2
DEFAULT_NUM_ROUNDS = 100  # assumed if the number of rounds is unknown


@dataclass(frozen=True)
class Tolerance:
    """An aggregator and its f: a number for each round, or "auto", which follows from the fraction of malicious nodes.

    With "auto", ceil(fraction x members) nodes may be malicious. f is chosen so that, with a probability of 99 %, no
    sample of the run holds more than f of them. `per_layer` applies the aggregator to every array of the model
    separately. `policy` is the stored one of a resumed run.
    """

    aggregator: str | Operator | None = None
    f: int | Literal["auto"] | None = None
    fraction: float | None = None
    per_layer: bool = False
    policy: Policy = NAMED
    has_validation: bool = False

    def __post_init__(self) -> None:
        has_f = self.f is not None or self.fraction is not None
        policy = choose_policy(self.aggregator, "server", self.policy, has_validation=self.has_validation, has_f=has_f)
        object.__setattr__(self, "policy", policy)

    def __setstate__(self, state: dict[str, Any]) -> None:
        vars(self).update(state)
        if RULE_KEY in state:  # up to version 0.9
            vars(self)["policy"] = read_policy({RULE_KEY: vars(self).pop(RULE_KEY)})

    def __str__(self) -> str:
        if self.tolerates_minority:
            return f"{replace_auto(self.aggregator, self.policy, 1)}, for any minority"
        if self.f != "auto":
            return str(self.build_operator(self.f))
        aggregator = replace_auto(self.aggregator, self.policy, self.count_malicious(1))
        return f"{aggregator or DEFAULT}, f for {self.fraction:.0%} malicious nodes"

    @property
    def tolerates_minority(self) -> bool:
        """Whether no f is given, and each round has the largest one for the clients that it asks."""
        return self.f is None and can_omit_f(self.aggregator, self.has_validation)

    @property
    def first_f(self) -> int | None:
        """The f until the first round chooses its own."""
        if self.f == "auto":
            return 0 if self.fraction == 0 else 1
        return 1 if self.tolerates_minority else self.f

    def build_operator(self, f: int | None) -> Operator:
        operator = resolve_aggregator(replace_auto(self.aggregator, self.policy, f), f)
        if not self.per_layer:
            return operator
        layerwise = installed().find("layerwise").operator
        return operator if isinstance(operator, layerwise) else layerwise(rule=operator)  # type: ignore[call-arg]

    def count_malicious(self, connected: int) -> int:
        """Return how many of all connected nodes may be malicious with f="auto"."""
        assert self.fraction is not None
        return math.ceil(self.fraction * connected - 1e-9)  # 0.1 * 30 is slightly more than 3

    def choose_f(self, sampled: int, connected: int, rounds: int) -> int | None:
        """Return the f of a round, or None if the aggregator has its own or needs none."""
        if self.tolerates_minority:
            return count_largest_minority(sampled)
        if self.f != "auto":
            return self.f
        return compute_sample_f(connected, self.count_malicious(connected), sampled, rounds)
