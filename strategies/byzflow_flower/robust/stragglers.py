"""The replies that nodes owe: which nodes are hung or busy, and who holds a step up.

The app keeps its own grid, and its loop sends the messages. During a step, this only watches what the grid pulls.
"""

from __future__ import annotations

import math
import time
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field
from functools import partial
from logging import getLogger
from numbers import Real
from typing import Any, NamedTuple

from flwr.app import Message

from byzflow.common.name_lists import join_names
from byzflow.verdicts.pace import StepTimes
from byzflow.verdicts.rounds import MAX_NAMES, name_node
from byzflow_flower.internals import find_loop_timeout
from byzflow_flower.robust.start_call import START_TIMEOUT
from byzflow_flower.robust.waiting import choose_patience

logger = getLogger("flwr")  # Flower's own
HUNG_TIMEOUTS = 2
FIRST_NOTICE_S = 180
TIMEOUT_SHARE = 0.99  # Flower measures its timeout on another clock


class Request(NamedTuple):
    node: int
    step: str
    sent: float


@dataclass
class Step:
    """A step that waits for `messages`. `arrivals` has the seconds until each node's reply."""

    name: str
    messages: list[Message]
    started: float
    arrivals: dict[int, float] = field(default_factory=dict)
    pushed_ids: set[str] = field(default_factory=set)  # by `grace`
    next_notice_s: float = FIRST_NOTICE_S
    has_grace: bool = False

    def list_missing(self) -> list[int]:
        return sorted({message.metadata.dst_node_id for message in self.messages}.difference(self.arrivals))


def unwrap_grid(grid: Any) -> Any:
    """Return the grid below any `AttackedGrid`, which would hold replies back until the stragglers have answered."""
    while hasattr(type(grid), "_get_attack_state"):
        grid = grid.grid
    return grid


def is_local_grid(grid: Any) -> bool:
    """Return whether this is a `LocalGrid`, which waits for each client as it sends, and keeps no late reply."""
    return hasattr(grid, "_deliver_to_workers") or choose_patience(grid) == 0


class _Interception(partial[Any]):
    """A method that `intercept_method` has replaced, and not the app."""


def overrides_sending(grid: Any) -> bool:
    """Return whether the app has its own `send_and_receive`, which `push_messages` and `pull_messages` would bypass."""
    own = [name for name, value in getattr(grid, "__dict__", {}).items() if not isinstance(value, _Interception)]
    unseen = {"push_messages", "pull_messages"}
    for names in own, *map(vars, type(grid).__mro__):
        unseen.difference_update(names)
        if "send_and_receive" in names:
            return bool(unseen)
    return False


def intercept_method(grid: Any, name: str, function: Callable[..., Any], until: ExitStack) -> bool:
    """Let calls of a grid's method go to `function(method, ...)`. The grid keeps its identity and its class.

    Return False if it lacks the method, or if the app or another `Robust` has replaced it.
    """
    if not hasattr(grid, name) or name in getattr(grid, "__dict__", [name]):
        return False
    vars(grid)[name] = _Interception(function, getattr(grid, name))
    until.callback(vars(grid).pop, name, None)
    return True


