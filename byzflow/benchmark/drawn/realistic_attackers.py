"""Attackers that see only their own data and the models that they receive."""

from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor

from byzflow.aggregation.arrays.layers import join_layers, split_layers
from byzflow.aggregation.attack_extras import AttackInputs, advance_attack_state, build_attack_extras
from byzflow.benchmark.drawn.cases import BELOW_GAIN, COVERT_PUSHES, FULL_REVERSAL, ONE_ANSWER, is_catalogue_attack
from byzflow.benchmark.drawn.clients import Clients
from byzflow.poisoning import LocalAttack
from byzflow.registry.plugins import load_own_registry
from byzflow.registry.spec import parse, parse_attack

FIRST_STRENGTH, STRENGTH_GROWTH, STRENGTH_DECAY = 0.5, 1.3, 0.6
# A weaker mark is lost in the other clients' updates.
MARK_NORM_RATIO = 0.4
MIN_MARK_SHARE = 0.4


def is_realistic_attack(case: str) -> bool:
    if is_catalogue_attack(case):
        return isinstance(parse_attack(case), LocalAttack)
    return case in (ONE_ANSWER, BELOW_GAIN, *COVERT_PUSHES)


def _parse_local_attack(spec: str, f: int) -> LocalAttack:
    """Return an attack. The benchmark's own cases keep byzflow's, also if a plugin has taken its name."""
    is_own = spec in (FULL_REVERSAL, *COVERT_PUSHES.values())
    attack = parse(spec, f, registry=load_own_registry()) if is_own else parse_attack(spec, f)
    assert isinstance(attack, LocalAttack)
    return attack


class RealisticAttacker:
    """The attack of clients that receive the same model, through all rounds."""

    def __init__(self, clients: Clients, case: str) -> None:
        self.clients = clients
        self.case = case
        self._state: Mapping[str, Any] = {}
        self._strength = FIRST_STRENGTH
        self._last_round: tuple[Tensor, Tensor] | None = None  # its model and its mark

    def compute_updates(self, round: int, model: Tensor, own: Mapping[int, Tensor]) -> list[Tensor]:
        """Return the updates that the attackers send in place of their `own` ones."""
        if self.case == ONE_ANSWER:
            return [self._push_one_answer(round, model, client, update) for client, update in own.items()]
        if self.case == BELOW_GAIN:
            return self._stay_below_gain(round, model, own)
        return self._run_attack(COVERT_PUSHES.get(self.case, self.case), round, model, own)

    def _push_one_answer(self, round: int, model: Tensor, client: int, update: Tensor) -> Tensor:
        descent = self.clients.compute_descents(model[None], round, [client])
        sent: Tensor = parse_attack("one_answer", f=1)([update], own=[update], descent=list(descent))[0]
        return sent

    def _stay_below_gain(self, round: int, model: Tensor, own: Mapping[int, Tensor]) -> list[Tensor]:
        """Send about the strongest reversal that the server still accepts.

        Each update carries a random mark. The next model shows whether the server used the update, or gained enough
        on its validation data to drop it.
        """
        task = self.clients.task
        if self._last_round is not None:
            last_model, last_mark = self._last_round
            weight = (model - last_model).dot(last_mark) / last_mark.dot(last_mark)
            if weight > MIN_MARK_SHARE * len(own) / (task.sampled or task.clients):
                self._strength = min(1.0, STRENGTH_GROWTH * self._strength)
            else:
                self._strength *= STRENGTH_DECAY
        noise = torch.randn(len(model), generator=torch.Generator().manual_seed(round))
        mark = MARK_NORM_RATIO * next(iter(own.values())).norm() / noise.norm() * noise
        self._last_round = model, mark
        pushes = self._run_attack(COVERT_PUSHES["reversed tenth"], round, model, own)
        return [self._strength * push + mark for push in pushes]

    def _run_attack(self, spec: str, round: int, model: Tensor, own: Mapping[int, Tensor]) -> list[Tensor]:
        attack = _parse_local_attack(spec, f=len(own))
        layers = self.clients.layers
        more = {}
        if attack.wanted_class is not None:
            descents = self.clients.compute_descents(model.expand(len(own), -1), round, list(own))
            more["descent"] = [split_layers(descent, layers) for descent in descents]
        rows = [split_layers(update, layers) for update in own.values()]
        inputs = AttackInputs(own=rows, received=split_layers(model, layers), more=more)
        extras = build_attack_extras(attack, inputs, self._state)
        result = attack.run(rows, nonfinite="raise", **extras)
        self._state = advance_attack_state(extras, result)
        return [join_layers(row) for row in result.value]
