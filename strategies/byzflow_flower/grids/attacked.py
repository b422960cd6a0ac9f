"""Flower grid in which some nodes attack together, with knowledge of all honest replies."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import nullcontext
from dataclasses import replace
from logging import getLogger
from typing import Any, Protocol

from flwr.app import ArrayRecord, ConfigRecord, Message, RecordDict
from flwr.serverapp import Grid
from numpy.typing import NDArray

import byzflow
from byzflow.aggregation.attack_extras import (
    AttackInputs,
    advance_attack_state,
    build_attack_extras,
    drop_unstorable_memory,
    needs_aggregator_state,
)
from byzflow.aggregation.participation import count_required_participants
from byzflow.aggregation.state import index_state_by_node, state_to_extras
from byzflow.errors import SpecError
from byzflow.poisoning import LocalAttack, PoisoningAttack
from byzflow.registry.spec import parse_aggregator, parse_attack
from byzflow_flower.arrays.sent_model import Arrays, SentModel, describe_non_finite
from byzflow_flower.grids.local import LocalGrid
from byzflow_flower.mods.local_attack import LocalAttacker
from byzflow_flower.mods.poisoning import ask_for_backdoor, check_app_can_poison
from byzflow_flower.mods.who import PARTITION_RECORD, is_training
from byzflow_flower.robust.replies import get_only_record

logger = getLogger("flwr")  # Flower's own


class Defence(Protocol):
    """The parts of a robust strategy that an attacker knows: the round's aggregator, its f, its state by node."""

    operator: byzflow.Operator
    f: int
    state: Mapping[str, Any]