class Stragglers:
    """The unanswered messages of a run. A node is hung once it has sent nothing during two timeouts in a row."""

    def __init__(self) -> None:
        self.names: Mapping[int, str] = {}
        self.times = StepTimes()
        self.timeout: Any = math.inf
        self.step: Step | None = None
        self.hung: set[int] = set()
        self.requests: dict[str, Request] = {}  # by message id
        self._grid: Any = None
        self._timeouts = Counter[int]()
        self._outage_timeouts = Counter[int]()  # of steps that half missed: void once one of these nodes answers
        self._is_outage = False
        self._last_heard: dict[int, float] = {}
        self._watch = ExitStack()

    def __reduce__(self) -> tuple[Any, ...]:
        return Stragglers, ()  # a grid cannot be copied

    def begin_step(self, name: str, messages: list[Message], grid: Any, members: Collection[int]) -> list[Message]:
        """Return the messages for which a step waits. Only `members` can be hung."""
        self.close()
        if not messages or is_local_grid(grid):
            return messages
        if grid is not self._grid:
            self._grid = grid
            self.requests.clear()
            self._timeouts.clear()
            self._outage_timeouts.clear()
        hung = self._probe_hung_nodes(name, messages, members)
        if hung - self.hung:
            text = "configure_%s: no step waits for %s until it answers: it has sent nothing during %d timeouts of %g s"
            logger.warning(text, name, self.format_nodes(hung - self.hung), HUNG_TIMEOUTS, self.timeout)
        self.hung = hung
        awaited = [message for message in messages if message.metadata.dst_node_id not in hung]
        self.step = Step(name, awaited, time.monotonic())
        intercept_method(grid, "pull_messages", partial(self._watch_pull, self.step), self._watch)
        return list(awaited)

    def finish_step(self, step: Step, replies: Sequence[Message]) -> None:
        """Record who has held the step up, and who was silent until its timeout."""
        self.close()
        self.record_replies(step, replies)
        self._record_answers({reply.metadata.src_node_id for reply in replies}, -math.inf)  # a loop may pass late ones
        missing = step.list_missing()
        if missing and not step.has_grace:
            timeout = find_loop_timeout(START_TIMEOUT.get())
            self.timeout = timeout if isinstance(timeout, Real) and timeout else math.inf
        limit = TIMEOUT_SHARE * self.timeout
        seconds = time.monotonic() - step.started
        arrivals = {node: arrival for node, arrival in step.arrivals.items() if arrival < limit}
        self.times.add_step(step.started, seconds, arrivals, missing)
        self._is_outage = False
        if seconds < limit:  # a reply that was lost at once has cost nothing
            return
        for message in step.messages:
            node = message.metadata.dst_node_id
            if node in missing and message.metadata.message_id:
                self.requests.setdefault(message.metadata.message_id, Request(node, step.name, step.started))
        owing = {request.node for request in self.requests.values()}  # a late reply of others would go unnoticed
        silent = owing & {node for node in missing if self._last_heard.get(node, -math.inf) <= step.started}
        self._timeouts.update(silent)
        if len(silent) > 1 and 2 * len(silent) >= len(step.messages):
            self._outage_timeouts.update(silent)
            self._is_outage = any(self._timeouts[node] < HUNG_TIMEOUTS for node in silent)  # it reaches further nodes

    def close(self) -> None:
        """Stop watching the grid."""
        self._watch.close()
        self.step = None

    def find_busy_nodes(self) -> set[int]:
        """Return the nodes that owe a reply. After a timeout they are asked again, as a restart loses messages."""
        earliest = time.monotonic() - self.timeout
        return {request.node for request in self.requests.values() if request.sent > earliest}

    def push_requests(self, step: str, messages: Sequence[Message]) -> list[str]:
        sent = time.monotonic()
        ids = list(self._grid.push_messages(messages)) if messages else []
        if len(ids) != len(messages):  # Flower's simulation omits a refused message
            ids = [message.metadata.message_id for message in messages]
        for message_id, message in zip(ids, messages, strict=True):
            if message_id:
                self.requests[message_id] = Request(message.metadata.dst_node_id, step, sent)
        return ids

    def pull_replies(self, awaited_ids: Collection[str] = ()) -> list[Message]:
        """Return the new replies to these messages. Others are late, and only show that their nodes are alive."""
        replies: list[Message] = []
        if not self.requests:
            return replies
        for reply in self._grid.pull_messages(list(self.requests)):
            message_id = reply.metadata.reply_to_message_id
            request = self.requests.pop(message_id, None)
            if message_id in awaited_ids:
                replies.append(reply)
            elif request and reply.metadata.src_node_id == request.node:  # not the SuperLink, with its own error
                if not reply.has_error():
                    began = max(request.sent, self._last_heard.get(request.node, -math.inf))
                    self.times.add_late_reply(request.node, request.step, time.monotonic() - began)
                self._record_answers({request.node}, request.sent)
        return replies

    def format_nodes(self, nodes: Iterable[int]) -> str:
        return join_names((name_node(node, self.names.get(node)) for node in sorted(nodes)), MAX_NAMES)

    def _probe_hung_nodes(self, step: str, messages: Sequence[Message], members: Collection[int]) -> set[int]:
        """Return the hung nodes, and send each its message once per timeout. In an outage, none counts as hung."""
        if not any(self._timeouts[node] >= HUNG_TIMEOUTS for node in members) or overrides_sending(self._grid):
            return set()
        try:
            self.pull_replies()
            timeouts = self._timeouts - self._outage_timeouts if self._is_outage else self._timeouts
            hung = {node for node in members if timeouts[node] >= HUNG_TIMEOUTS}
            if 2 * len(hung) >= len(members):
                return set()
            idle = hung - self.find_busy_nodes()
            self.push_requests(step, [message for message in messages if message.metadata.dst_node_id in idle])
        except Exception as error:  # an app's grid may have only `send_and_receive`
            logger.info("configure_%s: the grid cannot ask silent nodes, so the step waits: %.200r", step, error)
            return set()
        unreached = {message.metadata.dst_node_id for message in messages} - self.find_busy_nodes()
        return hung - unreached

    def _watch_pull(self, step: Step, pull: Callable[..., Iterable[Message]], *args: Any, **kwargs: Any) -> Any:
        """Return what the grid pulls. In the older API, each client's thread calls this."""
        replies = list(pull(*args, **kwargs))
        self.record_replies(step, replies)
        seconds = time.monotonic() - step.started
        if seconds >= step.next_notice_s and (missing := step.list_missing()):
            step.next_notice_s = 2 * seconds
            logger.info("%s: after %d min, still waiting for %s", step.name, seconds // 60, self.format_nodes(missing))
        return replies

    def record_replies(self, step: Step, replies: Iterable[Message]) -> None:
        senders = set()
        for reply in replies:
            message_id = reply.metadata.reply_to_message_id
            if message_id in step.pushed_ids or message_id not in self.requests:
                senders.add(reply.metadata.src_node_id)
        if senders:
            senders.intersection_update(step.list_missing())
            step.arrivals.update(dict.fromkeys(senders, time.monotonic() - step.started))
            self._record_answers(senders, step.started)

    def _record_answers(self, nodes: set[int], sent: float) -> None:
        """Record that nodes have answered messages of the time `sent`. Their earlier ones are lost, or done."""
        if not nodes.isdisjoint(self._outage_timeouts):
            self._timeouts -= self._outage_timeouts
            self._outage_timeouts.clear()
        for node in nodes:
            self._timeouts.pop(node, None)
            self._last_heard[node] = time.monotonic()
        for message_id, request in list(self.requests.items()):
            if request.node in nodes and request.sent < sent:
                self.requests.pop(message_id, None)
