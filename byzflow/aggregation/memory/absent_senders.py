"""What a server forgets of senders that are absent for long. Findings and exclusions always stay.

The functions change tables in place. Those have the latest senders at their end.
"""

from collections.abc import Collection, Iterator, Mapping
from itertools import islice, takewhile
from typing import Any

from byzflow.aggregation.memory.exclusion import list_exclusions
from byzflow.aggregation.state import ByNode, State
from byzflow.engine.declared_state import get_sender_state
from byzflow.operators import Operator

# Recent senders keep their whole history, which takes up to 8 kB each.
MIN_RECENT_SENDERS = 2000
MIN_RECENT_ROUNDS = 10
MAX_REMEMBERED_NEIGHBOURS = 1000
LASTING_KEYS = ("rounds", "score", "evidence", "source", "note", "note source", "is_long", "longest")


def shorten_evidence(evidence: ByNode, round_size: int) -> None:
    """Drop the monitor's history of each old sender that is not suspect."""
    for node in list(takewhile(lambda node: "length" in evidence[node], _iterate_old(evidence, round_size))):
        state = evidence[node]
        if not (state["score"] or state.get("note") or state.get("longest")):
            del evidence[node]
        elif not state["is_suspect"]:
            evidence[node] = {key: state[key] for key in LASTING_KEYS if state.get(key)}


def shorten_state(operator: Operator, state: State, evidence: Mapping[Any, Any], round_size: int) -> None:
    """Keep only the aggregator's `lasting_state` of each old sender that is not suspect."""
    for name, length in operator.parts[-1].declare_traits().lasting_state.items():
        table = state.get(name, {})
        nodes = []
        for node in _iterate_old(table, round_size):
            if table[node] is not None and len(table[node]) <= length:  # so are all older ones
                break
            if not evidence.get(node, {}).get("is_suspect"):
                nodes.append(node)
        for node in nodes:
            is_default = table[node] is None or not table[node].numpy()[:length].any()
            table[node] = None if is_default else table[node][:length].clone()
        for part in get_sender_state(operator).keys() & state.keys():
            for node in nodes:
                if state[part].get(node) is None:
                    state[part].pop(node, None)


def drop_departed(operator: Operator, state: State, members: Collection[Any]) -> None:
    """Drop the state of nodes that have left, except excluded ones, and as many recent ones as there are members."""
    last = operator.parts[-1]
    shortened = get_sender_state(last) if last.declare_traits().lasting_state else {}
    for name in sorted(operator.accepts.intersection(state).difference(shortened)):
        table = state[name]
        if not isinstance(table, ByNode) or len(table) <= len(members):
            continue
        departed = [node for node in table if node not in members]
        oldest = departed[: max(0, len(departed) - len(members))]
        for node in set(oldest).difference(list_exclusions(operator, state, oldest) or ()):
            del table[node]


def drop_old_neighbours(operator: Operator, state: dict[str, Any]) -> None:
    """Keep only the latest neighbours that have a state. Those of a peer may change in each round."""
    for name in get_sender_state(operator).keys() & state.keys():
        known = [(node, entry) for node, entry in state[name].items() if entry is not None]
        state[name] = ByNode(known[-MAX_REMEMBERED_NEIGHBOURS:])


def _iterate_old(table: ByNode, round_size: int) -> Iterator[Any]:
    return islice(reversed(table), max(MIN_RECENT_SENDERS, MIN_RECENT_ROUNDS * round_size), None)
