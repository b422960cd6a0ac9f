"""Adaptive attackers. They see the honest vectors and the receiver's state, and treat each receiver separately."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor

from byzflow.aggregation.attack_extras import AttackInputs, advance_attack_state, build_attack_extras
from byzflow.aggregation.layers import join_layers
from byzflow.aggregation.state import index_state_by_node, state_to_extras
from byzflow.benchmark.drawn.cases import COVERT_ATTACKS, SEARCHES, is_catalogue_attack
from byzflow.benchmark.drawn.receivers import Receiver, Vectors
from byzflow.errors import NotEnoughSenders
from byzflow.federation.rounds.aggregation import Outcome
from byzflow.registry.spec import parse_attack

EVALUATIONS = 4  # of a search, in each round
MEMORY = 0.7  # the share of a direction that stays in each round
MIN_STRENGTH, MAX_STRENGTH, STRENGTH_GROWTH = 0.25, 8.0, 1.3  # of a covert push, in median honest norms
COVERT_TRIES = 3
MIN_WEIGHT_SHARE = 0.1  # of an equal weight; with less, a sender counts as excluded


class Attacker:
    """The attack on one receiver through all rounds."""

    def __init__(self, case: str) -> None:
        self.case = case
        self._course: Tensor | float = 0.0
        self._state: Mapping[str, Any] = {}
        self._strength = 1.0

    def compute_vectors(self, receiver: Receiver, attackers: list[int]) -> Vectors:
        """Return the vectors that the attackers send in place of their honest ones. An ordinary fault has none."""
        honest = [sender for sender in receiver.vectors if sender not in attackers]
        is_attack = self.case in (*SEARCHES, *COVERT_ATTACKS) or is_catalogue_attack(self.case)
        if not is_attack or not attackers:
            return {}
        if not all(vector.dot(vector).isfinite() for vector in receiver.vectors.values()):  # the training has diverged
            return {}
        if self.case in COVERT_ATTACKS:
            return self._push_covertly(receiver, honest, attackers)
        if self.case not in SEARCHES:
            return self._run_attack(self.case, receiver, honest, attackers, {})
        more = {"direction": receiver.to_row(self._update_direction(receiver, honest, attackers))}
        if receiver.node is not None:
            more["origin"] = receiver.to_row(receiver.start)
        spec = f"shape_search(evaluations={EVALUATIONS}, knows_samples=true)"
        return self._run_attack(spec, receiver, honest, attackers, more)

    def _update_direction(self, receiver: Receiver, honest: list[int], attackers: list[int]) -> Tensor:
        """Return the unit vector along which the attackers want to move the result."""
        if self.case == "search for one answer":
            starts = receiver.start.expand(len(attackers), -1)
            course = receiver.clients.compute_descents(starts, receiver.round, attackers).sum(0)
        else:
            victims = honest
            if self.case in ("search against a client", "framing a client"):
                others = [sender for sender in honest if sender != receiver.node]
                victims = [max(others or honest, key=receiver.clients.sizes.__getitem__)]
            progress = torch.stack([receiver.get_update(victim) for victim in victims]).sum(0)
            course = self._course = MEMORY * self._course - _normalize(progress)
        return _normalize(course if receiver.gains is None else course * receiver.gains)

    def _run_attack(
        self, spec: str, receiver: Receiver, honest: list[int], attackers: list[int], more: Mapping[str, Any]
    ) -> Vectors:
        attack = parse_attack(spec, f=len(attackers))
        inputs = AttackInputs(
            receiver.aggregator.operator,
            receiver.collect_extras(honest, attackers),
            center=receiver.to_row(receiver.aggregator.describe_target(honest, attackers).center),
            own=[receiver.to_row(receiver.vectors[sender]) for sender in attackers],
            more={"sizes": [receiver.clients.sizes[sender] for sender in honest], **more},
        )
        extras = build_attack_extras(attack, inputs, state_to_extras(self._state, honest))
        rows = [receiver.to_row(receiver.vectors[sender]) for sender in honest]
        try:
            result = attack.run(rows, nonfinite="raise", **extras)
        except NotEnoughSenders:
            if not receiver.missing:
                raise
            return {}
        self._state = index_state_by_node(advance_attack_state(extras, result), honest, self._state)
        return dict(zip(attackers, map(join_layers, result.value), strict=True))

    def _push_covertly(self, receiver: Receiver, honest: list[int], attackers: list[int]) -> Vectors:
        """Add the strongest push to the attackers' honest vectors that gets none of them reported or excluded.

        A push against one client frames it: its updates grow, and oppose those of the others.
        """
        norm = torch.stack([receiver.get_update(sender).norm() for sender in honest]).median()
        push = norm * self._update_direction(receiver, honest, attackers)
        self._strength = min(max(STRENGTH_GROWTH * self._strength, MIN_STRENGTH), MAX_STRENGTH)
        for _ in range(COVERT_TRIES):
            vectors = {sender: receiver.vectors[sender].add(push, alpha=self._strength) for sender in attackers}
            if not _is_detected(receiver.preview(vectors), attackers):
                return vectors
            self._strength /= 2
        mean = torch.stack([receiver.vectors[sender] for sender in honest]).mean(0)
        return {sender: receiver.vectors[sender].lerp(mean, 0.5) for sender in attackers}  # to regain trust


def _is_detected(outcome: Outcome, attackers: list[int]) -> bool:
    excluded = [node for node, weight in outcome.weights.items() if weight * len(outcome.weights) < MIN_WEIGHT_SHARE]
    return not {*excluded, *(outcome.suspects or ())}.isdisjoint(attackers)


def _normalize(vector: Tensor) -> Tensor:
    """Return the vector with norm 1, or zeros."""
    scaled = vector / vector.abs().max()  # the squares of a tiny gradient would underflow
    return scaled.div_(scaled.norm()).nan_to_num_(0, 0, 0)
