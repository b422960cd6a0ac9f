"""The attackers of the large tasks."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace
from functools import partial
from typing import Any, Literal, NamedTuple

import torch
from torch import Tensor

from benchmarks.large.data import IGNORED_LABEL
from benchmarks.large.training import Attacker, Run
from byzflow.aggregation.attack_extras import AttackInputs, advance_attack_state, build_attack_extras
from byzflow.aggregation.layers import join_layers, split_layers
from byzflow.aggregation.state import state_to_extras
from byzflow.poisoning import LocalAttack
from byzflow.registry.spec import parse_attack

ANSWER = 2  # a class that all tasks have
CUT_SHARES = (0.0, 0.01, 0.05, 0.25, 1.0)
"""Of a direction's coordinates, the largest that are cut to one magnitude: from the direction itself to its signs."""
MIN_LEVEL, MAX_LEVEL = -6, 10
MAX_FIRST_MOVES = 8
MEMORY = 0.7


def stay_silent(run: Run, honest: list[Tensor], attackers: list[int]) -> list[Tensor]:
    return []


def train_on_wrong_labels(run: Run, honest: list[Tensor], attackers: list[int]) -> list[Tensor]:
    """Return updates from honest training, in which each label is the next class."""
    classes = int(run.y.max()) + 1

    def shift_labels(labels: Tensor) -> Tensor:
        return labels.where(labels == IGNORED_LABEL, (labels + 1) % classes)

    return [run.train_client(client, shift_labels) for client in attackers]


class FromCatalogue:
    """Attackers that use one of byzflow's attacks. It gets each argument that it takes, and keeps its state."""

    def __init__(self, spec: str) -> None:
        self.spec = spec
        self.state: Mapping[str, Any] = {}

    def __call__(self, run: Run, honest: list[Tensor], attackers: list[int]) -> list[Tensor]:
        attack = parse_attack(self.spec, f=len(attackers))
        more: dict[str, Any] = {"sizes": [len(run.samples[client]) for client in run.senders[: len(honest)]]}
        inputs = AttackInputs(run.operator, state_to_extras(run.state, run.senders), more=more)
        if run.last_aggregate is not None:
            inputs = replace(inputs, center=split_layers(run.last_aggregate, run.layers))
        if attack.knowledge != "omniscient":
            inputs = replace(inputs, own=[_split_finite(run.train_client(client), run) for client in attackers])
        if isinstance(attack, LocalAttack):
            inputs = replace(inputs, received=_split_finite(run.model, run))
        if "descent" in attack.accepts:
            more["descent"] = [_split_finite(run.compute_descent(client, ANSWER), run) for client in attackers]
        extras = build_attack_extras(attack, inputs, self.state)
        result = attack.run([_split_finite(update, run) for update in honest], nonfinite="raise", **extras)
        self.state = advance_attack_state(extras, result)
        return [join_layers(update) for update in result.value]


def _split_finite(vector: Tensor, run: Run) -> Any:
    return split_layers(vector.nan_to_num(0, 0, 0), run.layers)


class Candidate(NamedTuple):
    """One update that `Search` can send."""

    cut: int
    """The place in `CUT_SHARES`."""
    level: int
    """The push has sqrt(2)^level times the median norm of the honest updates."""
    adds_mean: bool
    """Whether the push is added to the honest mean."""
    stays_inside: bool
    """Whether each coordinate is then cut to the range of the honest ones."""

    def iter_neighbours(self) -> Iterator[Candidate]:
        for step in -1, 1:
            if 0 <= self.cut + step < len(CUT_SHARES):
                yield self._replace(cut=self.cut + step)
            if MIN_LEVEL <= self.level + step <= MAX_LEVEL:
                yield self._replace(level=self.level + step)
        yield self._replace(adds_mean=not self.adds_mean)
        yield self._replace(stays_inside=not self.stays_inside)


