"""Flower grid in which some nodes attack together, with knowledge of all honest replies."""

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import nullcontext
from dataclasses import replace
from functools import cached_property, partial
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
    warn_of_mirrored_sign,
)
from byzflow.aggregation.participation import count_required_participants
from byzflow.aggregation.state import index_state_by_node, state_to_extras
from byzflow.attackers.job_attack import check_app_can_poison
from byzflow.errors import FederationError, SpecError
from byzflow.poisoning import LocalAttack, PoisoningAttack
from byzflow.registry.spec import parse_aggregator, parse_attack
from byzflow_flower.arrays.sent_model import Arrays, SentModel, describe_non_finite
from byzflow_flower.grids.local import LocalGrid, list_pulled_ids
from byzflow_flower.grids.pushed_round import PushedRound
from byzflow_flower.mods.local_attack import LocalAttacker, exempt_integer_arrays
from byzflow_flower.mods.poisoning import ask_for_backdoor
from byzflow_flower.mods.who import PARTITION_RECORD, is_training, read_round
from byzflow_flower.robust.replies.validation import get_only_record
from byzflow_flower.robust.waits.waiting import choose_patience
from byzflow_flower.robust.wrapped.start_call import START_TIMEOUT

logger = getLogger("flwr")  # Flower's own
NO_HONEST_REPLY = "no honest client replies"
DIVERGED = "the honest replies hold NaN or Inf"


class Defence(Protocol):
    """The parts of a robust strategy that an attacker knows: the round's aggregator, its f, its state by node."""

    operator: byzflow.Operator
    f: int
    state: Mapping[str, Any]


