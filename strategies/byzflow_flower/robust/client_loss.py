"""A `server_loss` that chosen clients compute, with the evaluate handler that they have."""

import math
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from copy import copy, deepcopy
from dataclasses import KW_ONLY, dataclass
from logging import getLogger
from typing import Any, ClassVar

from flwr.app import ArrayRecord, ConfigRecord, Message, MessageType, RecordDict
from flwr.serverapp import Grid

from byzflow import Operator
from byzflow.aggregation.validation.server_loss import Loss
from byzflow.common.attributes import StoredPart
from byzflow.common.global_rngs import fork_global_rngs
from byzflow.common.text.name_lists import join_names
from byzflow.engine.screening import ScreenedMixing
from byzflow.errors import ArgumentError, FederationError, SpecError, sanitize_line
from byzflow.verdicts.rounds import MAX_NAMES, name_node
from byzflow_flower.audit.names import insert_names
from byzflow_flower.robust.options import parse_node_ids
from byzflow_flower.robust.replies.claims import as_float
from byzflow_flower.robust.replies.validation import describe_error
from byzflow_flower.robust.waits.exchange import send_and_receive
from byzflow_flower.robust.waits.waiting import DEPLOYMENT_SECONDS, wait_for_validators
from byzflow_flower.robust.wrapped.privacy import VALIDATORS_SEE_UPDATES, find_noisy_wrappers
from byzflow_flower.robust.wrapped.start_call import StartCall
from byzflow_flower.robust.wrapped.wrapping import find_innermost, is_strategy

logger = getLogger("flwr")  # Flower's own
CONFIG_KEY = "robust-validation"
SAMPLE_ALL = {"fraction_evaluate": 1.0, "min_evaluate_nodes": 0, "min_available_nodes": 0}


@dataclass(frozen=True)
class ClientLoss:
    """The `server_loss` of a `Robust` without data at the server: the mean loss that chosen clients report.

    These validators get each candidate model as an evaluate message, with `config["robust-validation"] = True`. They
    must use the same samples each time, which the first rounds check. Your strategy never sees these replies.

    A validator that fails, is late or sends NaN is left out of that whole round. Without any, the round is not
    validated, and earlier exclusions stay.

    You trust the validators: a lying one reverses the defence, within each round's bound, and each can compute other
    clients' updates. Their own updates are judged like all others.

    Parameters
    ----------
    nodes : the node ids of the validators. Round 1 waits for them.
    metric : the name of the loss in their replies. Lower is better.
    timeout : the seconds to wait for a reply. Default: the `timeout` of `start`, or an hour.

    >>> from byzflow_flower import ClientLoss, Robust
    >>> from flwr.serverapp.strategy import FedAvg
    >>> strategy = Robust(FedAvg(), "auto", f=2, server_loss=ClientLoss([4711, 4712], metric="eval_loss"))
    """

    nodes: Collection[int]
    metric: str = "eval_loss"
    _: KW_ONLY
    timeout: float | None = None

    def __post_init__(self) -> None:
        object.__setattr__(self, "nodes", parse_node_ids("the nodes of ClientLoss", self.nodes))
        if not self.nodes:
            raise SpecError("ClientLoss needs at least one node id, got none: pass those of sites that you trust")
        if not isinstance(self.metric, str) or not self.metric:
            raise ArgumentError(f'ClientLoss: metric must be a name, such as "eval_loss", got {self.metric!r:.80}')
        is_duration = isinstance(self.timeout, int | float) and 0 < self.timeout < math.inf
        if self.timeout is not None and not is_duration:
            raise SpecError(f"ClientLoss: timeout must be a finite number of seconds > 0, got {self.timeout!r:.80}")


def prepare_server_loss(server_loss: Any, strategy: object, has_pool: bool) -> Any:
    """Return the argument of `Robust` as a function. Raises SpecError if that would undo the strategy's privacy."""
    if not isinstance(server_loss, ClientLoss):
        return server_loss
    if find_noisy_wrappers(strategy):
        raise SpecError(VALIDATORS_SEE_UPDATES)
    if has_pool:
        raise SpecError("the clients of a ClientLoss compute its losses, so a pool has no work: remove pool")
    return Validators(server_loss)


