"""A peer's answer for each neighbour. It compares no updates, and reports its lasting exclusions and dampings."""

from collections.abc import Callable, Collection, Iterable, Sequence
from typing import Any

from byzflow.aggregation.memory.exclusion import can_exclude, list_damped, list_exclusions
from byzflow.aggregation.monitor.senders import Findings
from byzflow.aggregation.receiver_view import ReceiverView
from byzflow.aggregation.state import ByNode
from byzflow.verdicts.evidence import SENTENCES, Source
from byzflow.verdicts.rounds import MIN_COMPARED_ROUNDS

EXCLUDED_ROUNDS = "excluded rounds"
DISTANT = "distant neighbours"  # the excluded ones that no lag explains
LAGS = "a neighbour excludes it, but its model may only lag behind, as with fewer local steps"
LagVote = tuple[Any, float, str]


class NeighbourMonitor:
    """On a sparse graph, peers start a round from different models. One that lags points backwards, as attacks do."""

    lag_votes: Sequence[LagVote] = ()
    """Each neighbour that only a possible lag keeps from being suspect, with this peer's vote and the evidence."""
    _can_lag = False

    def find_distant(
        self, receiver: ReceiverView, senders: Iterable[Any], is_distant: Callable[[Any], bool]
    ) -> dict[str, ByNode]:
        """Return the state's entry of the excluded neighbours that are too far away for a lag, if it has changed."""
        self._can_lag = True
        before = receiver.state.get(DISTANT, {})
        distant = list(list_exclusions(receiver.operator, receiver.state, before) or ())
        excluded = list_exclusions(receiver.operator, receiver.state, senders) or {}
        distant += [node for node in excluded if node not in distant and is_distant(node)]
        return {} if distant == list(before) else {DISTANT: ByNode(dict.fromkeys(distant, True))}

    def count_exclusions(
        self, receiver: ReceiverView, senders: Sequence[Any], excluded: Collection[Any] | None
    ) -> dict[str, ByNode]:
        """Return the state's entry of the excluded rounds. Only a gossip rule ignores brief exclusions itself."""
        if excluded is None or receiver.operator.starts_from_own:
            return {}
        before = receiver.state.get(EXCLUDED_ROUNDS, {})
        absent = {node: before[node] for node in before.keys() - set(senders)}
        return {EXCLUDED_ROUNDS: ByNode(absent | {node: before.get(node, 0) + 1 for node in excluded})}

    def judge_nodes(self, receiver: ReceiverView, neighbours: Sequence[Any]) -> Findings | None:
        """Return the findings; None if the aggregator keeps no evidence."""
        operator = receiver.operator
        exclusions = list_exclusions(operator, receiver.state, neighbours)
        if not can_exclude(operator) or (operator.starts_from_own and exclusions is None):
            return None
        rounds = receiver.state.get(EXCLUDED_ROUNDS, {})
        distant = receiver.state.get(DISTANT, {})
        excluded, suspects, unusual = {}, {}, {}
        self.lag_votes = votes = []
        for node, exclusion in (exclusions or {}).items():
            excluded[node] = exclusion.reason
            is_lasting = operator.starts_from_own or rounds.get(node, 0) >= MIN_COMPARED_ROUNDS
            may_lag = self._can_lag and node not in distant and exclusion.agreement is not None
            if not (exclusion.is_strong and is_lasting):
                unusual[node] = f"a neighbour excludes it, because {exclusion.reason}"
            elif may_lag:
                unusual[node] = LAGS
                votes.append((node, 1 / len(neighbours), exclusion.reason))
            else:
                suspects[node] = exclusion.reason
        for node in list_damped(operator, receiver.state, neighbours):
            if node not in excluded:
                unusual[node] = SENTENCES[Source.DRIFT]
        return Findings(excluded, suspects, unusual, None, {})
