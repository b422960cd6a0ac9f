"""Train one federation without a server. The nodes step together in NumPy, and mix by byzflow's own aggregators."""

from __future__ import annotations

from collections import defaultdict
from functools import partial

import numpy as np
import torch

from benchmarks.graphs.attacks import Attack, compute_directions
from benchmarks.graphs.federations import Graph
from benchmarks.verdicts.faults import change_samples, flip_labels
from benchmarks.verdicts.training import Run
from byzflow.aggregation.participation import resolve_aggregator
from byzflow.engine.stack import run_stack
from byzflow.operators import Operator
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


def mix_models(operator: Operator, models: np.ndarray, indices: np.ndarray, weights: np.ndarray) -> np.ndarray:
    """Return the result of each receiver, for the indices of its rows and their weights, (receivers, n) each."""
    result = run_stack(operator, torch.from_numpy(models), torch.from_numpy(indices), weights=torch.from_numpy(weights))
    if result.errors:
        raise next(iter(result.errors.values()))
    return result.values.numpy()


def mix_candidates(
    operator: Operator,
    models: np.ndarray,
    indices: np.ndarray,
    weights: np.ndarray,
    is_false: np.ndarray,
    candidates: np.ndarray,
) -> np.ndarray:
    """Return the results if each receiver gets a candidate from its attackers, (candidates, receivers, d)."""
    count, receivers, d = candidates.shape
    places = len(models) + np.arange(count * receivers).reshape(count, receivers, 1)
    all_indices = np.where(is_false, places, indices).reshape(count * receivers, -1)
    all_models = np.concatenate([models, candidates.reshape(-1, d)])
    return mix_models(operator, all_models, all_indices, np.tile(weights, (count, 1))).reshape(candidates.shape)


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
    run, random = Run(graph.make_sites(seed), "mean"), np.random.default_rng(seed)
    is_attacker = np.arange(graph.nodes) < graph.attackers * (attack is not None or is_oracle)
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
            receivers = indices[:, 0]
            rule_here = operator.without(tuple(range(count, count + absent)), count + absent)
            weights = np.take_along_axis(matrix[receivers], indices, 1)
            models[receivers] = mix_models(rule_here, trained, indices, weights)
            is_attacked = is_attacker[indices].any(1) & ~is_attacker[receivers]
            if attack is not None and directions is not None and is_attacked.any():
                indices, victims = indices[is_attacked], receivers[is_attacked]
                is_false = is_attacker[indices]
                mix = partial(mix_candidates, rule_here, trained, indices, weights[is_attacked], is_false)
                models[victims] = attack.mislead(trained[indices], is_false, directions[victims], mix)
    scores = run.compute_scores(run.split_layers(models[~is_attacker]), run.test.x[None])[0]
    accuracies: np.ndarray = 100 * (scores.argmax(2) == run.test.y).mean(1)
    return accuracies
