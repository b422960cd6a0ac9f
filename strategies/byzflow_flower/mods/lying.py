"""Attacks whose replies are well formed, but hold false values."""

from dataclasses import replace
from typing import Any

from flwr.app import Array, ArrayRecord, ConfigRecord, Context, Message, MetricRecord

import byzflow
from byzflow.aggregation.attack_extras import (
    AttackInputs,
    advance_attack_state,
    build_attack_extras,
    drop_unstorable_memory,
    has_memory,
)
from byzflow.aggregation.state import decode_state, encode_state, index_state_by_node, state_to_extras
from byzflow.attackers.job_attack import check_app_can_poison
from byzflow.errors import NotEnoughSenders, SpecError
from byzflow.poisoning import LocalAttack, PoisoningAttack
from byzflow.registry.spec import parse_attack
from byzflow_flower.arrays.sent_model import SentModel
from byzflow_flower.mods.local_attack import LocalAttacker, exempt_integer_arrays
from byzflow_flower.mods.who import ClientAppCallable, Mod, is_training, is_training_result, partition, read_round
from byzflow_flower.robust.replies.validation import get_only_record

LAST_MODEL = "byzflow-free-rider"  # the record in the client's state with the last model received
ATTACK_TREE, ATTACK_TENSORS = "byzflow-attack-tree", "byzflow-attack-tensors"  # the records with an attack's state
NEXT_ROUND = "byzflow-attack-round"
SEEDS_PER_ROUND = 1_000_003  # more than there are partitions


def send(attack: str) -> Mod:
    """Return a mod that trains honestly, and then applies `attack` to the client's own update.

    The attack has h = f = 1. Its `round` is the server's, from 0; if the server sends none, each client counts its own.
    The built-in random attacks draw new numbers for each round and partition, but the same in each run.
    The client's context keeps the attack's state. Its `center` is the model's change since the client's last round.
    The scale of `model_replacement` is the number of clients, `num-partitions`, unless it is given. `one_answer` reads
    its gradient from the first cross-entropy that the app computes with torch; without one, the client fails. Raises
    SpecError if `attack` is not a valid attack, or needs more than the client has.
    """
    check_app_can_poison(operator := parse_attack(attack))
    if not sends_alone(operator):
        raise SpecError(f"{attack} needs to know more than its own update: use AttackedGrid")
    return _make_attack_mod(attack)


def sends_alone(attack: byzflow.Attack) -> bool:
    """Return whether the attack needs only one attacker's own update."""
    try:
        attack.check(1)
    except NotEnoughSenders:
        return False
    return "against" not in attack.accepts and not (isinstance(attack, PoisoningAttack) and attack.poisons_batches)


def _make_attack_mod(attack: str) -> Mod:
    # Parsed when first used, because importing this file must not load every plugin.
    def attack_update(message: Message, context: Context, call_next: ClientAppCallable) -> Message:
        if not is_training(message):
            return call_next(message, context)
        operator, round = parse_attack(attack), _advance_round(message, context)
        if isinstance(operator, LocalAttack):
            return _attack_locally(operator, round, message, context, call_next)
        received = SentModel.from_record(_read_model(message))
        reply = call_next(message, context)
        if reply.has_error():
            return reply
        name, record = get_only_record(reply, ArrayRecord)
        arrays = received.read_arrays(record)
        received = exempt_integer_arrays(received, record)
        own = [received.compute_update(arrays)]
        clients = int(context.node_config.get("num-partitions", 2))
        seed = (round + 1) * SEEDS_PER_ROUND + partition(context)
        inputs = AttackInputs(own=own, round=seed, clock=round, more={"honest": clients - 1})
        if has_memory(operator) or "center" in operator.vector_names:
            update = _run_with_state(operator, inputs, received, context)
        else:
            update = operator(own, **build_attack_extras(operator, inputs, {}))[0]
        reply.content[name] = received.apply_update(update, {buffer: arrays[buffer] for buffer in received.buffers})
        return reply

    return attack_update


