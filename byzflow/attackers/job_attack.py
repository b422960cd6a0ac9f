"""An attack on a user's own job, whose workers, ranks or peers send arrays by name."""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from numbers import Integral
from typing import Any

import torch
from torch import Tensor

from byzflow.aggregation.attack_extras import (
    AttackInputs,
    advance_attack_state,
    build_attack_extras,
    report_missing_extras,
)
from byzflow.aggregation.state import index_state_by_node, state_to_extras
from byzflow.attackers.descent import DescentProbe
from byzflow.common.global_rngs import fork_global_rngs
from byzflow.errors import SpecError, UnknownOperator, format_error
from byzflow.operators import Attack, Operator
from byzflow.poisoning import LocalAttack, PoisoningAttack
from byzflow.registry.spec import parse_attack

Row = dict[str, Tensor]
TRIAL_ROUNDS = 2  # the second one gets the state of the first
FLIP_LABELS = (
    "remove attack, and pass poison=lambda batch: (batch[0], label_flip(batch[1], classes=10)), with your number of "
    "classes, after `from byzflow_attacks.poisoned_data import label_flip`"
)


def list_attackers(option: str, indices: Any, count: int | None = None) -> list[int]:
    """Return the sorted indices of the attackers among `count` participants, if that is known."""
    listed = list(indices) if isinstance(indices, Iterable) else []
    are_indices = all(isinstance(index, Integral) and not isinstance(index, bool) for index in listed)
    if not listed or not are_indices or min(listed) < 0 or len(set(listed)) < len(listed):
        raise SpecError(f"{option} must be a list of different ints >= 0, such as [3], got {indices!r:.80}")
    if count is not None and (max(listed) >= count or len(listed) == count):
        raise SpecError(f"{option} must be some of 0 to {count - 1}, and leave one of them honest, got {listed}")
    return sorted(map(int, listed))


def resolve_attack(spec: str | Operator, f: int, flip_advice: str = FLIP_LABELS) -> Attack:
    """Return the attack of f attackers. `flip_advice` says how this job's attackers train on wrong labels."""
    if not isinstance(spec, str | Operator):
        raise SpecError(f'attack must be a name such as "ipm(tau=3)", or an operator, got {spec!r:.80}')
    try:
        attack = parse_attack(spec, f)
    except UnknownOperator:
        if str(spec).partition("(")[0].strip() == "label_flip":
            raise SpecError(f"label_flip changes the attackers' data, and not what they send: {flip_advice}") from None
        raise
    if attack.f != f:
        raise SpecError(f"{attack} is made for f={attack.f} attackers, and this job has {f}: set f={f}")
    if isinstance(attack, PoisoningAttack) and attack.needs_server:
        raise SpecError(f"{attack.name} trains several times a step: use byzflow run, or use backdoor(length=median)")
    return attack


def check_app_can_poison(attack: Attack) -> None:
    """Raise SpecError for an attack that needs more of an app than one training with the app's own trigger."""
    if isinstance(attack, PoisoningAttack) and (attack.needs_server or attack.splits_trigger):
        need = "steer the clients' training" if attack.needs_server else "split the app's trigger"
        raise SpecError(f"{attack} cannot {need} in Flower: use byzflow run, or backdoor(length=median)")


def get_wanted_class(attack: Attack | None) -> int | None:
    """Return the class towards which the attack needs a gradient; None if it needs none."""
    return attack.wanted_class if isinstance(attack, LocalAttack) else None


def make_probe(attack: Attack | None) -> DescentProbe | None:
    """Return the context in which an attacker computes its loss, if the attack needs one."""
    wanted_class = get_wanted_class(attack)
    if attack is None or wanted_class is None:
        return None
    return DescentProbe(attack.name, wanted_class)


def add_local_inputs(
    attack: Attack | None, inputs: AttackInputs, model: Row | None, descents: Sequence[Row] | None, gradients: bool
) -> AttackInputs:
    """Return the inputs with those of a `LocalAttack`. `gradients` is False if the rows are updates."""
    if not isinstance(attack, LocalAttack):
        return inputs
    if attack.wanted_class is None:
        descents = None
    return replace(inputs, received=model, more={"descent": descents, "gradients": gradients})


def run_attack(
    attack: Attack, honest: Sequence[Row], inputs: AttackInputs, state: Mapping[str, Any]
) -> tuple[list[Row], dict[str, Any]]:
    """Return the attackers' rows, and the attack's next state.

    Raises NonFiniteRows or NotEnoughSenders if too few honest rows are usable.
    """
    extras = build_attack_extras(attack, inputs, state)
    with report_missing_extras(attack, extras):
        result = attack.explain(honest, **extras)
    return list(result.value), advance_attack_state(extras, result)


def run_attack_by_sender(
    attack: Attack, honest: Mapping[Any, Row], inputs: AttackInputs, memory: Mapping[str, Any]
) -> tuple[list[Row], dict[str, Any]]:
    """Do the same as `run_attack` for honest senders that change. `memory` is the state by sender."""
    senders = list(honest)
    attack.check(len(senders))
    rows, state = run_attack(attack, list(honest.values()), inputs, state_to_extras(memory, senders))
    return rows, index_state_by_node(state, senders, memory)


@torch.no_grad()
def try_attack(attack: Attack, model: Row, num_honest: int, against: str | Operator, gradients: bool) -> None:
    """Raise SpecError if an attack fails on random rows in the shapes of a model."""
    generator = torch.Generator().manual_seed(7)

    def draw_row() -> Row:
        row = {}
        for name, array in model.items():
            dtype = torch.promote_types(array.dtype, torch.float32)
            row[name] = (1 + torch.randn(array.shape, generator=generator, device="cpu")).to(array.device, dtype)
        return row

    own = attack.f * [draw_row()]
    inputs = add_local_inputs(attack, AttackInputs(against, own=own), draw_row(), own, gradients)
    honest = [draw_row() for _ in range(num_honest)]
    state: dict[str, Any] = {}
    try:
        with fork_global_rngs():
            for _ in range(TRIAL_ROUNDS):
                _, state = run_attack(attack, honest, inputs, state)
                inputs = replace(inputs, center=honest[0])
    except Exception as error:  # a plugin chooses its own error
        raise SpecError(f"{attack.name} does not run against {against}: {format_error(error)}") from error
