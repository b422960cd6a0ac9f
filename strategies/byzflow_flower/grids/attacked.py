"""Flower grid in which some nodes attack together, with knowledge of all honest replies."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Any, Protocol

from flwr.app import ArrayRecord, ConfigRecord, Message, RecordDict
from flwr.serverapp import Grid
from numpy.typing import NDArray

import byzflow
from byzflow.aggregation.participation import participants_needed
from byzflow.aggregation.state import extras_for
from byzflow.errors import SpecError
from byzflow.registry.spec import parse_attack
from byzflow_flower.arrays.sent_model import SentModel, not_finite
from byzflow_flower.mods.poisoning import ask_for_backdoor
from byzflow_flower.mods.who import PARTITION_RECORD
from byzflow_flower.robust.replies import only_record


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
    the app's train function must check `wants_backdoor(message)`.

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
    SpecError : `attack` is no valid attack, or it needs `against` and none is given. In the first training round: f
        attackers leave no honest node.
    SpecError : both or none of f and nodes are given.
    """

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
        if (f is None) == (nodes is None):
            raise SpecError("give either f, the number of attackers, or nodes, which ones they are")
        if "against" in parsed.accepts and against is None:
            raise SpecError(f"{attack} is fitted to a defence: pass against=, a spec or the strategy that is attacked")
        if parsed.poisons and callable(nodes):
            raise SpecError(
                f"{parsed.name} changes the attackers' data, so they must be known before: give f or node ids"
            )
        if f is not None and (not isinstance(f, int) or isinstance(f, bool) or f < 0):
            raise SpecError(f"f, the number of attackers, must be an integer >= 0, got {f!r}")
        self.grid = grid
        self.attack = parsed
        self.against = against
        self._f = f
        self._nodes = nodes
        self._extras = extras

    def set_run(self, run: Any) -> None:
        """Set the run of the wrapped grid."""
        self.grid.set_run(run)

    @property
    def run(self) -> Any:
        """The run of the wrapped grid."""
        return self.grid.run

    def create_message(
        self, content: RecordDict, message_type: str, dst_node_id: int, group_id: str, ttl: float | None = None
    ) -> Message:
        """Return a message of the wrapped grid."""
        return self.grid.create_message(content, message_type, dst_node_id, group_id, ttl)

    def get_node_ids(self) -> Iterable[int]:
        """Return the node ids of the wrapped grid."""
        return self.grid.get_node_ids()

    def get_nodes(self) -> Any:
        """Return the nodes of the wrapped grid."""
        return self.grid.get_nodes()

    def push_messages(self, messages: Iterable[Message]) -> Iterable[str]:
        """Send messages, without an attack."""
        return self.grid.push_messages(messages)

    def pull_messages(self, message_ids: Iterable[str]) -> Iterable[Message]:
        """Return replies, without an attack."""
        return self.grid.pull_messages(message_ids)

    def send_and_receive(self, messages: Iterable[Message], *, timeout: float | None = None) -> list[Message]:
        """Send messages and return the replies. In training, the attackers' replies are replaced."""
        messages = list(messages)
        training = any(message.metadata.message_type.split(".")[0] == "train" for message in messages)
        if training and self._nodes is None:
            connected = sorted(self.grid.get_node_ids())
            if self._f is not None and self._f >= len(connected):
                raise SpecError(f"f={self._f} attackers leave no honest node of {len(connected)}: lower f")
            self._nodes = frozenset(connected[: self._f])
        if training and self.attack.poisons:
            for message in messages:
                if message.metadata.dst_node_id in (self._nodes or ()):  # type: ignore[operator]
                    ask_for_backdoor(message)
        replies = list(self.grid.send_and_receive(messages, timeout=timeout))
        return self._attacked(messages, replies) if training else replies

    def _attacked(self, messages: Sequence[Message], replies: Sequence[Message]) -> list[Message]:
        sent = SentModel.of(only_record(messages[0], ArrayRecord)[1], constants=None)
        lies = [self._is_attacker(reply) for reply in replies]
        honest = [(reply, _read(reply, sent)) for reply, lying in zip(replies, lies, strict=True) if not lying]
        seen = [(reply, arrays) for reply, arrays in honest if arrays]
        seen.sort(key=lambda each: each[0].metadata.src_node_id)  # so that "row 0" is the same node in every round
        if not any(lies) or not seen:
            return list(replies)
        model, model_arrays = seen[0]
        honest_updates = [sent.update(a) for _, a in seen]
        clean = {
            each.metadata.src_node_id: _read(each, sent) for each, lying in zip(replies, lies, strict=True) if lying
        }
        extras = dict(self._extras)
        if "own" in self.attack.accepts:  # an honest update replaces a client's update that cannot be used
            extras["own"] = [honest_updates[0] if a is None else sent.update(a) for a in clean.values()]
        if "against" in self.attack.accepts:
            votes, known = _known_of(self.against, [each.metadata.src_node_id for each, _ in seen], list(clean))
            honest_updates += votes * [sent.update(sent.arrays)]
            extras |= known if "against_state" in self.attack.accepts else {"against": known["against"]}
        outcome = replace(self.attack, f=sum(lies)).explain(honest_updates, **extras)
        self._extras = {**self._extras, **outcome.state}
        asked = {message.metadata.dst_node_id: message for message in messages}
        updates = iter(outcome.value)
        answers = []
        for reply, lying in zip(replies, lies, strict=True):
            if lying:
                buffers = {name: values for name, values in model_arrays.items() if name in sent.buffers}
                arrays = sent.changed_by(next(updates), buffers)
                content = dict((reply if reply.has_content() else model).content.items())
                content = {k: v for k, v in content.items() if not isinstance(v, ArrayRecord)}
                content[only_record(model, ArrayRecord)[0]] = arrays
                reply = Message(RecordDict(content), reply_to=asked[reply.metadata.src_node_id])
            answers.append(reply)
        return answers

    def _is_attacker(self, reply: Message) -> bool:
        if callable(self._nodes):
            return self._nodes(reply)
        return reply.metadata.src_node_id in (self._nodes or ())


