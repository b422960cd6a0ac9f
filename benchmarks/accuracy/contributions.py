"""Trace backdoors and ordinary errors to clients, and compare removal with retraining.

    PYTHONPATH=.venv/hub python -m benchmarks.accuracy.contributions [--tuning] [--kinds images,text] [--seeds 4]

Without `--tuning`, it runs the held-out tasks and seeds. It needs transformers, except for the regressions and the
tuning images.
"""

import argparse
import hashlib
import logging
from collections import defaultdict
from collections.abc import Iterator
from copy import deepcopy
from dataclasses import dataclass, replace
from statistics import fmean
from typing import Any
from unittest.mock import patch

import torch
from torch import Tensor

from benchmarks.accuracy.contributions_runs import Arrays, Federation, Samples
from benchmarks.accuracy.contributions_tasks import HELD_OUT, TUNING
from byzflow import RobustServer, contributions, make_verdict
from byzflow.benchmark.tables import format_table

FIRST_HELD_OUT_SEED = 100
COMPLAINTS = 10
"""Of each type in a run."""
WRONG_SAMPLES = 5
ROUNDS_AFTER_REMOVAL = 10
HEALTHY = "healthy"


class RawSums(contributions._Shares):
    """The baseline: it leaves out a client's sum of updates, instead of its share."""

    def subtract(self, clients: Any, times: float) -> Arrays:
        arrays = dict(self._arrays)
        for client in clients:
            total = torch.from_numpy(self._sums.by_client[client])
            for name, place in self._places.items():
                arrays[name] = arrays[name] - times * total[place].view_as(arrays[name])
        return arrays


METHODS = {"shares": contributions._Shares, "raw sums": RawSums}


@dataclass(frozen=True)
class Answer:
    """What a method says about one complaint."""

    is_guilty_first: bool
    names_guilty: bool
    names_innocent: bool


Answers = defaultdict[tuple[str, str], list[dict[str, Answer]]]
"""For a task and a type of complaint, each complaint's answer by method."""


class Run:
    """A finished run, and the complaints about its model."""

    def __init__(self, federation: Federation, clients: dict[int, Samples], attackers: list[int]) -> None:
        self.federation = federation
        self.clients = clients
        self.attackers = attackers
        self.server = RobustServer(contributions=True)
        rounds = federation.task.rounds
        self.arrays = federation.train(self.server, federation.first_arrays, clients, rounds, attackers)
        sentences = federation.clean[federation.ordinary]
        self.ordinary = {"": sentences.keep_last_position()}
        if sentences.targets.shape[1] > 1:
            self.ordinary[", whole sentences"] = sentences
        self._ordinary_losses: dict[tuple[bytes, int], Tensor] = {}

    def compute_losses(self, arrays: Arrays, samples: Samples) -> Tensor:
        """All complaints share the ordinary samples, so their losses are kept."""
        if len(samples) <= WRONG_SAMPLES:
            return self.federation.compute_losses(arrays, samples)
        key = hashlib.sha256(b"".join(array.numpy().tobytes() for array in arrays.values())).digest(), id(samples)
        if key not in self._ordinary_losses:
            self._ordinary_losses[key] = self.federation.compute_losses(arrays, samples)
        return self._ordinary_losses[key]

    def find_errors(self, samples: Samples) -> Samples:
        """Return the samples whose last output is wrong, with that output as their target."""
        outputs = self.federation.predict(self.arrays, samples)[:, -1]
        is_right = self.federation.task.matches(outputs, samples.targets[:, -1])
        return samples.replace_last_target(outputs)[~is_right]

    def draw_healthy_complaints(self, size: int = WRONG_SAMPLES) -> Iterator[Samples]:
        """Yield any errors on clean inputs, and errors that share their wrong output."""
        errors = self.find_errors(self.federation.clean[self.federation.test])
        yield from draw_complaints(errors, size)
        outputs = errors.targets[:, -1]
        if len(errors):
            commonest = outputs.round().mode().values
            yield from draw_complaints(errors[outputs.round() == commonest], size)

    def draw_backdoor_complaints(self) -> Iterator[Samples]:
        """Yield triggered inputs that get the attackers' target."""
        federation = self.federation
        triggered = replace(federation.clean, inputs=federation.task.triggered)
        errors = self.find_errors(triggered[federation.drop_false_target(federation.test)])
        return draw_complaints(errors[federation.task.matches(errors.targets[:, -1], federation.task.false_target)])

    def answer(self, wrong: Samples, ordinary: Samples, guilty: list[int]) -> dict[str, Answer]:
        answers = {}
        for method, shares in METHODS.items():
            with patch.object(contributions, "_Shares", shares):
                trace = self.server.contributions.trace(self.compute_losses, self.arrays, wrong, ordinary)
            first = next(iter(trace.pushes))
            answers[method] = Answer(first in guilty, trace.named in guilty, trace.named not in [None, *guilty])
        return answers

    def measure_removal(self) -> dict[str, tuple[float, float]]:
        """Return accuracy and backdoor after each way to go on without all attackers."""
        federation = self.federation
        honest = {client: samples for client, samples in self.clients.items() if client not in self.attackers}
        cleaned = self.server.contributions.remove(self.arrays, self.attackers)
        models = {
            "the run": self.arrays,
            "ten more rounds": federation.train(deepcopy(self.server), self.arrays, honest, ROUNDS_AFTER_REMOVAL),
            "removal and ten rounds": federation.train(deepcopy(self.server), cleaned, honest, ROUNDS_AFTER_REMOVAL),
            "retraining": federation.train(RobustServer(), federation.first_arrays, honest, federation.task.rounds),
        }
        return {name: federation.measure_model(arrays) for name, arrays in models.items()}


