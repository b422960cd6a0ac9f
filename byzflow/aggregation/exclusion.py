"""The evidence by which "auto" excludes a client or a neighbour, and its report.

A sender's *agreement* is the mean cosine between its updates and those of the others. Different data lower it to
about 0. Wrong labels and reversed updates make it negative: the others keep undoing what this sender does. So the
evidence of a round is how far the agreement lies below both chance and the (f + 1)-th lowest one. The score is a moving
average of that. `byzflow benchmark` measures the thresholds.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from typing import Any

import numpy as np
from numpy.typing import NDArray

from byzflow.aggregation.state import ByNode, State
from byzflow.engine.screening import EVIDENCE
from byzflow.gram import Floats
from byzflow.verdicts.rounds import MIN_COMPARED_ROUNDS

Mask = NDArray[np.bool_]
SCORE, EXCLUDED_ROUNDS, IS_SUSPECT, CAUSE, AGREEMENT, BLOCKED_ROUNDS, COLUMNS = range(7)
"""The first numbers of a sender's entry. A server's aggregator stores the sender's recent direction behind them."""
OPPOSED, CONCENTRATED, OVERSIZED = range(3)

SCORE_DECAY = 0.6
MAX_EVIDENCE = 0.27  # of one round, which so never excludes by itself
EXCLUSION_SCORE = 0.11
RETURN_SCORE = 0.05
SUSPECT_SCORE = 0.21  # a round without a client costs little, and an accusation much
LASTING_ROUNDS = 8  # of an exclusion, after which a sender is suspect at any score
MIN_SCORE = 1e-3  # a lower one is forgotten
USUAL_AGREEMENT = 0.08  # of many clients with non-IID data
MAX_REMEMBERED_NEIGHBOURS = 1000


def find_reference(values: Floats, f: int) -> Floats:
    """Return the (f + 1)-th largest of n values, (..., 1). f senders cannot raise it above all honest ones."""
    return np.sort(values)[..., -1 - f, None]


def resize_table(table: Floats | None, shape: tuple[int, ...], columns: int) -> Floats:
    """Return a copy of the senders' entries with so many columns. Missing numbers are 0."""
    resized = np.zeros((*shape, columns))
    if table is not None:
        shared = min(columns, table.shape[-1])
        resized[..., :shared] = table[..., :shared]
    return resized


def compute_agreements(cosines: Floats, f: int) -> Floats:
    """Return the mean of each sender's cosines with m of the n senders, (..., n, m), without the f largest of n.

    Those may be with the sender itself and with its accomplices.
    """
    n, partners = cosines.shape[-2:]
    agreements: Floats = np.sort(cosines)[..., : max(1, partners * (n - f) // n)].mean(-1)
    return agreements


def add_round(table: Floats, agreements: Floats, causes: Floats, coordinates: int, f: int) -> Mask:
    """Update the entries, (..., n, columns), in place, and return which senders are excluded: at most f.

    `causes` marks updates that are CONCENTRATED or OVERSIZED. The cosines were measured on `coordinates` numbers.
    """
    chance = USUAL_AGREEMENT - max(coordinates, 1) ** -0.5
    shortfalls = np.minimum(-find_reference(-agreements, f), chance) - agreements
    evidence = np.where(causes == OPPOSED, shortfalls.clip(-MAX_EVIDENCE, MAX_EVIDENCE), MAX_EVIDENCE)
    scores = SCORE_DECAY * table[..., SCORE] + (1 - SCORE_DECAY) * evidence
    thresholds = np.where(table[..., EXCLUDED_ROUNDS] > 0, RETURN_SCORE, EXCLUSION_SCORE)
    is_excluded: Mask = scores > np.maximum(thresholds, find_reference(scores, f))
    is_telling = evidence > table[..., SCORE] / 2  # so a weak round does not replace the reason
    table[..., SCORE] = scores
    table[..., EXCLUDED_ROUNDS] = np.where(is_excluded, table[..., EXCLUDED_ROUNDS] + 1, 0)
    is_strong = (scores > SUSPECT_SCORE) | (table[..., EXCLUDED_ROUNDS] >= LASTING_ROUNDS)
    table[..., IS_SUSPECT] = is_excluded & (is_strong | (table[..., IS_SUSPECT] > 0))
    table[is_telling, CAUSE] = causes[is_telling]
    table[is_telling, AGREEMENT] = agreements[is_telling]
    table[scores < MIN_SCORE, :BLOCKED_ROUNDS] = 0
    return is_excluded


def limit_neighbours(entries: Mapping[Any, Any]) -> ByNode:
    """Return the latest entries of a peer that hold any evidence. Its neighbours may change in each round."""
    known = [(node, entry) for node, entry in entries.items() if entry is not None]
    return ByNode(known[-MAX_REMEMBERED_NEIGHBOURS:])


def list_excluded(state: State, nodes: Collection[Any], *, suspects_only: bool = False) -> dict[Any, str]:
    """Return the evidence against each of these nodes that the aggregator with this state excludes."""
    column = IS_SUSPECT if suspects_only else EXCLUDED_ROUNDS
    return {node: describe_evidence(entry) for node, entry in _iter_entries(state, nodes) if entry[column]}


def list_disagreeing(state: State, nodes: Collection[Any]) -> dict[Any, float]:
    """Return the agreement of each of these nodes whose evidence is a disagreement."""
    return {node: float(entry[AGREEMENT]) for node, entry in _iter_entries(state, nodes) if entry[CAUSE] == OPPOSED}


def judge_neighbours(state: State, nodes: Collection[Any]) -> tuple[dict[Any, str], dict[Any, str]]:
    """Return the evidence against the suspect neighbours of a peer, and a note on each other one that it excludes."""
    suspects = {}
    notes = {}
    for node, entry in _iter_entries(state, nodes):
        rounds = entry[EXCLUDED_ROUNDS]
        if entry[IS_SUSPECT] and rounds >= MIN_COMPARED_ROUNDS:
            suspects[node] = describe_evidence(entry)
        elif rounds:
            notes[node] = f"a neighbour excludes it, because {describe_evidence(entry)}"
    return suspects, notes


def count_blocked(state: State, nodes: Collection[Any], rounds: int) -> int:
    """Return how many of these nodes had an array clipped to nearly nothing in each of so many last rounds."""
    return sum(int(entry[BLOCKED_ROUNDS] >= rounds) for _, entry in _iter_entries(state, nodes))


def describe_changes(before: State, after: State, senders: Collection[Any]) -> list[str]:
    """Return one line for each exclusion and each return in a round with these senders."""
    earlier = list_excluded(before, senders)
    now = list_excluded(after, senders)
    lines = [f"node {node} is excluded: {evidence}" for node, evidence in now.items() if node not in earlier]
    return lines + [f"node {node} is no longer excluded" for node in earlier if node not in now]


def describe_evidence(entry: NDArray[Any]) -> str:
    if entry[CAUSE] == CONCENTRATED:
        return "its updates are concentrated on a few parameters"
    if entry[CAUSE] == OVERSIZED:
        return "its updates have a far larger norm than the others"
    return f"its updates disagree with the others (mean cosine {entry[AGREEMENT]:z.2f})"


def _iter_entries(state: State, nodes: Collection[Any]) -> Iterator[tuple[Any, NDArray[Any]]]:
    entries = state.get(EVIDENCE, {})
    for node in nodes:
        entry = entries.get(node)
        if entry is not None:
            yield node, entry.numpy(force=True)
