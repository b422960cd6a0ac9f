"""Where an operator runs. Each answer comes from the checks of that place, and from a trial on made-up updates."""

import io
import warnings
from collections.abc import Callable
from contextlib import redirect_stdout
from typing import NamedTuple

import torch

from byzflow.aggregation.participation import MIN_ASKED, resolve_aggregator
from byzflow.aggregation.rules.operator_trial import compute_sample_loss, try_operator
from byzflow.aggregation.rules.rank_checks import (
    check_aggregator,
    check_fsdp_aggregator,
    list_undeclared_keys,
    reads_layers,
)
from byzflow.attackers.job_attack import check_app_can_poison, resolve_attack, try_attack
from byzflow.engine.walk import has_state
from byzflow.errors import NeedsWholeRows, SpecError, sanitize_line
from byzflow.operators import Attack, Chain, Operator, PreAggregator
from byzflow.peers.attacked_peer import resolve_peer_attack
from byzflow.peers.mixer import MixOptions, make_mixer
from byzflow.registry.spec import parse, parse_attack


class Support(NamedTuple):
    """Whether an operator runs in a place. `note` is the option that it needs there, or the reason why it does not."""

    runs: bool
    note: str

    def __str__(self) -> str:
        if not self.runs:
            return f"no: {self.note}"
        return f"yes, with {self.note}" if self.note else "yes"


def find_places(operator: Operator) -> dict[str, Support]:
    """Return where an operator runs, by the name of each place. A pre-aggregator is tried in front of the mean."""
    checks = ATTACK_CHECKS if isinstance(operator, Attack) else CHECKS
    if checks is CHECKS and isinstance(operator.parts[-1], PreAggregator):
        operator = Chain((*operator.parts, parse("mean")))
    places = {}
    for place, check in checks.items():
        try:
            with warnings.catch_warnings(action="ignore"), redirect_stdout(io.StringIO()):  # a plugin may print
                places[place] = Support(True, check(operator))
        except NeedsWholeRows:
            places[place] = Support(False, f"{operator} needs whole updates, and here they are sharded")
        except Exception as error:  # a plugin chooses its own error
            places[place] = Support(False, sanitize_line(str(error) or repr(error)))
    return places


def _check_flower(operator: Operator) -> str:
    try_operator(resolve_aggregator(operator), has_layers=True, is_sharded=False)
    options = {"server_loss=": operator.needs_server_loss, "server_update=": operator.needs_server_update}
    return " and ".join(option for option, is_needed in options.items() if is_needed)


def _check_ranks(operator: Operator, is_sharded: bool) -> frozenset[str]:
    """Return the names in the undeclared state."""
    check_aggregator(resolve_aggregator(operator))
    has_layers = reads_layers(operator) and not operator.vector_names
    state = try_operator(operator, has_layers=has_layers, is_sharded=is_sharded, has_server=False)
    return list_undeclared_keys(operator, state)


def _check_ddp(operator: Operator) -> str:
    try:
        _check_ranks(operator, is_sharded=True)
    except NeedsWholeRows:
        _check_ranks(operator, is_sharded=False)
        return 'trust="gather"'
    return ""


def _check_fsdp(operator: Operator) -> str:
    check_fsdp_aggregator(operator, _check_ranks(operator, is_sharded=True))
    return ""


def _check_peer(operator: Operator) -> str:
    loss = compute_sample_loss if operator.needs_server_loss else None
    count = max(operator.min_senders, 2 * operator.declared + 1, MIN_ASKED)
    mixer = make_mixer(MixOptions(operator, validation_loss=loss), count)
    try_operator(mixer.operator, has_layers=True, is_sharded=False, has_server=False)
    return "" if loss is None else "validation_loss="


def _check_pool(operator: Operator) -> str:
    return " and ".join(filter(None, ["pool=", _check_flower(operator)]))


def _check_pool_shards(operator: Operator) -> str:
    try_operator(operator, has_layers=False, is_sharded=True)
    if any(map(has_state, operator.parts)):
        return "spread(pool, updates), whose explain takes the state of the last round"
    return "spread=True"


def _try_attack(attack: Attack, gradients: bool) -> None:
    model = {"weight": torch.ones(4, 16, device="cpu"), "bias": torch.ones(16, device="cpu")}
    try_attack(attack, model, attack.min_senders + 4, "mean", gradients)


def _check_flower_attack(operator: Operator) -> str:
    attack = parse_attack(operator)
    check_app_can_poison(attack)
    _try_attack(attack, gradients=False)
    return "an app that checks wants_backdoor" if attack.poisons else ""


def _check_lightning_attack(operator: Operator) -> str:
    attack = resolve_attack(operator, parse_attack(operator).f)
    _try_attack(attack, gradients=True)
    return "batches (x, y), or poison=" if attack.poisons else ""


def _check_peer_attack(operator: Operator) -> str:
    f = parse_attack(operator).f
    _try_attack(resolve_peer_attack(operator, f, parse("mean")), gradients=False)
    try:
        resolve_peer_attack(operator, f, make_mixer(MixOptions(), MIN_ASKED).operator)
    except SpecError:
        return "sizes=, or an aggregator that is no gossip rule"
    return ""


def _check_simulated_attack(operator: Operator) -> str:
    attack = parse_attack(operator, own=True)
    if attack.starts_from_own:
        return "a gossip topology"
    _try_attack(attack, gradients=False)
    return ""


ATTACK_CHECKS: dict[str, Callable[[Operator], str]] = {
    "Flower, byzflow try": _check_flower_attack,
    "Lightning, AttackedDDP and VirtualWorkers": _check_lightning_attack,
    "AttackedPeer and AttackedGossip": _check_peer_attack,
    "byzflow run and sweep": _check_simulated_attack,
}
CHECKS: dict[str, Callable[[Operator], str]] = {
    "Flower": _check_flower,
    "Lightning, DDP": _check_ddp,
    "Lightning, FSDP": _check_fsdp,
    "GossipPeer": _check_peer,
    "pool, one worker": _check_pool,
    "pool, sharded": _check_pool_shards,
}
"""Each returns the option that the operator needs, and raises if there is none."""