def first_partitions(f: int) -> Callable[[Message], bool]:
    """Return a function that finds the replies of nodes with data partitions 0 to f - 1, the same in every run.

    The server does not know the partitions, so the ClientApp must use the mod `reveal_partition`. The function raises
    ValueError for a reply without it.
    """

    def holds_one(reply: Message) -> bool:
        if not reply.has_content():
            return False
        record = reply.content.get(PARTITION_RECORD)
        if not isinstance(record, ConfigRecord) or "partition-id" not in record:
            node = reply.metadata.src_node_id
            raise SpecError(f"node {node} does not say which partition it holds: give its app mods=[reveal_partition]")
        return int(record["partition-id"]) < f  # type: ignore[arg-type]

    return holds_one


def _known_of(
    against: str | byzflow.Operator | Defence | None, honest: Sequence[int], lying: Sequence[int]
) -> tuple[int, dict[str, Any]]:
    """Return the number of missing clients that vote for no change, and the extras of an adaptive attack.

    The aggregator will see the rows of the honest nodes first, then the votes, then the rows of the attackers.
    """
    if against is None or isinstance(against, str | byzflow.Operator):
        return 0, {"against": against}
    usable = len(honest) + len(lying)
    votes = max(0, participants_needed(against.operator, against.f) - usable)
    state = extras_for(against.state, [*honest, *votes * [None], *lying])
    return votes, {"against": against.operator, "against_state": state}


def _read(reply: Message, sent: SentModel) -> dict[str, NDArray[Any]] | None:
    """Return the arrays of a reply, or None if no attack can be computed from them."""
    if not reply.has_content():
        return None
    try:
        arrays = sent.read(only_record(reply, ArrayRecord)[1])
    except ValueError:
        return None
    return None if not_finite(arrays) else arrays