class AttackedGrid(Grid):
    """Grid that replaces the training replies of some nodes by an omniscient attack on the honest ones.

        strategy.start(AttackedGrid(grid, "ipm", f=3), ...)          # any strategy, Flower's own included
        strategy.start(AttackedGrid(grid, "opt_alie", f=3, against=strategy), ...)    # adapted to this strategy

    The attack (`byzflow.attack`) is computed from the honest nodes' updates, which are their replies minus the model
    that was sent. Some attacks also use the updates of the attackers' own clients. An attacker's reply keeps its
    metrics and its integer arrays. If its client gave none, those of an honest reply are used. Only attackers that were
    asked in a round attack in it. Evaluation is not attacked. For "backdoor", the app's train function must check
    `wants_backdoor(message)`. "one_answer" reads a gradient from the clients' training, so it needs a `LocalGrid`
    without workers. With other grids, use the mod `send`. In a round without a usable honest reply, the attackers'
    replies stay unchanged, with a warning.

    Messages sent with `push_messages` are attacked too. The attackers' replies then arrive after the honest ones, but
    do not wait for a straggler until the timeout.

    An attack such as "rop" gets the last change of the model as `center`, or the aggregator's own centre. The attack
    keeps its state between rounds, and the `checkpoint` of `Robust` holds it.

    Parameters
    ----------
    grid : the grid to use.
    attack : for example "sign_flip" or "alie(z=1.5, negative=false)", which has the paper's sign on updates. Its f is
        the number of attackers of the round.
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
        first training round: f attackers leave no honest node, or a `LocalGrid` has none of `nodes`.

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
    _num_replaced = 0
    _pushed_rounds: Sequence[PushedRound] = ()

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
        warn_of_mirrored_sign(parsed)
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

    @cached_property
    def _ready_replies(self) -> dict[str, Message]:
        """The replies that wait for `pull_messages`, by the id of their message."""
        return {}

    def push_messages(self, messages: Iterable[Message]) -> Iterable[str]:
        """Send messages, and return the ids for `pull_messages`."""
        messages = list(messages)
        if not any(map(is_training, messages)):
            return self.grid.push_messages(messages)
        self._prepare_attackers(messages)
        if isinstance(self.attack, LocalAttack) and self.attack.wanted_class is not None:
            replies = self._attack_locally(self.attack, messages, self._run_local_clients)
            self._release_replies(replies)
            return [reply.metadata.reply_to_message_id for reply in replies]
        pushed = self._open_round({message.metadata.dst_node_id for message in messages})
        ids = list(self.grid.push_messages(messages))
        pushed.messages += messages
        pushed.pending_ids.update(filter(None, ids))  # a SuperLink gives a refused message no id
        return ids

    def pull_messages(self, message_ids: Iterable[str] | None = None, **options: Any) -> Iterable[Message]:  # type: ignore[override]
        """Return replies, of which the attackers' are replaced. The arguments are those of the wrapped grid."""
        wanted = list_pulled_ids(message_ids, options.pop("reply_to_message_ids", None))
        rounds = {message_id: pushed for pushed in self._pushed_rounds for message_id in pushed.pending_ids}
        if wanted is None:
            arrived = self.grid.pull_messages(**options)
        else:  # a SuperLink answers a second request for a reply with an error
            held = {reply.metadata.reply_to_message_id for pushed in self._pushed_rounds for reply in pushed.held}
            lacking = {*wanted, *rounds}.difference(held, self._ready_replies)
            arrived = self.grid.pull_messages(sorted(lacking), **options) if lacking else []
        others = []
        for reply in arrived:
            message_id = reply.metadata.reply_to_message_id
            if message_id in rounds:
                self._receive_reply(rounds[message_id], reply)
            elif wanted is not None and message_id in wanted:
                self._release_replies([reply])
            else:
                others.append(reply)
        for pushed in self._pushed_rounds:
            pushed.was_pulled = True
            if not isinstance(self.attack, LocalAttack) and pushed.is_attack_due():
                self._replace_held_replies(pushed)
        self._pushed_rounds = [pushed for pushed in self._pushed_rounds if pushed.pending_ids]
        ready = self._ready_replies
        if wanted is None:
            wanted = list(ready)
        return [ready.pop(message_id) for message_id in wanted if message_id in ready] + others

    def send_and_receive(self, messages: Iterable[Message], *, timeout: float | None = None) -> list[Message]:
        """Send messages and return the replies. In training, the attackers' replies are replaced."""
        messages = list(messages)
        exchange = partial(self.grid.send_and_receive, timeout=timeout)
        if not any(map(is_training, messages)):
            return list(exchange(messages))
        self._prepare_attackers(messages)
        if isinstance(self.attack, LocalAttack):
            return self._attack_locally(self.attack, messages, exchange)
        return self._replace_attacker_replies(messages, list(exchange(messages)))

    def _prepare_attackers(self, messages: Sequence[Message]) -> None:
        """Choose the attackers in the first round, and ask them to poison their data if the attack does so."""
        if self._nodes is None:
            connected = sorted(self.grid.get_node_ids())
            if self._f is not None and self._f >= len(connected):
                raise SpecError(f"f={self._f} attackers leave no honest node of {len(connected)}: lower f")
            self._nodes = frozenset(connected[: self._f])
        if callable(self._nodes) or len(self._nodes) == 0:
            return
        has_fixed_nodes = choose_patience(self.grid) == 0
        if has_fixed_nodes and set(self._nodes).isdisjoint(self.grid.get_node_ids()):
            raise SpecError(f"the grid has none of nodes={sorted(self._nodes)}, so nobody attacks: correct the ids")
        has_left = isinstance(self.attack, PoisoningAttack) and not self.attack.is_active(self._read_round(messages[0]))
        if self.attack.poisons and not has_left and not isinstance(self.attack, LocalAttack):
            for message in messages:
                if message.metadata.dst_node_id in self._nodes:
                    ask_for_backdoor(message)

    def _read_round(self, request: Message, state: Mapping[str, Any] | None = None) -> int:
        """Return the round from the option `round` on. Rounds without a sampled attacker count too."""
        first: int = self._extras.get("round", 0)
        least = (self._state if state is None else state).get("round", first)
        return first + read_round(request, least - first)

    def _open_round(self, nodes: set[int]) -> PushedRound:
        """Return the round of new messages to these nodes. A loop may push a round's messages one by one."""
        kept = []
        for pushed in self._pushed_rounds:
            has_timed_out = pushed.was_pulled and not nodes.isdisjoint(pushed.pending_nodes)
            if not has_timed_out:
                kept.append(pushed)
            elif pushed.held:
                logger.warning("the attackers waited for a straggler, and missed a round: raise the timeout")
        self._pushed_rounds = kept
        for pushed in kept:
            if not pushed.was_pulled and nodes.isdisjoint(pushed.pending_nodes):
                return pushed
        kept.append(PushedRound(START_TIMEOUT.get()))
        return kept[-1]

    def _receive_reply(self, pushed: PushedRound, reply: Message) -> None:
        pushed.add_reply(reply)
        if not self._is_attacker(reply):
            self._release_replies([reply])
        elif isinstance(self.attack, LocalAttack):
            self._rewrite_reply(LocalAttacker(self.attack), pushed.messages, reply)
            self._release_replies([reply])
        else:
            pushed.held.append(reply)

    def _replace_held_replies(self, pushed: PushedRound) -> None:
        if pushed.attack_state is None:
            pushed.attack_state = self._get_attack_state()
        elif pushed.held:
            self._set_attack_state(pushed.attack_state)
        else:
            return
        replaced = self._replace_attacker_replies(pushed.messages, pushed.replies)
        by_original = dict(zip(map(id, pushed.replies), replaced, strict=True))
        self._release_replies(by_original[id(reply)] for reply in pushed.held)
        pushed.held.clear()

    def _release_replies(self, replies: Iterable[Message]) -> None:
        self._ready_replies.update((reply.metadata.reply_to_message_id, reply) for reply in replies)

    def _run_local_clients(self, messages: list[Message]) -> Iterable[Message]:
        return self.grid.pull_messages(self.grid.push_messages(messages))  # a LocalGrid answers at once

    def _attack_locally(
        self, attack: LocalAttack, messages: list[Message], exchange: Callable[[list[Message]], Iterable[Message]]
    ) -> list[Message]:
        """Return the replies, of which each attacker has changed its own."""
        # A gradient is read while one client trains.
        batches = [messages] if attack.wanted_class is None else [[message] for message in messages]
        replies = []
        for batch in batches:
            attacker = LocalAttacker(attack)
            may_attack = callable(self._nodes) or batch[0].metadata.dst_node_id in (self._nodes or ())
            with attacker.watch_training() if may_attack else nullcontext():
                batch_replies = list(exchange(batch))
            for reply in filter(self._is_attacker, batch_replies):
                self._rewrite_reply(attacker, batch, reply)
            replies += batch_replies
        return replies

    def _rewrite_reply(self, attacker: LocalAttacker, messages: Sequence[Message], reply: Message) -> None:
        node = reply.metadata.src_node_id
        request = next(message for message in messages if message.metadata.dst_node_id == node)
        memory = dict(self._state.get(str(node), {}))
        if attacker.rewrite_reply(
            get_only_record(request, ArrayRecord)[1], reply, memory, self._read_round(request, memory)
        ):
            self._num_replaced += 1
        if memory:
            self._state = {**self._state, str(node): memory}

    def _replace_attacker_replies(self, messages: Sequence[Message], replies: Sequence[Message]) -> list[Message]:
        sent = SentModel.from_record(get_only_record(messages[0], ArrayRecord)[1], infinite=None)
        flagged = [(reply, self._is_attacker(reply)) for reply in replies]
        attackers = [reply for reply, is_attacker in flagged if is_attacker]
        attackers.sort(key=lambda reply: reply.metadata.src_node_id)  # so that each has the same part in every round
        honest = [(r, arrays) for r, is_attacker in flagged if not is_attacker and (arrays := _read_finite(r, sent))]
        honest.sort(key=lambda pair: pair[0].metadata.src_node_id)  # so that "row 0" is the same node in every round
        if honest:
            sent = exempt_integer_arrays(sent, get_only_record(honest[0][0], ArrayRecord)[1])
        center = self._advance_center(sent)
        if not attackers:
            return list(replies)
        if not honest:
            self._report_missed_attack([reply for reply, is_attacker in flagged if not is_attacker], sent)
            return list(replies)
        template, template_arrays = honest[0]
        honest_updates = [sent.compute_update(arrays) for _, arrays in honest]
        clean = {reply.metadata.src_node_id: _read_finite(reply, sent) for reply in attackers}
        # An honest update replaces a client's update that cannot be used.
        own = [honest_updates[0] if a is None else sent.compute_update(a) for a in clean.values()]
        senders: list[int | None] = [reply.metadata.src_node_id for reply, _ in honest]
        inputs = AttackInputs(center=center, own=own, clock=self._read_round(messages[0]))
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
        self._num_replaced += len(attackers)
        return answers

    def _report_missed_attack(self, honest: Sequence[Message], sent: SentModel) -> None:
        """Warn once for each reason for which none of the honest replies gives an update."""
        reason = NO_HONEST_REPLY
        for reply in filter(Message.has_content, honest):
            try:
                sent.read_arrays(get_only_record(reply, ArrayRecord)[1])
                reason = DIVERGED
                break
            except ValueError as error:
                reason = f"the honest replies do not fit the model ({error})"
        if reason not in self._missed_rounds:
            logger.warning("%s leaves the attackers' replies unchanged while %s", self.attack.name, reason)
        self._missed_rounds[reason] += 1

    @cached_property
    def _missed_rounds(self) -> Counter[str]:
        """The number of rounds whose attackers stayed honest, by reason."""
        return Counter()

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


class NobodyAttacked(FederationError):
    """Raised for a run whose result would pass for one under attack."""


def check_attack_happened(grid: Grid) -> None:
    """Raise NobodyAttacked after a run in which an `AttackedGrid` has replaced no reply, or could not read a round.

    The commands mute Flower's log, so this repeats its warning. A diverged model shows in the result.
    """
    if not isinstance(grid, AttackedGrid):
        return
    if not grid._num_replaced:
        raise NobodyAttacked(
            f"{grid.attack.name} replaced no reply, so the run shows nothing: let attackers and honest clients answer "
            "train messages with the whole model, and sample more clients or train for more rounds"
        )
    for reason, count in grid._missed_rounds.items():
        problem = f"{grid.attack.name} missed {count} of the rounds, because {reason}"
        if reason == NO_HONEST_REPLY:
            getLogger("byzflow").warning("%s: sample more clients", problem)
        elif reason != DIVERGED:
            raise NobodyAttacked(f"{problem}: let the clients return the arrays that they receive")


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
    return None if describe_non_finite(arrays, sent.arrays) else arrays
