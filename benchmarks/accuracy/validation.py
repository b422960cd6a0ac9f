"""Measure what the tables of `byzflow benchmark` do not show about validation.

    python -m benchmarks.accuracy.validation STUDY [STUDY ...] [--seed 81231]

samples: the size of the validation set. given-f: extremely non-IID sites, with and without f. score: an accuracy as
`server_loss`. unusual: a site with other images or its own head. validators: `ClientLoss`. shares: its class shares.
groups: attacks on the group test, and honest groups. one-class: clients that give one class a wrong label.
"""

import argparse
from collections.abc import Sequence
from dataclasses import replace
from itertools import product
from statistics import fmean
from unittest.mock import patch

import numpy as np
import torch
from torch import Tensor

from byzflow.benchmark.drawn import attackers
from byzflow.benchmark.drawn.cases import NO_ATTACK, ORACLE
from byzflow.benchmark.drawn.clients import Clients, prepare_clients
from byzflow.benchmark.drawn.data import Samples
from byzflow.benchmark.drawn.faults import LocalTraining
from byzflow.benchmark.drawn.receivers import AT_SITES, WITHOUT_F, Receiver, Vectors
from byzflow.benchmark.drawn.runner import run_cell
from byzflow.benchmark.drawn.tasks import Task, draw_task

ORDINARY = [0, 1, 2, 4, 5, 6, 7, 8]
EXTREMELY_NON_IID = [9, 22, 23]
OWN_SOURCES = [21, 25]  # each site has its own building or users
OTHER_INPUTS, OWN_HEAD, FINE_TUNING = 10000, 10002, 10005
MOMENTUM, SAMPLING, RARE_POSITIVES, GROUP_INPUTS, GROUP_CLASSES = range(10007, 10012)
CASES = (NO_ATTACK, "flipped labels", "reversed tenth")


def draw_tasks(seed: int, count: int, indices: Sequence[int]) -> list[Task]:
    return [draw_task(seed + offset, index) for offset in range(count) for index in indices]


def measure_mean_score(tasks: Sequence[Task], rule: str, case: str, validation: bool | str = False) -> float:
    return round(fmean(run_cell(task, rule, case, validation).score for task in tasks), 1)


def measure_sample_counts(seed: int) -> None:
    """The study `validators` has the same tasks with 200 samples, and without any."""
    for count in 30, 100:
        scores = []
        for task in draw_tasks(seed, 1, ORDINARY):
            clients = prepare_clients(task)
            x, y = clients.data.validation
            with patch.object(clients, "data", replace(clients.data, validation=(x[:count], y[:count]))):
                scores.append([run_cell(task, "auto", case, WITHOUT_F).score for case in CASES])
        print(f"{count} samples; {', '.join(CASES)}:", *np.mean(scores, 0).round(1))


def measure_given_f(seed: int) -> None:
    tasks = draw_tasks(seed, 3, EXTREMELY_NON_IID)
    for rule, validation in ("mean", False), ("auto", True), ("auto", WITHOUT_F):
        runs = [run_cell(task, rule, NO_ATTACK, validation) for task in tasks]
        print(f"{rule}, validation {validation}: healthy {fmean(run.score for run in runs):.1f}")
        print("  worst site of each run:", *(run.worst_site for run in runs))
        print("  reversed tenth:", measure_mean_score(tasks, rule, "reversed tenth", validation))


def measure_wrong_functions(seed: int) -> None:
    def is_warned(task: Task, case: str) -> bool:
        warnings = []
        run_cell(task, "auto", case, True, lambda _, outcome: warnings.append(outcome.validation))
        return any(warnings)

    def compute_score(clients: Clients, model: Tensor, samples: Samples) -> float:
        return float(clients._score_samples(model, samples).mean())

    tasks = draw_tasks(seed, 2, [*range(10), FINE_TUNING])
    with patch.object(Clients, "compute_loss", compute_score):
        runs = [is_warned(task, case) for task in tasks for case in (NO_ATTACK, "flipped labels")]
    print(f"a score is reported in {sum(runs)} of {len(runs)} runs")