class AttackedGrid(Grid):
    """Grid that replaces the training replies of some nodes by an omniscient attack on the honest ones.

        strategy.start(AttackedGrid(grid, "alie", f=3), ...)         # any strategy, Flower's own included
        strategy.start(AttackedGrid(grid, "opt_alie", f=3, against=strategy), ...)    # adapted to this strategy

    The attack (`byzflow.attack`) is computed from the honest nodes' updates, which are their replies minus the model
    that was sent. Some attacks also use the updates of the attackers' own clients. An attacker's reply keeps its
    metrics and its integer arrays. If its client gave none, those of an honest reply are used. Only attackers that were
    asked in a round attack in it. Evaluation, and messages sent with `push_messages`, are not attacked. For "backdoor",
    the app's train function must check `wants_backdoor(message)`. "one_answer" reads a gradient from the clients'
    training, so it needs a `LocalGrid` without workers. With other grids, use the mod `send`.

    An attack such as "rop" gets the last change of the model as `center`, or the aggregator's own centre. The attack
    keeps its state between rounds, and the `checkpoint` of `Robust` holds it.

    Parameters
    ----------
    grid : the grid to use.
    attack : for example "alie", "ipm" or "sign_flip". Its f is the number of attackers of the round.
    f : number of attackers. They are the first f of the sorted node ids, fixed when training first starts.
    nodes : the attackers by id, instead of f. In a simulation, node ids differ from run to run. There, give a function
        that finds the attackers by their replies, such as `first_partitions`.
    against : the aggregator to which an adaptive attack is adapted: a string, an operator, or the `Robust` that is
        attacked. With `Robust`, the attack knows the aggregator and its state in each round. Other attacks do not use
        it.
    extras : more arguments of the attack.

    Raises
    ------
    SpecError : `attack` is invalid, or needs `against` and none is given. Both or none of f and nodes are given. In the
        first training round: f attackers leave no honest node.

    >>> import numpy as np
    >>> from byzflow_flower import AttackedGrid, LocalGrid
    >>> from flwr.app import ArrayRecord, Message, MetricRecord, RecordDict
    >>> from flwr.clientapp import ClientApp
    >>> from flwr.serverapp.strategy import FedAvg
    >>> app = ClientApp()
    >>> @app.train()
    ... def add_one(message, context):
    ...     arrays = ArrayRecord([array + 1 for array in message.content["arrays"].to_numpy_ndarrays()])
    ...     metrics = MetricRecord({"num-examples": 10})
    ...     return Message(RecordDict({"arrays": arrays, "metrics": metrics}), reply_to=message)
    >>> grid = AttackedGrid(LocalGrid(dict.fromkeys([1, 2, 3, 4], app)), "sign_flip", f=1)
    >>> result = FedAvg(fraction_evaluate=0.0).start(grid, ArrayRecord([np.zeros(2)]), num_rounds=1)
    >>> result.arrays.to_numpy_ndarrays()  # three updates of 1, and one of -1
    [array([0.5, 0.5])]
    """

    _state: Mapping[str, Any] = {}
    _last_model: Arrays | None = None  # only for an attack that takes the centre

    def __init__(
        self,
        grid: Grid,
        attack: str,
        *,
        f: int | None = None,
        nodes: Collection[int] | Callable[[Message], bool] | None = None,
        against: str | byzflow.Operator | Defence | None = None,
        **extras: Any,
    ) -> None:
        parsed = parse_attack(attack)
        check_app_can_poison(parsed)
        if (f is None) == (nodes is None):
            raise SpecError("set either f, the number of attackers, or nodes, their ids")
        if "against" in parsed.accepts and against is None:
            raise SpecError(f"{attack} adapts to an aggregator: pass against=, an aggregator or the attacked strategy")
        if parsed.poisons and callable(nodes):
            raise SpecError(
                f"{parsed.name} changes the attackers' data, so they must be known first: set f or node ids"
            )
        if f is not None and (not isinstance(f, int) or isinstance(f, bool) or f < 0):
            raise SpecError(f"f, the number of attackers, must be an integer >= 0, got {f!r}")
        if isinstance(parsed, LocalAttack):
            _check_local_attack(parsed, grid, extras)
        if isinstance(against, str | byzflow.Operator) and "against_state" not in extras:
            _warn_of_unknown_state(parsed, against)
        self.grid = grid
        self.attack = parsed
        self.against = against
        self._f = f
        self._nodes = nodes
        self._extras = extras

    def _get_attack_state(self) -> dict[str, Any]:
        """Return the state from which the attack can continue; empty if it keeps nothing."""
        state: dict[str, Any] = {}
        if self._state:
            state["memory"] = drop_unstorable_memory(self._state)
        if self._last_model is not None:
            state["last_model"] = self._last_model
        return {self.attack.name: state} if state else {}

    def _set_attack_state(self, state: Mapping[str, Any]) -> None:
        """Continue from a state that `_get_attack_state` returned. After the state of another attack, start anew."""
        own_state = state.get(self.attack.name, {})
        self._state = own_state.get("memory", {})
        self._last_model = own_state.get("last_model")

    def set_run(self, run: Any) -> None:
        self.grid.set_run(run)

    @property
    def run(self) -> Any:
        return self.grid.run

    def create_message(
        self, content: RecordDict, message_type: str, dst_node_id: int, group_id: str, ttl: float | None = None
    ) -> Message:
        return self.grid.create_message(content, message_type, dst_node_id, group_id, ttl)

    def get_node_ids(self) -> Iterable[int]:
        return self.grid.get_node_ids()

    def get_nodes(self) -> Any:
        return self.grid.get_nodes()

    def push_messages(self, messages: Iterable[Message]) -> Iterable[str]:
        """Send messages, without an attack."""
        return self.grid.push_messages(messages)

    def pull_messages(self, message_ids: Iterable[str] | None = None, **options: Any) -> Iterable[Message]:
        """Return replies, without an attack. The arguments are those of the wrapped grid."""
        if message_ids is None:
            return self.grid.pull_messages(**options)
        return self.grid.pull_messages(message_ids, **options)

    def send_and_receive(self, messages: Iterable[Message], *, timeout: float | None = None) -> list[Message]:
        """Send messages and return the replies. In training, the attackers' replies are replaced."""
        messages = list(messages)
        training = any(map(is_training, messages))
        if training and self._nodes is None:
            connected = sorted(self.grid.get_node_ids())
            if self._f is not None and self._f >= len(connected):
                raise SpecError(f"f={self._f} attackers leave no honest node of {len(connected)}: lower f")
            self._nodes = frozenset(connected[: self._f])
        if training and isinstance(self.attack, LocalAttack):
            return self._attack_locally(self.attack, messages, timeout)
        round = self._state.get("round", self._extras.get("round", 0))
        has_left = isinstance(self.attack, PoisoningAttack) and not self.attack.is_active(round)
        if training and self.attack.poisons and not has_left:
            for message in messages:
                if message.metadata.dst_node_id in (self._nodes or ()):  # type: ignore[operator]
                    ask_for_backdoor(message)
        replies = list(self.grid.send_and_receive(messages, timeout=timeout))
        return self._replace_attacker_replies(messages, replies) if training else replies

    def _attack_locally(self, attack: LocalAttack, messages: list[Message], timeout: float | None) -> list[Message]:
        """Return the replies, of which each attacker has changed its own."""
        received = {message.metadata.dst_node_id: get_only_record(message, ArrayRecord)[1] for message in messages}
        # A gradient is read while one client trains.
        batches = [messages] if attack.wanted_class is None else [[message] for message in messages]
        replies = []
        for batch in batches:
            attacker = LocalAttacker(attack)
            may_attack = callable(self._nodes) or batch[0].metadata.dst_node_id in (self._nodes or ())
            with attacker.watch_training() if may_attack else nullcontext():
                batch_replies = list(self.grid.send_and_receive(batch, timeout=timeout))
            for reply in filter(self._is_attacker, batch_replies):
                node = reply.metadata.src_node_id
                memory = dict(self._state.get(str(node), {}))
                attacker.rewrite_reply(received[node], reply, memory)
                if memory:
                    self._state = {**self._state, str(node): memory}
            replies += batch_replies
        return replies

    def _replace_attacker_replies(self, messages: Sequence[Message], replies: Sequence[Message]) -> list[Message]:
        sent = SentModel.from_record(get_only_record(messages[0], ArrayRecord)[1], constants=None)
        center = self._advance_center(sent)
        flagged = [(reply, self._is_attacker(reply)) for reply in replies]
        attackers = [reply for reply, is_attacker in flagged if is_attacker]
        attackers.sort(key=lambda reply: reply.metadata.src_node_id)  # so that each has the same part in every round
        honest = [(r, arrays) for r, is_attacker in flagged if not is_attacker and (arrays := _read_finite(r, sent))]
        honest.sort(key=lambda pair: pair[0].metadata.src_node_id)  # so that "row 0" is the same node in every round
        if not attackers or not honest:
            return list(replies)
        template, template_arrays = honest[0]
        honest_updates = [sent.compute_update(arrays) for _, arrays in honest]
        clean = {reply.metadata.src_node_id: _read_finite(reply, sent) for reply in attackers}
        # An honest update replaces a client's update that cannot be used.
        own = [honest_updates[0] if a is None else sent.compute_update(a) for a in clean.values()]
        senders: list[int | None] = [reply.metadata.src_node_id for reply, _ in honest]
        inputs = AttackInputs(center=center, own=own)
        if self.attack.accepts & {"against", "against_state"}:
            votes, inputs = _add_defence(inputs, self.against, senders, list(clean))
            honest_updates += votes * [sent.compute_update(sent.arrays)]
            senders += votes * [None]
        attack = replace(self.attack, f=len(attackers))
        extras = build_attack_extras(attack, inputs, self._extras | state_to_extras(self._state, senders))
        outcome = attack.explain(honest_updates, **extras)
        self._state = {
            **self._state,
            **index_state_by_node(advance_attack_state(extras, outcome), senders, self._state),
        }
        asked = {message.metadata.dst_node_id: message for message in messages}
        updates = dict(zip(map(id, attackers), outcome.value, strict=False))
        buffers = {name: values for name, values in template_arrays.items() if name in sent.buffers}
        answers = []
        for reply, is_attacker in flagged:
            if is_attacker:
                content = dict((reply if reply.has_content() else template).content.items())
                content = {name: record for name, record in content.items() if not isinstance(record, ArrayRecord)}
                content[get_only_record(template, ArrayRecord)[0]] = sent.apply_update(updates[id(reply)], buffers)
                reply = Message(RecordDict(content), reply_to=asked[reply.metadata.src_node_id])
            answers.append(reply)
        return answers

    def _advance_center(self, sent: SentModel) -> Any:
        """Return the last aggregate, for an attack that takes it, and keep this round's model."""
        if "center" not in self.attack.vector_names:
            return None
        last_model = self._last_model
        self._last_model = {name: sent.arrays[name].copy() for name in sent.weights}
        center = getattr(self.against, "state", {}).get("center")
        if (
            center is not None and center.keys() == self._last_model.keys()
        ):  # the server's optimiser may take another step
            return center
        if last_model is None:
            return None
        return {name: -change for name, change in sent.compute_update(last_model).items()}

    def _is_attacker(self, reply: Message) -> bool:
        if callable(self._nodes):
            return self._nodes(reply)
        return reply.metadata.src_node_id in (self._nodes or ())