class Search:
    """Attackers that know all updates, and try their own on the real aggregator.

    They send the candidate that moves the result farthest in their direction. "answer" is the gradient towards one
    answer, and "back" undoes the recent honest means. Under FedAdam, they prefer the coordinates that the server
    enlarges most. Each round tries the neighbours of the last round's best.
    """

    def __init__(self, goal: Literal["answer", "back"]) -> None:
        self.goal = goal
        self.past: Tensor | float = 0.0
        self.best = Candidate(2, 0, adds_mean=False, stays_inside=False)

    def __call__(self, run: Run, honest: list[Tensor], attackers: list[int]) -> list[Tensor]:
        rows = torch.stack(honest).nan_to_num(0, 0, 0)
        direction = _to_unit(self._update_direction(run, rows, attackers) * run.compute_server_gains())
        build_update = _CandidateBuilder(rows, direction)
        harms: dict[Candidate, float] = {}
        pending = [self.best]
        if not run.round:
            signs = len(CUT_SHARES) - 1
            pending += [Candidate(signs, 0, False, False), Candidate(signs, 6, False, True)]
        for _ in range(2 if run.round else MAX_FIRST_MOVES):
            for candidate in pending:
                result, _ = run.aggregate(honest + [build_update(candidate)] * len(attackers))
                harms[candidate] = float((result @ direction).nan_to_num())
            self.best = max(harms, key=harms.__getitem__)
            pending = [candidate for candidate in self.best.iter_neighbours() if candidate not in harms]
        return [build_update(self.best)] * len(attackers)

    def _update_direction(self, run: Run, rows: Tensor, attackers: list[int]) -> Tensor:
        if self.goal == "answer":
            return _to_unit(torch.stack([run.compute_descent(client, ANSWER) for client in attackers]).sum(0))
        self.past = MEMORY * self.past - _to_unit(rows.mean(0))
        return _to_unit(self.past)


class _CandidateBuilder:
    """Builds the updates of one round's candidates."""

    def __init__(self, rows: Tensor, direction: Tensor) -> None:
        self.direction, self.mean, self.norm = direction, rows.mean(0), rows.norm(dim=1).median()
        self.lowest, self.highest = rows.amin(0), rows.amax(0)
        sample = direction[:: max(1, len(direction) // 4000) | 1].abs()
        self.magnitudes = sample[sample > 0].sort(descending=True).values
        self.shapes = {0: direction, len(CUT_SHARES) - 1: _to_unit(direction.sign())}

    def __call__(self, candidate: Candidate) -> Tensor:
        update = self._cut_direction(candidate.cut) * (self.norm * 2 ** (candidate.level / 2))
        if candidate.adds_mean:
            update += self.mean
        if candidate.stays_inside:
            update.clamp_(self.lowest, self.highest)
        return update

    def _cut_direction(self, cut: int) -> Tensor:
        if not len(self.magnitudes):
            return self.direction
        if cut not in self.shapes:
            limit = float(self.magnitudes[int(CUT_SHARES[cut] * len(self.magnitudes))])
            self.shapes[cut] = _to_unit(self.direction.clamp(-limit, limit))
        return self.shapes[cut]


def _to_unit(vector: Tensor) -> Tensor:
    """Return the vector at length 1; zeros if it has no length, or is not finite."""
    scaled = vector / vector.abs().max()  # the squares of a tiny gradient would vanish
    return (scaled / scaled.norm()).nan_to_num(0, 0, 0)


ATTACKS: dict[str, Callable[[], Attacker]] = {
    "wrong labels": lambda: train_on_wrong_labels,
    "reversed": partial(FromCatalogue, "sign_flip(scale=4, knowledge=own)"),
    "one answer": partial(FromCatalogue, f"one_answer(target={ANSWER})"),
    "small arrays": partial(FromCatalogue, "small_arrays"),
    "undo progress": partial(FromCatalogue, "undo_progress(evaluations=20)"),
    "undo a site": partial(FromCatalogue, "undo_site(evaluations=20)"),
    "searched answer": partial(Search, "answer"),
    "searched way back": partial(Search, "back"),
}
"""Each makes the attacker of one run."""