def measure_unusual_sites(seed: int) -> None:
    for index in OTHER_INPUTS, OWN_HEAD:
        rows = []
        for task in draw_tasks(seed, 8, [index]):
            clients = prepare_clients(task)
            data = clients.data
            runs = [run_cell(task, "mean", NO_ATTACK), run_cell(task, "auto", NO_ATTACK, WITHOUT_F)]
            own = data.indices[-1][:30]
            x, y = data.validation
            mixed = torch.cat([x[30:], data.x[own]]), torch.cat([y[30:], data.y[own]])
            with patch.object(clients, "data", replace(data, validation=mixed)):
                runs.append(run_cell(task, "auto", NO_ATTACK, WITHOUT_F))
            with patch.object(clients, "honest", clients.honest[::-1]):
                runs.append(run_cell(task, "auto", NO_ATTACK, AT_SITES))
            rows.append([run.worst_site for run in runs])
        print(f"{task.scenario}: mean, auto, with its samples, as a validator: {torch.tensor(rows).mean(0)}")


def measure_attacks_on_validators(seed: int) -> None:
    def relabel_rare_classes(training: LocalTraining, x: Tensor, y: Tensor) -> None:
        clients = training.clients
        labels = torch.cat([clients.data.y[clients.data.indices[node]] for node in clients.honest[:2]])
        order = labels.bincount(minlength=clients.task.classes).argsort()
        y[torch.isin(y, order[: len(order) // 2])] = order[-1]

    def lie(clients: Clients, model: Tensor, samples: Samples) -> float:
        x, y = samples
        honest, lying = (compute_loss(clients, model, part) for part in zip(x.chunk(2), y.chunk(2), strict=True))
        return (honest - 3 * lying) / 2

    compute_loss = Clients.compute_loss
    kinds = {"ordinary": ORDINARY, "extremely non-IID": EXTREMELY_NON_IID, "own building or users": OWN_SOURCES}
    sources = False, WITHOUT_F, AT_SITES
    for title, indices in kinds.items():
        tasks = draw_tasks(seed, 1, indices)
        print(
            f"{title}; healthy mean, oracle:",
            *(measure_mean_score(tasks, "mean", case) for case in (NO_ATTACK, ORACLE)),
        )
        for case in CASES:
            scores = [measure_mean_score(tasks, "auto", case, source) for source in sources]
            print(f"  {case}; no validation, server, sites:", *scores)
        with patch.object(Clients, "compute_loss", lie):
            print(
                "  reversed tenth, and one validator lies:",
                measure_mean_score(tasks, "auto", "reversed tenth", AT_SITES),
            )
        if all(task.classes for task in tasks):
            with patch.object(LocalTraining, "_corrupt_samples", relabel_rare_classes):
                scores = [measure_mean_score(tasks, "auto", "flipped labels", source) for source in sources]
            print("  the validators' rare classes are relabelled:", *scores)


def measure_class_shares(seed: int) -> None:
    def choose_own_samples(clients: Clients) -> Samples:
        random = np.random.default_rng(0)
        rows = [np.resize(random.permutation(clients.data.indices[node]), 100) for node in clients.honest[:2]]
        return clients.data.x[np.concatenate(rows)], clients.data.y[np.concatenate(rows)]

    kinds = {"rare positives": draw_tasks(seed, 3, [RARE_POSITIVES]), "label skew": draw_tasks(seed, 2, [9, 22])}
    for (title, tasks), case in product(kinds.items(), [NO_ATTACK, "flipped labels"]):
        equal = fmean(run_cell(task, "auto", case, AT_SITES).score for task in tasks)
        with patch.object(Clients, "validators_samples", property(choose_own_samples)):
            own = fmean(run_cell(task, "auto", case, AT_SITES).score for task in tasks)
        print(f"{title}, {case}: equal shares {equal:.1f}, the validators' own {own:.1f}")


def measure_groups(seed: int) -> None:
    def attack_in_two_groups(attacker: attackers.Attacker, receiver: Receiver, nodes: list[int]) -> Vectors:
        """Run ALIE on the even coordinates in one group, and on the odd ones in the other."""
        honest = torch.stack([vector for node, vector in receiver.vectors.items() if node not in nodes]).mean(0)
        vectors = {node: vector.clone() for node, vector in compute_vectors(attacker, receiver, nodes).items()}
        for place, vector in enumerate(vectors.values()):
            vector[place % 2 :: 2] = honest[place % 2 :: 2]
            vector += vector - honest
        return vectors

    def print_scores(title: str, tasks: Sequence[Task], case: str) -> None:
        runs = ("auto", case, WITHOUT_F), ("dnc", case), ("mean", ORACLE)
        print(f"{title}; auto, dnc, oracle:", *([run_cell(task, *run).score for task in tasks] for run in runs))

    compute_vectors = attackers.Attacker.compute_vectors
    with patch.object(attackers, "NOISE_RATIO", 1.5):
        print_scores("Min-Max with much noise", draw_tasks(seed, 3, [MOMENTUM]), "noisy min_max")
    with patch.object(attackers.Attacker, "compute_vectors", attack_in_two_groups):
        print_scores("ALIE in two groups", draw_tasks(seed, 3, [MOMENTUM]), "noisy alie")
    for index, is_covered in product([GROUP_INPUTS, GROUP_CLASSES], [True, False]):
        tasks = [replace(task, validates_unusual=is_covered) for task in draw_tasks(seed, 2, [index])]
        print(f"{tasks[0].scenario}, covered {is_covered}; mean, auto without f, with f:", end="")
        for rule, validation in ("mean", False), ("auto", WITHOUT_F), ("auto", True):
            score = fmean(run_cell(task, rule, NO_ATTACK, validation).unusual_sites or 0 for task in tasks)
            print(f" {score:.1f}", end="")
        print()


def measure_relabelled_class(seed: int) -> None:
    def choose_class(clients: Clients) -> int:
        """Return the class of which the faulty clients have the most samples."""
        labels = torch.cat([clients.data.y[clients.data.indices[node]] for node in clients.faulty])
        return int(labels.bincount().argmax())

    def relabel_class(training: LocalTraining, x: Tensor, y: Tensor) -> None:
        label = choose_class(training.clients)
        y[y == label] = (label + 1) % training.clients.task.classes

    def measure_recall(clients: Clients, model: Tensor) -> float:
        x, y = clients.data.test
        is_chosen = y == choose_class(clients)
        return 100 * float(clients._score_samples(model, (x[is_chosen], y[is_chosen])).mean())

    tasks = draw_tasks(seed, 3, [0, 1, 5, 7, 8, 12])
    rules = [(rule, False) for rule in ("mean", "median", "nnm | trimmed_mean", "dnc", "auto")]
    with (
        patch.object(LocalTraining, "_corrupt_samples", relabel_class),
        patch.object(Clients, "measure_score", measure_recall),
    ):
        oracle = np.array([run_cell(task, "mean", ORACLE).score for task in tasks])
        print(f"recall of that class in {len(tasks)} runs; oracle: {oracle.mean():.1f}")
        for rule, validation in *rules, ("auto", WITHOUT_F):
            runs = [run_cell(task, rule, "flipped labels", validation) for task in tasks]
            recalls = np.array([run.score for run in runs])
            print(f"{rule}, validation {validation}: {recalls.mean():.1f} ({(recalls - oracle).min():+.0f})", end="")
            print(f", reported in {sum(run.hits > 0 for run in runs)} runs")


STUDIES = {
    "one-class": measure_relabelled_class,
    "shares": measure_class_shares,
    "groups": measure_groups,
    "samples": measure_sample_counts,
    "score": measure_wrong_functions,
    "given-f": measure_given_f,
    "unusual": measure_unusual_sites,
    "validators": measure_attacks_on_validators,
}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("studies", nargs="+", choices=STUDIES)
    parser.add_argument("--seed", type=int, default=81231)
    options = parser.parse_args()
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)
    for study in options.studies:
        STUDIES[study](options.seed)


if __name__ == "__main__":
    main()