def first_partitions(f: int) -> Callable[[Message], bool]:
    """Return a function that finds the replies of nodes with data partitions 0 to f - 1, the same in every run.

    The server does not know the partitions, so the ClientApp must use the mod `reveal_partition`. The function raises
    ValueError for a reply without it.

    Parameters
    ----------
    f : the number of attackers.

    Returns
    -------
    is_attacker : a function from a reply to a bool, for `nodes` of `AttackedGrid`.

    >>> import numpy as np
    >>> from byzflow_flower import AttackedGrid, LocalGrid, first_partitions, reveal_partition
    >>> from flwr.app import ArrayRecord, Message, MetricRecord, RecordDict
    >>> from flwr.clientapp import ClientApp
    >>> from flwr.serverapp.strategy import FedAvg
    >>> app = ClientApp(mods=[reveal_partition])
    >>> @app.train()
    ... def add_one(message, context):
    ...     arrays = ArrayRecord([array + 1 for array in message.content["arrays"].to_numpy_ndarrays()])
    ...     metrics = MetricRecord({"num-examples": 10})
    ...     return Message(RecordDict({"arrays": arrays, "metrics": metrics}), reply_to=message)
    >>> grid = AttackedGrid(LocalGrid(dict.fromkeys([1, 2, 3, 4], app)), "sign_flip", nodes=first_partitions(1))
    >>> result = FedAvg(fraction_evaluate=0.0).start(grid, ArrayRecord([np.zeros(2)]), num_rounds=1)
    >>> result.arrays.to_numpy_ndarrays()  # three updates of 1, and one of -1
    [array([0.5, 0.5])]
    """

    def is_from_first_partitions(reply: Message) -> bool:
        if not reply.has_content():
            return False
        record = reply.content.get(PARTITION_RECORD)
        if not isinstance(record, ConfigRecord) or "partition-id" not in record:
            node = reply.metadata.src_node_id
            raise SpecError(f"node {node} does not say which partition it holds: give its app mods=[reveal_partition]")
        return int(record["partition-id"]) < f  # type: ignore[arg-type]

    return is_from_first_partitions


