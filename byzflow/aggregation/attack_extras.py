"""The arguments of an attack in one round. Each host builds them here, so an attack sends the same vectors in all.

A host is the code that runs the rounds: a federation, a sweep, Flower, Lightning or a benchmark.
"""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from functools import cache
from logging import getLogger
from typing import Any

from byzflow.aggregation.rules.stages import list_inner_operators
from byzflow.aggregation.state import encode_state, index_state_by_node, state_to_extras
from byzflow.engine.declared_state import get_declared_state
from byzflow.engine.result import Aggregation
from byzflow.engine.walk import has_state
from byzflow.errors import CheckpointError, ExtraError
from byzflow.operators import METHODS, Attack, Operator, get_keyword_names
from byzflow.registry.spec import parse_aggregator

log = getLogger("byzflow")


@dataclass(frozen=True)
class AttackInputs:
    """The facts of a round that a host offers to an attack, beside the honest vectors. None offers nothing."""

    against: str | Operator | None = None
    """The attacked aggregator."""
    against_state: Mapping[str, Any] | None = field(default_factory=dict)
    """The extras of its next call, for the honest rows and then the attackers' rows. None if the host cannot see it."""
    center: Any = None
    """The last aggregate; None in the first round. In gossip it is the receiver's model."""
    received: Any = None
    """The model from which the round began. Only rows that are models, and a `LocalAttack`, need it."""
    own: Sequence[Any] | None = None
    """The attackers' own honest vectors."""
    round: int = 0
    """The `round` of an attack whose state has none."""
    clock: int | None = None
    """The round of the run, from 0, also if the attacker has missed some. See `follows_clock`."""
    more: Mapping[str, Any] = field(default_factory=dict)
    """Further arguments by name, such as `weights` in gossip or the `descent` of a `LocalAttack`."""


def build_attack_extras(attack: Attack, inputs: AttackInputs, state: Mapping[str, Any]) -> dict[str, Any]:
    """Return the arguments of an attack's call: the inputs that it takes, and the `state` of its last call.

    Warns once if the attack takes the aggregator's state, and the host cannot see it.
    """
    if inputs.against_state is None and inputs.against is not None and "against_state" not in state:
        aggregator = parse_aggregator(inputs.against, attack.f)
        if needs_aggregator_state(attack, aggregator):
            _warn_once(
                f"{attack.name} may be too weak without the state of {aggregator}, which this attacker cannot see: "
                'use byzflow run with attack.knowledge = "omniscient"'
            )
    offers = {"against": inputs.against, "own": inputs.own, "round": inputs.round, **inputs.more}
    if inputs.against is not None:
        offers["against_state"] = inputs.against_state
    for name, vector in ("center", inputs.center), ("received", inputs.received):
        if name in attack.vector_names:  # a plugin may have a number of this name
            offers[name] = vector
    extras = {name: value for name, value in offers.items() if name in attack.accepts and value is not None}
    extras |= state
    if inputs.clock is not None and follows_clock(attack):
        extras["round"] = inputs.clock
    return extras


def follows_clock(attack: Operator) -> bool:
    """Return whether an attack's `round` is that of the run, by which colluders strike together.

    The exceptions declare `_round_is_counter`: it is their seed or their number of samples. No subclass inherits this.
    """
    if "round" not in attack.accepts:
        return False
    return not vars(type(attack)).get("_round_is_counter") or any(map(follows_clock, list_inner_operators(attack)))


@contextmanager
def report_missing_extras(attack: Attack, extras: Mapping[str, Any]) -> Iterator[None]:
    """Raise ExtraError if the attack's call fails without an argument that has no default.

    This is not checked before the call, because a plugin may add the argument in its own `run`.
    """
    try:
        yield
    except TypeError as error:
        for method in METHODS:
            missing = get_keyword_names(type(attack), method, required_only=True) - extras.keys()
            named = [name for name in missing if repr(name) in str(error)]  # Python's message quotes the argument
            if named:
                raise ExtraError(
                    f"{attack.name} needs {min(named)}, which this attacker lacks: give it a default"
                ) from error
        raise


def advance_attack_state(extras: Mapping[str, Any], result: Aggregation) -> dict[str, Any]:
    """Return the state after a call with these extras. It counts the rounds, also if a plugin's `remember` does not."""
    state = dict(result.state)
    if "round" in extras:
        state.setdefault("round", extras["round"] + 1)
    return state


def call_local_attack(attack: Attack, inputs: AttackInputs, memory: dict[str, Any]) -> Any:
    """Return the update of one attacker that sees only its `own`. If the attack has a memory, `memory` is updated."""
    attack = replace(attack, f=1)
    extras = build_attack_extras(attack, inputs, state_to_extras(memory, [0]))
    if not has_memory(attack):
        return attack(inputs.own, **extras)[0]
    result = attack.explain(inputs.own, **extras)
    memory.update(index_state_by_node(advance_attack_state(extras, result), [0], memory))
    return result.value[0]


def drop_unstorable_memory(memory: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return an attack's memory for a checkpoint or a client's context; empty, with a warning, if these cannot hold it.

    A plugin may remember anything, such as a list. That must not cost the checkpoint of the training.
    """
    try:
        encode_state(memory)
    except CheckpointError as error:
        _warn_once(f"the memory of an attack is not saved, so the attack will begin anew: {error}")
        return {}
    return memory


def has_memory(attack: Attack) -> bool:
    """Return whether an attack, or one inside it, remembers more than the number of rounds."""
    if type(attack).remember is not Operator.remember or get_declared_state(type(attack)):
        return True
    return any(has_memory(inner) for inner in list_inner_operators(attack) if isinstance(inner, Attack))


def needs_aggregator_state(attack: Attack, aggregator: Operator) -> bool:
    """Return whether an attack takes the state of this aggregator, and the aggregator has one."""
    return "against_state" in attack.accepts and _keeps_state(aggregator)


def warn_of_mirrored_sign(attack: Operator) -> None:
    """Warn once if an attack on updates or models, or one inside it, has the opposite sign of its paper's."""
    if isinstance(attack, Attack) and attack._is_mirrored_on_updates:
        _warn_once(
            f"{attack.name} is defined on gradients, so on updates and models its sign is mirrored: negative=false "
            "matches the paper here. Either sign can do more harm, so try both"
        )
    for inner in list_inner_operators(attack):
        warn_of_mirrored_sign(inner)


def describe_dropped_nan(rows: str, unprotected: str) -> str:
    """Return the warning for an aggregator "mean" that has got NaN."""
    return f'"mean" drops {rows} with NaN or Inf, so this run does not show their effect: they destroy {unprotected}'


@cache
def _warn_once(text: str) -> None:
    log.warning("%s", text)


def _keeps_state(aggregator: Operator) -> bool:
    for stage in aggregator.parts:
        if getattr(stage, "by_leaf", False):  # it only passes on the state of the rules inside it
            if any(map(_keeps_state, list_inner_operators(stage))):
                return True
        elif has_state(stage):
            return True
    return False