def _run_with_state(attack: byzflow.Attack, inputs: AttackInputs, received: SentModel, context: Context) -> Any:
    """Return the update of an attack that needs earlier rounds, and keep its state in the client's context."""
    state = _read_state(context)
    if "model" in state:
        center = {name: -change for name, change in received.compute_update(state["model"]).items()}
        inputs = replace(inputs, center=center)
    if has_memory(attack) and "memory" not in state:  # the first call
        inputs = replace(inputs, round=0)
    memory = state.get("memory", {})
    extras = build_attack_extras(attack, inputs, state_to_extras(memory, [0]))
    result = attack.explain(inputs.own, **extras)
    if has_memory(attack):
        memory = index_state_by_node(advance_attack_state(extras, result), [0], memory)
        state["memory"] = drop_unstorable_memory(memory)
    if "center" in attack.vector_names:
        state["model"] = {name: received.arrays[name].copy() for name in received.weights}
    _write_state(context, state)
    return result.value[0]


def _read_state(context: Context) -> dict[str, Any]:
    if ATTACK_TREE not in context.state:
        return {}
    tree = str(context.state.config_records[ATTACK_TREE]["json"])
    state: dict[str, Any] = decode_state(tree, context.state.array_records[ATTACK_TENSORS].to_torch_state_dict())
    return state


def _write_state(context: Context, state: dict[str, Any]) -> None:
    tree, tensors = encode_state(state)
    context.state[ATTACK_TREE] = ConfigRecord({"json": tree})
    context.state[ATTACK_TENSORS] = ArrayRecord({name: Array(tensor) for name, tensor in tensors.items()})


def _attack_locally(
    attack: LocalAttack, round: int, message: Message, context: Context, call_next: ClientAppCallable
) -> Message:
    received = _read_model(message)
    attacker = LocalAttacker(attack)
    with attacker.watch_training():
        reply = call_next(message, context)
    memory = _read_state(context).get("local_memory", {}) if has_memory(attack) else {}
    attacker.rewrite_reply(received, reply, memory, round)
    if memory:
        _write_state(context, _read_state(context) | {"local_memory": drop_unstorable_memory(memory)})
    return reply


sign_flip = _make_attack_mod("sign_flip")
gaussian = _make_attack_mod("gaussian")
nan = _make_attack_mod("nan")


def free_rider(message: Message, context: Context, call_next: ClientAppCallable) -> Message:
    """Send the last change of the global model as the update; in the first round, no change.

    This is the delta-weights attack of Lin, Du and Liu, 2019, https://arxiv.org/abs/1911.12560. The client still
    trains, but only for its metrics. Its state keeps the last model received.
    """
    if not is_training(message):
        return call_next(message, context)
    record = _read_model(message)
    received, last = SentModel.from_record(record), context.state.get(LAST_MODEL)
    before = received.read_arrays(last) if isinstance(last, ArrayRecord) else received.arrays
    change = {name: received.arrays[name] - before[name] for name in received.weights}
    context.state[LAST_MODEL] = record
    reply = call_next(message, context)
    if is_training_result(reply):
        reply.content[get_only_record(reply, ArrayRecord)[0]] = received.apply_update(change, received.buffer_values)
    return reply


def inflate_weight(message: Message, context: Context, call_next: ClientAppCallable) -> Message:
    """Claim `num-examples` = 1e12. A mean weighted by claims then follows this client's update alone."""
    reply = call_next(message, context)
    if is_training_result(reply):
        get_only_record(reply, MetricRecord)[1]["num-examples"] = 10**12
    return reply


def _read_model(message: Message) -> ArrayRecord:
    """Return a copy of a request's record, which the app may empty. In the older API, its arrays lack their dtype."""
    record = get_only_record(message, ArrayRecord)[1]
    return ArrayRecord({name: array if array.dtype else Array(array.numpy()) for name, array in record.items()})


def _advance_round(message: Message, context: Context) -> int:
    """Return the round from 0, and keep the next one in the client's context."""
    least = context.state.metric_records[NEXT_ROUND]["round"] if NEXT_ROUND in context.state else 0
    round = read_round(message, int(least))  # type: ignore[arg-type]
    context.state[NEXT_ROUND] = MetricRecord({"round": round + 1})
    return round