class _ValidatorsFailed(Exception):
    """Ends an aggregation, whose losses must all come from the same nodes. Its argument has the reason by node."""


class Validators(StoredPart):
    """The function that a `ClientLoss` stands for in one `Robust`. A copy gets a grid only with its next round."""

    STORED: ClassVar = {"config": "config", "timeout": "timeout", "round": "_number"}

    def __init__(self, settings: ClientLoss) -> None:
        self.settings = settings
        self.names: Mapping[int, str] = {}
        self.config = ConfigRecord()
        self.timeout: float = DEPLOYMENT_SECONDS
        self.absent: dict[int, str] = {}
        """The reason for each node that gets no more messages in this round."""
        self._number = 0
        self._grid: Any = None
        self._active: list[int] = []
        self._warned: set[int | None] = set()

    @property
    def problem(self) -> str:
        failed = [name_node(node, self.names.get(node)) for node in self.settings.nodes if node not in self._active]
        if not failed:
            return ""
        outcome = "only the other validators judged the updates" if self._active else "no update was validated"
        return f"ClientLoss got no loss from {join_names(failed, MAX_NAMES)}, so {outcome}. The log has the reason."

    def check_options(self, operator: Operator, excluded: Collection[int]) -> None:
        if not isinstance(operator.parts[-1], ScreenedMixing):
            raise SpecError(f"ClientLoss needs an aggregator that also protects without it, got {operator}: use 'auto'")
        for node in set(self.settings.nodes).intersection(excluded):
            raise SpecError(f"node {node} is in ClientLoss and in exclude_nodes: remove it from one of them")

    def read_start(self, call: StartCall) -> None:
        self.config = call.get_argument("evaluate_config") or self.config
        self.timeout = call.get_argument("timeout") or self.timeout

    def wait_for_nodes(self, grid: Grid, is_resumed: bool) -> None:
        missing = wait_for_validators(self.settings.nodes, grid, is_resumed)
        if missing and not is_resumed:
            connected = join_names(map(str, sorted(grid.get_node_ids())), MAX_NAMES)
            raise FederationError(
                f"node {missing[0]} of ClientLoss is not among the connected nodes ({connected}): "
                "start it, or correct its id. Only a registered key keeps an id, and a simulation draws new ones"
            )

    def begin_round(self, strategy: Any, number: int, model: ArrayRecord, grid: Grid, unasked: Collection[int]) -> None:
        """Prepare the messages. In round 1, also try one, so that a wrong metric ends the run before any training."""
        self._number = number
        self._model = ArrayRecord(dict(model))  # the strategy may change it
        self._grid = grid
        self._contents = draft_evaluation(strategy, number, self._model, self.config, grid)
        self._active = list(self.settings.nodes)
        self.absent = dict.fromkeys(unasked, "it is excluded")
        if number == 1:
            with suppress(_ValidatorsFailed):
                self(model)

    def repeat_until_consistent[Result](self, aggregate: Callable[[Loss], Result], loss: Loss) -> Result:
        """Return the result of an aggregation in which no validator has failed. Each repetition has fewer of them."""
        if self._grid is None:
            self._drop_nodes(dict.fromkeys(self.settings.nodes, "a copy of Robust has no grid until its next round"))
        else:
            gone = set(self._active).difference(self._grid.get_node_ids())
            self.absent |= dict.fromkeys(gone, "it is not connected")
        while self._active:
            try:
                return aggregate(loss)
            except _ValidatorsFailed as error:
                self._drop_nodes(*error.args)
        return aggregate(lambda update: 0.0)  # equal losses are no evidence

    def __call__(self, model: ArrayRecord) -> float:
        """Return the mean loss."""
        self._raise_if_absent()
        losses: dict[int, float] = {}
        failures = self._request_losses(model, losses)
        if len(failures) == len(self._active):  # the model may be the cause, and must not end the validation
            failures = self._request_losses(self._model, {})
            if not failures:
                return math.nan
        if failures:
            raise _ValidatorsFailed(failures)
        return sum(losses[node] for node in self._active) / len(self._active)

    def _raise_if_absent(self) -> None:
        if failures := {node: self.absent[node] for node in self._active if node in self.absent}:
            raise _ValidatorsFailed(failures)

    def _request_losses(self, model: ArrayRecord, losses: dict[int, float]) -> dict[int, str]:
        """Add each node's loss, and return the reason for each node that sent an error or NaN."""
        messages = {node: self._make_message(node, model) for node in self._active}
        timeout = self.settings.timeout or self.timeout
        received = send_and_receive(self._grid, list(messages.values()), timeout)
        replies = {reply.metadata.src_node_id: reply for reply in received}
        failures = {}
        for node in messages:
            if node not in replies:
                self.absent[node] = f"no reply within timeout={timeout:g} s, or it has left"
            elif replies[node].has_error():
                failures[node] = describe_error(replies[node])
            elif math.isfinite(loss := self._read_loss(replies[node])):
                losses[node] = loss
            else:
                failures[node] = f"its {self.settings.metric} is {loss}"
        self._raise_if_absent()
        return failures

    def _make_message(self, node: int, model: ArrayRecord) -> Message:
        kind, draft = self._contents.get(node) or next(iter(self._contents.values()))
        content = RecordDict(dict(draft))
        records = draft.array_records
        key = next((key for key in records if records[key] is self._model), next(iter(records)))
        content[key] = ArrayRecord({name: model.get(name, array) for name, array in records[key].items()})
        for key, config in (dict(draft.config_records) or {"config": ConfigRecord()}).items():
            content[key] = ConfigRecord({**config, CONFIG_KEY: True})
        return Message(content, node, kind)

    def _read_loss(self, reply: Message) -> float:
        metrics = {name: value for record in reply.content.metric_records.values() for name, value in record.items()}
        numbers = {name: value for name, value in metrics.items() if not isinstance(value, list)}
        if self.settings.metric not in numbers:
            names = sanitize_line(", ".join(numbers) or "no number", 300)
            problem = f"ClientLoss needs the metric {self.settings.metric!r}, and node {reply.metadata.src_node_id}"
            raise FederationError(f"{problem} sent {names}: set metric= to the name of its loss")
        return as_float(numbers[self.settings.metric])

    def _drop_nodes(self, failures: dict[int, str]) -> None:
        self._active = [node for node in self._active if node not in failures]
        news: set[int | None] = {*failures} if self._active else {None}
        if news <= self._warned:
            return
        self._warned |= news
        reasons = sanitize_line("; ".join(f"node {node}: {reason}" for node, reason in failures.items()), 300)
        outcome = "the others validate" if self._active else "rounds run without validation"
        text = "aggregate_train: round %d: a validator of ClientLoss failed (%s). Until it answers again, %s"
        logger.warning(text, self._number, insert_names(reasons, self.names), outcome)


