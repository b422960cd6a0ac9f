"""The aggregator of each round, and a check that enough clients take part before anything is sent."""

from contextlib import suppress
from dataclasses import dataclass

from byzflow.aggregation.participation import MIN_ASKED, count_required_participants, find_min_sample_size
from byzflow.aggregation.rules.choice import DEFAULT_FRACTION, count_fifth
from byzflow.aggregation.rules.tolerance import Tolerance
from byzflow.errors import SpecError, TooFewClients
from byzflow.operators import Operator
from byzflow.registry.auto import can_omit_f
from byzflow_flower.robust.waits.waiting import Sampling
from byzflow_flower.robust.wrapped.privacy import find_noisy_wrappers

USUAL_SIMULATION_NODES = 10


def check_omitted_f(aggregator: str | Operator, strategy: object, has_validation: bool, has_validators: bool) -> None:
    """Raise SpecError if `Robust` would choose f, but that does harm in this run."""
    is_named_rule = can_omit_f(aggregator, has_validation=False)
    if has_validators and is_named_rule:
        raise SpecError(
            "ClientLoss needs f, because a few validators lack the others' kinds of data, and the largest f would "
            "suppress those honest sites: if unsure, set f to a fifth of the clients, rounded up"
        )
    if has_validation and find_noisy_wrappers(strategy):
        raise SpecError("server_loss selects updates, which breaks differential privacy: remove one of the two")


@dataclass(frozen=True)
class RoundSettings(Tolerance):
    """The settings of `Robust`. Raises SpecError for those that are not valid, or withstand no malicious client."""

    def __post_init__(self) -> None:
        """Check all settings, so that mistakes are reported before the first round."""
        if self.f is None and self.fraction is not None:
            object.__setattr__(self, "f", "auto")
        if self.f == "auto" and self.fraction is None:
            object.__setattr__(self, "fraction", DEFAULT_FRACTION)
        if self.f != "auto":
            if self.f is not None and (isinstance(self.f, bool) or not isinstance(self.f, int) or self.f < 0):
                hint = f": write f={self.f}, without quotes" if str(self.f).isdecimal() else ""
                raise SpecError(f"f must be an integer >= 0 or 'auto', got {self.f!r}{hint}")
            if self.fraction is not None:
                raise SpecError(f"set f={self.f!r} or fraction={self.fraction}, not both")
            super().__post_init__()
            self.build_operator(self.first_f)
            return
        fraction = self.fraction
        if isinstance(fraction, bool) or not isinstance(fraction, int | float) or not 0 <= fraction < 0.5:
            raise SpecError(f"fraction must be a number >= 0 and < 0.5, got {self.fraction!r}")
        super().__post_init__()
        for f in (1, 2) if self.fraction else (0,):  # an aggregator that sets its own f fails for one of the two
            self.build_operator(f)

    def count_needed(self, sampled: int, connected: int, rounds: int) -> int:
        """Return the smallest round for the aggregator with the f of such a sample."""
        if self.chooses_f:
            return max(MIN_ASKED, self.count_required(count_fifth(max(sampled, 1))))
        f = self.choose_f(max(1, sampled), max(1, connected), rounds)
        return count_required_participants(*self.choose_operator(f))

    def check_enough_clients(self, sampled: int, connected: int, rounds: int, sampling: Sampling) -> None:
        """Raise TooFewClients, with the next step, if a round has too few clients for the aggregator."""
        f = self.choose_f(sampled, connected, rounds)
        operator = self.build_operator(f)
        needed = self.count_needed(sampled, connected, rounds)
        if sampled >= needed:
            operator.check(sampled)
            return
        if not self._find_sample_size(sampled, connected, rounds):
            problem = f"{connected} nodes are connected, {operator} needs {needed}"
        elif self.f == "auto":
            problem = (
                f"{self.count_malicious(connected)} of {connected} nodes may be malicious, so up to {f} in a sample of "
                f"{sampled}, and {operator} needs {needed} clients then"
            )
        else:
            problem = f"a round has {sampled} clients, {operator} needs {needed}"
        advice = self.advise_on_sample(sampling, sampled, connected, rounds)
        raise TooFewClients(str(operator), needed, sampled, f"{problem}: {advice}")

    def advise_on_sample(self, sampling: Sampling, sampled: int, connected: int, rounds: int) -> str:
        """Return the settings, with their values, that make a sample large enough for the aggregator."""
        steps = []
        nodes = connected
        expected = sampled
        if not self._find_sample_size(sampled, connected, rounds):
            nodes = max(USUAL_SIMULATION_NODES, connected + 1, self.count_needed(connected, connected, rounds))
            steps.append(f'start more, in a simulation with flwr run . --federation-config "num-supernodes={nodes}"')
            expected = sampling.predict_size(nodes)
        size = self._find_sample_size(expected, nodes, rounds)
        if expected < size or not steps:
            _, f = self.choose_operator(self.choose_f(size, nodes, rounds))
            steps.append(sampling.advise_size(size, nodes - f))
        return ", and ".join(steps) + self._offer_lower_f(sampled)

    def _find_sample_size(self, sampled: int, connected: int, rounds: int) -> int:
        """Return a valid sample size; 0 if too few are connected. With f="auto", it is the first from `sampled` on."""
        if self.f == "auto":
            malicious = self.count_malicious(connected)
            return find_min_sample_size(self.build_operator, connected, malicious, rounds, start=max(1, sampled)) or 0
        needed = self.count_needed(connected, connected, rounds)
        return needed if needed <= connected else 0

    def _offer_lower_f(self, clients: int) -> str:
        """Return the clause with the largest f for so many clients; "" if that is 0, which protects nothing."""
        if not isinstance(self.f, int):
            return ""
        for f in range(min(self.f - 1, clients // 2), 0, -1):
            with suppress(SpecError):  # the aggregator has an f of its own
                if count_required_participants(self.build_operator(f), f) <= clients:
                    return f"; or set f={f}, which withstands fewer attackers"
        return ""

    def check_remaining_nodes(self, sampled: int, connected: int, set_aside: int, rounds: int) -> None:
        """Raise TooFewClients if the connected nodes are too few without the excluded ones."""
        needed = self.count_needed(sampled, connected, rounds)
        remaining = connected - set_aside
        lacking = needed - remaining
        if lacking > 0:
            asked = remaining if self.chooses_f else sampled
            operator = self.build_operator(self.choose_f(asked, connected, rounds))
            message = (
                f"exclude_nodes leaves {remaining} of {connected} connected nodes, {operator} needs {needed}: "
                f"start {lacking} more, or exclude {lacking} fewer{self._offer_lower_f(remaining)}"
            )
            raise TooFewClients(str(operator), needed, remaining, message)
