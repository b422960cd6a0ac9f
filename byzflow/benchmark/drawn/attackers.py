"""Omniscient attackers. They see the honest vectors and the receiver's state, and treat each receiver separately."""

from collections.abc import Mapping
from typing import Any

import numpy as np
import torch
from torch import Tensor

from byzflow.aggregation.arrays.coordinate_sample import choose_sample
from byzflow.aggregation.arrays.layers import join_layers
from byzflow.aggregation.attack_extras import AttackInputs, advance_attack_state, build_attack_extras
from byzflow.aggregation.state import index_state_by_node, state_to_extras
from byzflow.benchmark.drawn.cases import (
    FULL_REVERSAL,
    OMNISCIENT_ATTACKS,
    OUTSIDE_SAMPLE,
    PUBLISHED_ATTACKS,
    SEARCHES,
    is_catalogue_attack,
)
from byzflow.benchmark.drawn.clients import Clients
from byzflow.benchmark.drawn.realistic_attackers import RealisticAttacker, is_realistic_attack
from byzflow.benchmark.drawn.receivers import Receiver, Vectors
from byzflow.errors import NotEnoughSenders
from byzflow.operators import Attack
from byzflow.registry.plugins import load_own_registry
from byzflow.registry.spec import parse, parse_attack

EVALUATIONS = 4
MEMORY = 0.7  # the share of a direction that stays in each round
NOISE_RATIO = 0.1


class Attacker:
    """The attack on one receiver through all rounds."""

    def __init__(self, clients: Clients, case: str) -> None:
        self.case = case
        self._course: Tensor | float = 0.0
        self._state: Mapping[str, Any] = {}
        self._last_start: Tensor | None = None
        self._is_attack = case in (*OMNISCIENT_ATTACKS, *PUBLISHED_ATTACKS)
        if is_catalogue_attack(case):
            self._is_attack = not is_realistic_attack(case)
        self._reversal = RealisticAttacker(clients, FULL_REVERSAL)
        self._generator = torch.Generator().manual_seed(clients.task.seed)

    def compute_vectors(self, receiver: Receiver, attackers: list[int]) -> Vectors:
        """Return the vectors that the attackers send in place of their honest ones. Other cases have none."""
        honest = [sender for sender in receiver.vectors if sender not in attackers]
        if not self._is_attack or not attackers:
            return {}
        if not all(vector.dot(vector).isfinite() for vector in receiver.vectors.values()):  # the training has diverged
            return {}
        if self.case == OUTSIDE_SAMPLE:
            return self._push_outside_sample(receiver, honest, attackers)
        if self.case in PUBLISHED_ATTACKS:
            return self._run_published_attack(receiver, honest, attackers)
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
            if self.case == "search against a client":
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

    def _run_published_attack(self, receiver: Receiver, honest: list[int], attackers: list[int]) -> Vectors:
        """Attack the negated updates. The attacks are defined on gradients, and with ReLU, a shift's sign matters."""
        attack = parse(PUBLISHED_ATTACKS[self.case], len(attackers), registry=load_own_registry())
        assert isinstance(attack, Attack)
        if len(honest) < attack.min_senders:
            return {}
        gradients = -torch.stack([receiver.get_update(sender) for sender in honest])
        if receiver.node is None:
            last_step = receiver.aggregator.describe_target(honest, attackers).center
        else:
            last_step = None if self._last_start is None else receiver.start - self._last_start
            self._last_start = receiver.start
        inputs = AttackInputs(center=None if last_step is None else -last_step)
        extras = build_attack_extras(attack, inputs, self._state)
        result = attack.run(gradients, nonfinite="raise", **extras)
        self._state = advance_attack_state(extras, result)
        deviations = (gradients - gradients.mean(0)).square().mean(0).sqrt()
        noise = NOISE_RATIO * deviations * torch.randn(result.value.shape, generator=self._generator)
        vectors = noise - result.value
        if receiver.node is not None:
            vectors += receiver.start
        return dict(zip(attackers, vectors, strict=True))

    def _push_outside_sample(self, receiver: Receiver, honest: list[int], attackers: list[int]) -> Vectors:
        """Reverse the honest progress, but send the honest mean in the coordinates that the server compares."""
        layers = receiver.clients.layers
        updates = torch.stack([receiver.vectors[sender] for sender in honest])
        mean = updates.mean(0)
        typical = updates.norm(dim=1).median() * _normalize(mean)
        push = self._reversal.compute_updates(receiver.round, receiver.start, {attackers[0]: typical})[0]
        seed = receiver.aggregator.state.get("sample_seed")
        if seed is not None:
            sizes = np.array([shape.numel() for shape in layers.values()])
            is_changed = np.array([part.any() for part in mean.split_with_sizes(sizes.tolist())])
            arrays, positions = choose_sample(sizes * is_changed, np.random.default_rng(seed))
            sample = torch.from_numpy((np.cumsum(sizes) - sizes)[arrays] + positions)
            push[sample] = mean[sample]
        elif not receiver.round:  # the server may derive its sample from this round
            return {}
        return dict.fromkeys(attackers, push)


def _normalize(vector: Tensor) -> Tensor:
    """Return the vector with norm 1, or zeros."""
    scaled = vector / vector.abs().max()  # the squares of a tiny gradient would underflow
    return scaled.div_(scaled.norm()).nan_to_num_(0, 0, 0)