def draft_evaluation(
    strategy: Any, number: int, model: ArrayRecord, config: ConfigRecord, grid: Grid
) -> dict[int, tuple[str, RecordDict]]:
    """Return the type and the content of the strategy's evaluation by node; FedAvg's if it has none in this round."""
    with fork_global_rngs():
        messages = list(_copy_for_all_nodes(strategy).configure_evaluate(number, model, deepcopy(config), grid))
    drafts = {
        message.metadata.dst_node_id: (message.metadata.message_type, message.content)
        for message in messages
        if message.content.array_records
    }
    inner = find_innermost(strategy)
    usual = RecordDict({getattr(inner, "arrayrecord_key", "arrays"): model})
    usual[getattr(inner, "configrecord_key", "config")] = ConfigRecord({**config, "server-round": number})
    return drafts or {0: (MessageType.EVALUATE, usual)}


def _copy_for_all_nodes(strategy: Any) -> Any:
    """Return a copy that evaluates all connected nodes without waiting, and has its own counters and lists."""
    clone = object.__new__(type(strategy))
    for name, value in vars(strategy).items():
        if name == "strategy" and is_strategy(value):
            value = _copy_for_all_nodes(value)
        elif isinstance(value, list | dict | set):
            value = copy(value)
        vars(clone)[name] = SAMPLE_ALL.get(name, value)
    return clone
