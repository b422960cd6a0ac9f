"""Train one federation without a server. The nodes step together in NumPy, and mix by byzflow's own aggregators."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass, replace
from functools import partial

import numpy as np
import torch

from benchmarks.graphs.attacks import Attack, compute_directions
from benchmarks.graphs.federations import Graph
from benchmarks.verdicts.faults import change_samples, flip_labels
from benchmarks.verdicts.training import Run
from byzflow.aggregation.participation import count_neutral_votes, resolve_aggregator
from byzflow.engine.stack import run_stack
from byzflow.operators import ROUND_START, Operator
from byzflow.topology.mixing_weights import mixing
from byzflow.topology.topology import topology
from byzflow.topology.varying import Varying

MAX_PLACEMENTS = 10_000


def list_matrices(graph: Graph, seed: int) -> list[np.ndarray]:
    """Return the mixing weights of each round. No node hears more than f of the first nodes."""
    source = topology(graph.topology, graph.nodes, seed)
    if isinstance(source, Varying):
        return [mixing(source.at(number)).matrix for number in range(graph.rounds)]
    matrix, random = mixing(source).matrix, np.random.default_rng(seed)
    for _ in range(MAX_PLACEMENTS):
        order = random.permutation(graph.nodes)
        placed = matrix[np.ix_(order, order)]
        if (placed[:, : graph.attackers] > 0).sum(1).max() <= graph.f:
            return [placed] * graph.rounds
    raise ValueError(f"{graph.attackers} attackers have no places in {graph}")


@dataclass(frozen=True)
class Receivers:
    """Nodes with equally many rows: their indices and mixing weights, (receivers, n), and their models before."""

    indices: np.ndarray
    weights: np.ndarray
    starts: np.ndarray

    def select(self, chosen: np.ndarray) -> Receivers:
        return Receivers(self.indices[chosen], self.weights[chosen], self.starts[chosen])

    def add_votes(self, votes: int) -> Receivers:
        """Return the receivers with copies of the own model for missing neighbours, as a federation adds them."""
        indices = np.column_stack([self.indices, self.indices[:, :1].repeat(votes, 1)])
        return Receivers(indices, np.pad(self.weights, ((0, 0), (0, votes))), self.starts)


def mix_models(operator: Operator, models: np.ndarray, receivers: Receivers) -> np.ndarray:
    """Return the result of each receiver."""
    extras = {"weights": torch.from_numpy(receivers.weights)}
    if ROUND_START in operator.vectors:
        extras[ROUND_START] = torch.from_numpy(receivers.starts)
    result = run_stack(operator, torch.from_numpy(models), torch.from_numpy(receivers.indices), **extras)
    if result.errors:
        raise next(iter(result.errors.values()))
    return result.values.numpy()


def mix_candidates(
    operator: Operator, models: np.ndarray, victims: Receivers, is_false: np.ndarray, candidates: np.ndarray
) -> np.ndarray:
    """Return the results if each receiver gets a candidate from its attackers, (candidates, receivers, d)."""
    count, size, d = candidates.shape
    places = len(models) + np.arange(count * size).reshape(count, size, 1)
    indices = np.where(is_false, places, victims.indices).reshape(count * size, -1)
    receivers = replace(victims.select(np.tile(np.arange(size), count)), indices=indices)
    all_models = np.concatenate([models, candidates.reshape(-1, d)])
    return mix_models(operator, all_models, receivers).reshape(candidates.shape)


def group_receivers(matrix: np.ndarray, is_present: np.ndarray) -> dict[tuple[int, int], list[list[int]]]:
    """Return each present node followed by its senders, by the numbers of its rows and of its absent neighbours."""
    groups = defaultdict(list)
    for node in np.flatnonzero(is_present):
        neighbours = [other for other in np.flatnonzero(matrix[node]) if other != node]
        senders = [other for other in neighbours if is_present[other]]
        groups[1 + len(senders), len(neighbours) - len(senders)].append([node, *senders])
    return groups


def train_graph(
    graph: Graph, seed: int, rule: str, attack: Attack | None = None, is_oracle: bool = False
) -> np.ndarray:
    """Return the test accuracy of each honest node, in per cent. The oracle leaves the attackers out."""
    run = Run(graph.make_sites(seed), "mean")
    *_, models = iter_rounds(run, graph, seed, rule, attack, is_oracle)
    return measure_accuracies(run, models)


def measure_accuracies(run: Run, models: np.ndarray) -> np.ndarray:
    scores = run.compute_scores(run.split_layers(models), run.test.x[None])[0]
    accuracies: np.ndarray = 100 * (scores.argmax(2) == run.test.y).mean(1)
    return accuracies


def iter_rounds(
    run: Run, graph: Graph, seed: int, rule: str, attack: Attack | None, is_oracle: bool = False
) -> Iterator[np.ndarray]:
    """Yield the honest nodes' models after each round. The next round changes them."""
    random = np.random.default_rng(seed)
    attackers = graph.attackers if attack is not None or is_oracle else 0
    is_attacker = np.arange(graph.nodes) < attackers
    if attack is not None:
        change_samples(run, flip_labels)
    operator = resolve_aggregator(rule, None if rule == "gossip" else graph.f, own=True)
    models = np.tile(run.model, (graph.nodes, 1))
    for matrix in list_matrices(graph, seed):
        is_present = np.where(is_attacker, not is_oracle, random.random(graph.nodes) >= graph.churn)
        trained = run.train_sites(list(range(graph.nodes)), models)[0]
        directions = None
        if attack is not None and attack.aim is not None:
            trained[is_attacker] = trained[~is_attacker].mean(0)
            models[is_attacker] = models[~is_attacker].mean(0)
            directions = compute_directions(attack.aim, models, trained, run.random)
        for (count, absent), members in group_receivers(matrix, is_present).items():
            indices = np.array(members)
            nodes = indices[:, 0]
            receivers = Receivers(indices, np.take_along_axis(matrix[nodes], indices, 1), models[nodes])
            receivers = receivers.add_votes(count_neutral_votes(operator, graph.f, count, absent))
            models[nodes] = mix_models(operator, trained, receivers)
            is_attacked = is_attacker[indices].any(1) & ~is_attacker[nodes]
            if attack is not None and directions is not None and is_attacked.any():
                victims, places = receivers.select(is_attacked), nodes[is_attacked]
                is_false = is_attacker[victims.indices]
                mix = partial(mix_candidates, operator, trained, victims, is_false)
                models[places] = attack.mislead(trained[victims.indices], is_false, directions[places], mix)
        yield models[attackers:]