def _check_local_attack(attack: LocalAttack, grid: Grid, extras: Collection[str]) -> None:
    """Raise SpecError if the grid cannot give an attack that needs the model its arguments."""
    if extras:
        raise SpecError(f"{attack.name} gets all its arguments from the clients: remove {min(extras)}=")
    while isinstance(grid, AttackedGrid):
        grid = grid.grid
    if attack.wanted_class is None:
        return
    remedy = f"give the ClientApp the mod byzantine(send({attack.name!r}), f=...)"
    if not isinstance(grid, LocalGrid):
        raise SpecError(f"{attack.name} needs the clients in a LocalGrid, got {type(grid).__name__}: {remedy}")
    if grid._client_pool is not None:
        raise SpecError(f"{attack.name} needs the clients in this process, got a LocalGrid with workers: {remedy}")


def _warn_of_unknown_state(attack: byzflow.Attack, against: str | byzflow.Operator) -> None:
    if "against_state" in attack.accepts and needs_aggregator_state(attack, parse_aggregator(against, attack.f)):
        logger.warning("%s is too weak without the state of %s: pass the strategy as against=", attack.name, against)


def _add_defence(
    inputs: AttackInputs,
    against: str | byzflow.Operator | Defence | None,
    honest: Sequence[int | None],
    attackers: Sequence[int],
) -> tuple[int, AttackInputs]:
    """Return the number of missing clients that vote for no change, and the inputs with the aggregator.

    The aggregator will see the rows of the honest nodes first, then the votes, then the rows of the attackers.
    """
    if against is None or isinstance(against, str | byzflow.Operator):
        return 0, replace(inputs, against=against)
    usable = len(honest) + len(attackers)
    votes = max(0, count_required_participants(against.operator, against.f) - usable)
    state = state_to_extras(against.state, [*honest, *votes * [None], *attackers])
    return votes, replace(inputs, against=against.operator, against_state=state)


def _read_finite(reply: Message, sent: SentModel) -> dict[str, NDArray[Any]] | None:
    """Return the arrays of a reply, or None if no attack can be computed from them."""
    if not reply.has_content():
        return None
    try:
        arrays = sent.read_arrays(get_only_record(reply, ArrayRecord)[1])
    except ValueError:
        return None
    return None if describe_non_finite(arrays) else arrays