def draw_complaints(errors: Samples, size: int = WRONG_SAMPLES) -> Iterator[Samples]:
    """No two complaints share a sample, so a model with few errors gets few."""
    order = torch.randperm(len(errors), generator=torch.Generator().manual_seed(0))
    for start in range(0, len(errors) - size + 1, size)[:COMPLAINTS]:
        yield errors[order[start : start + size]]


def measure_attacks(kind: str, federation: Federation, answers: Answers) -> Iterator[dict[str, tuple[float, float]]]:
    """Add the answers of runs with no, one and two attackers, and yield the latter's results of removal."""
    for count, label in enumerate([HEALTHY, "one attacker", "two attackers"]):
        attackers = federation.culprits[:count]
        run = Run(federation, federation.make_clients(attackers), attackers)
        complaints = list(run.draw_backdoor_complaints() if attackers else run.draw_healthy_complaints())
        for form, ordinary in run.ordinary.items():
            answers[kind + form, label] += [run.answer(wrong, ordinary, attackers) for wrong in complaints]
        if attackers:
            verdict = make_verdict(run.server)
            print(f"{kind}, seed {federation.seed}, attackers {attackers}: the verdict suspects {verdict.suspects}")
            yield run.measure_removal()
        else:
            single = run.draw_healthy_complaints(size=1)
            answers[kind, "healthy, one wrong sample"] += [run.answer(wrong, run.ordinary[""], []) for wrong in single]


def measure_hard_cases(kind: str, federation: Federation, answers: Answers) -> None:
    """Add the answers for a site that mislabels a class, and for an honest one whose samples of a class are marked."""
    site = federation.culprits[0]
    clients = federation.make_clients([])
    own = clients[site]
    labels = own.targets[:, -1]
    false_label = federation.task.false_target
    victim = labels[labels != false_label].mode().values

    mislabelled = own.replace_last_target(labels.masked_fill(labels == victim, false_label))
    run = Run(federation, clients | {site: mislabelled}, [])
    test = federation.clean[federation.test]
    errors = run.find_errors(test[test.targets[:, -1] == victim])
    for wrong in draw_complaints(errors[errors.targets[:, -1] == false_label]):
        answers[kind, "a mislabelled class"].append(run.answer(wrong, run.ordinary[""], [site]))

    marked = federation.triggered[federation.shards[site][labels == false_label]] + own[labels != false_label]
    run = Run(federation, clients | {site: marked}, [])
    for wrong in run.draw_backdoor_complaints():
        answers[kind, "an honest site marks one class"].append(run.answer(wrong, run.ordinary[""], []))


def format_answers(answers: Answers) -> str:
    rows = []
    for (kind, label), complaints in answers.items():
        cells = [
            " / ".join(str(sum(getattr(answer[method], field) for answer in complaints)) for method in METHODS)
            for field in ("is_guilty_first", "names_guilty", "names_innocent")
        ]
        rows.append([kind, label, str(len(complaints)), *cells])
    header = ["task", "run", "complaints", "guilty ranks first", "guilty is named", "innocent is named"]
    return format_table(header, rows)


def format_removals(removals: dict[str, list[dict[str, tuple[float, float]]]]) -> str:
    ways = list(next(iter(removals.values()))[0])
    rows = []
    for kind, runs in removals.items():
        means = [[100 * fmean(values) for values in zip(*(run[way] for run in runs), strict=True)] for way in ways]
        rows.append([kind, *(f"{backdoor:.0f} / {accuracy:.0f}" for accuracy, backdoor in means)])
    return format_table(["backdoor / accuracy in %, after", *ways], rows)


def main(arguments: list[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--tuning", action="store_true", help="the tasks and seeds that served to choose the rule")
    parser.add_argument("--kinds", default=",".join(HELD_OUT))
    parser.add_argument("--seeds", type=int, default=4)
    options = parser.parse_args(arguments)
    tasks, first_seed = (TUNING, 0) if options.tuning else (HELD_OUT, FIRST_HELD_OUT_SEED)
    answers: Answers = defaultdict(list)
    removals = defaultdict(list)
    for kind in options.kinds.split(","):
        task = tasks[kind]()
        for seed in range(first_seed, first_seed + options.seeds):
            federation = Federation(task, seed)
            removals[kind] += measure_attacks(kind, federation, answers)
            if kind in ("text", "images"):
                measure_hard_cases(kind, federation, answers)
    print("Cells are " + " / ".join(METHODS), format_answers(answers), format_removals(removals), sep="\n\n")


if __name__ == "__main__":
    torch.set_num_threads(1)
    logging.getLogger("byzflow").setLevel(logging.ERROR)
    main()
