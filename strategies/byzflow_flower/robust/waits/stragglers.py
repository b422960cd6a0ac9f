"""The replies that nodes owe: which nodes are hung or busy, and who holds a step up.

The app keeps its own grid, and its loop sends the messages. During a step, this only watches what the grid pulls.
"""

import math
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime
from functools import partial
from logging import getLogger
from numbers import Real
from typing import Any

from flwr.app import Message

from byzflow.common.text.name_lists import join_names
from byzflow.verdicts.pace import StepTimes
from byzflow.verdicts.protection import Basis
from byzflow.verdicts.rounds import MAX_NAMES, name_node
from byzflow_flower.internals import find_loop_timeout
from byzflow_flower.robust.waits.downloads import Downloads
from byzflow_flower.robust.waits.timeouts import HUNG_TIMEOUTS, TimeoutCounts
from byzflow_flower.robust.waits.waiting import choose_patience
from byzflow_flower.robust.wrapped.start_call import START_TIMEOUT

logger = getLogger("flwr")  # Flower's own
STEPS = "train", "evaluate"
ANY_STEP = "any"
HUNG_WARNING = (
    "configure_%s: no %sstep waits for %s until it answers: it has missed hung_timeouts=%d timeouts of %g s in a row. "
    "If it is only slow, raise the timeout, or set hung_timeouts=None to always wait"
)
FIRST_NOTICE_S = 180
PATIENCE_FACTOR = 3  # times the length of a step, or of the node's last late reply
MAX_DOUBLINGS = 20  # a float must hold the pause
TIMEOUT_SHARE = 0.99  # Flower measures its timeout on another clock


@dataclass
class Request:
    """An unanswered message."""

    node: int
    step: str
    sent: float
    free: float  # until then, its node worked on earlier messages
    pending: float  # when it was last known to have no reply
    is_own: bool = True  # False if the app has sent it, and may still pull its reply
    may_be_lost: bool = False  # it has expired, or its node has been disconnected since
    expiry: float = math.inf  # as a timestamp
    patience: float = math.inf  # with `grace`, the seconds after which its node is asked again


@dataclass
class Step:
    """A step that waits for `messages`. `arrivals` has the seconds until each node's reply."""

    name: str
    messages: list[Message]
    started: float
    arrivals: dict[int, float] = field(default_factory=dict)
    pushed_ids: set[str] = field(default_factory=set)  # by `wait_for_replies`
    next_notice_s: float = FIRST_NOTICE_S
    has_grace: bool = False
    collected: list[Message] | None = None  # by `grace`, until the loop pulls them

    def list_missing(self) -> list[int]:
        return sorted({message.metadata.dst_node_id for message in self.messages}.difference(self.arrivals))


def unwrap_grid(grid: Any) -> Any:
    """Return the grid below any `AttackedGrid`, which would hold replies back until the stragglers have answered."""
    while hasattr(type(grid), "_get_attack_state"):
        grid = grid.grid
    return grid


def get_expiry(message: Message) -> float:
    return message.metadata.created_at + message.metadata.ttl


def has_expired(message: Message) -> bool:
    return get_expiry(message) <= datetime.now(UTC).timestamp()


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


def show_replies(grid: Any, replies: list[Message]) -> None:
    """Show replies that were pulled on other threads to the `Robust` that watches this grid, if there is one."""
    if isinstance(grid.pull_messages, _Interception):
        grid.pull_messages.func(lambda: replies)


class Stragglers:
    """The unanswered messages of a run.

    A node is hung once it has missed `hung_timeouts` in a row: of all steps, or of one kind while it answers the other.
    """

    def __init__(self, hung_timeouts: int | None = HUNG_TIMEOUTS, grid: Any = None) -> None:
        self.hung_timeouts = hung_timeouts
        self.names: Mapping[int, str] = {}
        self.times = StepTimes()
        self.timeout: Any = math.inf
        self.step: Step | None = None
        self.requests: dict[str, Request] = {}  # by message id
        self.grid = grid
        self.downloads = Downloads(grid)
        self._hung: dict[str, set[int]] = {step: set() for step in STEPS}  # when the last such step began
        self._timeouts = self._make_counts()
        self._last_heard: dict[tuple[int, str], float] = {}  # by node and step
        self._late_s: dict[tuple[int, str], float] = {}  # what the last late reply took
        self._watch = ExitStack()
        self.watches_run = False  # also between its steps, until `close`
        self._is_app_collecting = False  # late replies
        self._collected_ids: set[str] = set()

    def begin_step(self, name: str, messages: list[Message], grid: Any, members: Collection[int]) -> list[Message]:
        """Return the messages for which a step waits. Only `members` can be hung."""
        self._end_step()
        if not messages or is_local_grid(grid):
            return messages
        self._watch.close()
        if grid is not self.grid:
            self.downloads.close()
            self.grid = grid
            self.downloads = Downloads(grid)
            self._is_app_collecting = False
            self.requests.clear()
            self._timeouts = self._make_counts()
        hung = self._probe_hung_nodes(name, messages, members)
        self._warn_of_hung_nodes(name, hung.difference(*self._hung.values()))
        self._hung[name] = hung
        awaited = [message for message in messages if message.metadata.dst_node_id not in hung]
        self.step = Step(name, awaited, time.monotonic())
        intercept_method(grid, "pull_messages", self._watch_pull, self._watch)
        return list(awaited)

    def finish_step(self, step: Step, replies: Sequence[Message]) -> None:
        """Record who has held the step up, and who was silent until its timeout."""
        self._end_step()
        self.record_replies(step, replies)
        for reply in replies:  # a loop may pass late ones
            if reply.metadata.reply_to_message_id in self._collected_ids:
                continue
            request = self.requests.pop(reply.metadata.reply_to_message_id, None)
            self._record_answer(reply.metadata.src_node_id, request.step if request else step.name)
        missing = step.list_missing()
        if missing and not step.has_grace:
            timeout = find_loop_timeout(START_TIMEOUT.get())
            self.timeout = timeout if isinstance(timeout, Real) and timeout else math.inf
        limit = TIMEOUT_SHARE * self.timeout
        now = time.monotonic()
        seconds = now - step.started
        arrivals = {node: arrival for node, arrival in step.arrivals.items() if arrival < limit}
        self.times.add_step(step.started, seconds, arrivals, missing)
        self.times.late.add_timely_replies(step.name, step.arrivals)
        timed_out = set(missing) if seconds >= limit else set()  # a reply that was lost at once has cost nothing
        for message in step.messages:
            node = message.metadata.dst_node_id
            if node in timed_out and message.metadata.message_id:
                request = Request(node, step.name, step.started, free=step.started, pending=now, is_own=False)
                self.requests.setdefault(message.metadata.message_id, request)
        self._count_timeouts(step, timed_out)

    def close(self) -> None:
        """Stop watching the grid, and give up the replies that are still arriving."""
        self.watches_run = False
        self._end_step()
        for message_id in self.downloads.close():
            self.requests.pop(message_id, None)

    def summarize(self) -> Basis:
        """Return the findings for the audit of a round of training."""
        basis = self.times.summarize()
        if late := self.times.late.summarize(self.timeout, time.monotonic()):
            basis["late"] = late
        if self._hung["train"]:
            basis["hung"] = [str(node) for node in sorted(self._hung["train"])]
        if nodes := sorted(filter(self._timeouts["evaluate"].is_hung, self._hung["evaluate"])):
            basis["hung_in_evaluation"] = list(map(str, nodes))
        return basis

    def find_hung_nodes(self) -> set[int]:
        """Return the nodes for which a kind of step no longer waits."""
        return {node for step, nodes in self._hung.items() for node in nodes if self._is_hung(node, step)}

    def find_busy_nodes(self, step: str) -> set[int]:
        """Return the nodes that owe a reply. A restart loses messages, so time or an absence ends that."""
        now = time.monotonic()
        busy = set()
        for request in self.requests.values():
            hangs_only_elsewhere = self._is_hung(request.node, request.step) and not self._is_hung(request.node, step)
            is_overdue = now >= request.sent + min(request.patience, self.timeout)
            if not (is_overdue or request.may_be_lost or hangs_only_elsewhere):
                busy.add(request.node)
        return busy

    def set_patience(self, step: Step, seconds: float) -> None:
        """Set when to ask the nodes again that a step of this length has left behind.

        A lost message looks like a slow one. The pause doubles with each reply that a node owes, so few queue up.
        """
        owed = Counter(request.node for request in self.requests.values())
        for message_id in step.pushed_ids.intersection(self.requests):
            request = self.requests[message_id]
            expected_s = max(seconds, self._late_s.get((request.node, step.name), 0.0))
            request.patience = PATIENCE_FACTOR * expected_s * 2 ** min(owed[request.node] - 1, MAX_DOUBLINGS)

    def mark_lost_requests(self, connected: Collection[int]) -> set[str]:
        """Return the ids of the requests that have expired, or whose nodes have left. These nodes are asked again."""
        now = datetime.now(UTC).timestamp()
        lost = {key for key, request in self.requests.items() if request.node not in connected or request.expiry <= now}
        for message_id in lost:
            self.requests[message_id].may_be_lost = True
        return lost

    def push_requests(self, step: str, messages: Sequence[Message]) -> list[str]:
        """Return the ids of the messages that were sent. A SuperLink refuses an expired one, so its node is missing."""
        sent = time.monotonic()
        messages = [message for message in messages if not has_expired(message)]
        try:
            ids = list(self.grid.push_messages(messages)) if messages else []
        except Exception:
            if not any(map(has_expired, messages)):
                raise
            return self.push_requests(step, messages)  # without those that have expired on their way
        for message_id, message in zip(ids, messages, strict=False):  # a push that is too large returns no ids
            if message_id:
                node = message.metadata.dst_node_id
                self.requests[message_id] = Request(node, step, sent, sent, sent, expiry=get_expiry(message))
        return ids

    def pull_replies(self, ids: Collection[str], awaited_ids: Collection[str] = ()) -> list[Message]:
        """Pull `ids`, and return the replies to `awaited_ids`. Others are late, and show that their nodes are alive."""
        ids_by_node: dict[int, list[str]] = {}
        for message_id, request in self.requests.items():
            if message_id in ids:
                ids_by_node.setdefault(request.node, []).append(message_id)
        polled = time.monotonic()
        self.downloads.cancel_others(self.requests)
        pull = self.grid.pull_messages
        unwatched_pull = pull.args[-1] if isinstance(pull, _Interception) else pull
        pulled = self.downloads.pull_replies(unwatched_pull, ids_by_node.values())
        by_id = {reply.metadata.reply_to_message_id: reply for reply in pulled}
        for message_id, request in list(self.requests.items()):  # in the order of sending
            if message_id in by_id:
                self.requests.pop(message_id, None)
                if message_id not in awaited_ids:
                    self._record_late_reply(request, by_id[message_id])
            elif message_id in ids:
                request.pending = polled
        return [reply for message_id, reply in by_id.items() if message_id in awaited_ids]

    def record_replies(self, step: Step, replies: Iterable[Message]) -> None:
        """Record the replies that a step has pulled, and log from time to time for whom it still waits."""
        senders = set()
        for reply in replies:
            message_id = reply.metadata.reply_to_message_id
            is_late = message_id in self.requests or message_id in self._collected_ids
            if message_id in step.pushed_ids or not is_late:
                senders.add(reply.metadata.src_node_id)
        seconds = time.monotonic() - step.started
        if senders:
            senders = senders.intersection(step.list_missing())
            for node in senders:
                step.arrivals[node] = seconds
                self._record_answer(node, step.name)
            self._drop_lost_requests(senders, step.name, step.started)
        if step is self.step and seconds >= step.next_notice_s and (missing := step.list_missing()):
            step.next_notice_s = 2 * seconds
            logger.info("%s: after %d min, still waiting for %s", step.name, seconds // 60, self.format_nodes(missing))

    def format_nodes(self, nodes: Iterable[int]) -> str:
        return join_names((name_node(node, self.names.get(node)) for node in sorted(nodes)), MAX_NAMES)

    def _make_counts(self) -> dict[str, TimeoutCounts]:
        return defaultdict(partial(TimeoutCounts, self.hung_timeouts or math.inf))

    def _end_step(self) -> None:
        self.step = None
        if not self.watches_run:
            self._watch.close()

    def _is_hung(self, node: int, step: str) -> bool:
        return self._timeouts[ANY_STEP].is_hung(node) or self._timeouts[step].is_hung(node)

    def _count_timeouts(self, step: Step, missing: Collection[int]) -> None:
        owing = {request.node for request in self.requests.values()}  # a late reply of others would go unnoticed
        owing.intersection_update(missing)
        overall = self._timeouts[ANY_STEP]
        undecided = {node for node in owing if overall.counts[node] < overall.limit}  # any answer brings others back
        for kind, nodes in (step.name, undecided), (ANY_STEP, owing):
            silent = [node for node in nodes if self._last_heard.get((node, kind), -math.inf) <= step.started]
            self._timeouts[kind].add_step(silent, len(step.messages))

    def _warn_of_hung_nodes(self, step: str, nodes: set[int]) -> None:
        silent = set(filter(self._timeouts[ANY_STEP].is_hung, nodes))
        for kind, hung in ("", silent), (f"{step} ", nodes - silent):
            if hung:
                logger.warning(HUNG_WARNING, step, kind, self.format_nodes(hung), self.hung_timeouts, self.timeout)

    def _pull_late_replies(self) -> None:
        """Pull the replies of nodes that keep missing steps. A grid hands out each once, so the app has precedence."""
        overall = self._timeouts[ANY_STEP]
        nodes = {node for node, count in overall.counts.items() if count >= overall.limit}
        if self.watches_run and not self._is_app_collecting:
            nodes |= self.times.late.list_nodes()
            for timeouts in self._timeouts.values():
                nodes.update(node for node, count in timeouts.counts.items() if count >= HUNG_TIMEOUTS)
        if ids := {key for key, request in self.requests.items() if request.is_own or request.node in nodes}:
            self.pull_replies(ids)

    def _record_collected_replies(self, arguments: Iterable[Any], replies: Iterable[Message]) -> None:
        """Record the late replies that the app has pulled, and that it asks for them."""
        for ids in arguments:
            if isinstance(ids, Collection) and not self.requests.keys().isdisjoint(ids):
                self._is_app_collecting = True
        for reply in replies:
            if request := self.requests.pop(reply.metadata.reply_to_message_id, None):
                self._is_app_collecting = True
                self._collected_ids.add(reply.metadata.reply_to_message_id)
                self._record_late_reply(request, reply)

    def _probe_hung_nodes(self, step: str, messages: Sequence[Message], members: Collection[int]) -> set[int]:
        """Return the hung nodes, and send each its message once per timeout. In an outage, none counts as hung."""
        if overrides_sending(self.grid):
            return set()
        try:
            self._pull_late_replies()
            hung = {node for node in members if self._is_hung(node, step)}
            if 2 * len(hung) >= len(members):
                return set()
            idle = hung - self.find_busy_nodes(step)
            self.push_requests(step, [message for message in messages if message.metadata.dst_node_id in idle])
        except Exception as error:  # an app's grid may have only `send_and_receive`
            logger.info("configure_%s: the grid cannot ask silent nodes, so the step waits: %.200r", step, error)
            return set()
        unreached = {message.metadata.dst_node_id for message in messages} - self.find_busy_nodes(step)
        return hung - unreached

    def _watch_pull(self, pull: Callable[..., Iterable[Message]], *args: Any, **kwargs: Any) -> Any:
        """Return what the grid pulls. In the older API, each client's thread calls this."""
        step = self.step
        if step is not None and step.collected:
            replies, step.collected = step.collected, None
            return replies
        replies = list(pull(*args, **kwargs))
        self._record_collected_replies([*args, *kwargs.values()], replies)
        if step is None or step.has_grace:  # `grace` pulls all its replies itself
            return replies
        if self.requests and not overrides_sending(self.grid):
            with suppress(Exception):  # the next step logs it
                self._pull_late_replies()
        self.record_replies(step, replies)
        return replies

    def _record_late_reply(self, request: Request, reply: Message) -> None:
        if reply.metadata.src_node_id != request.node:  # the SuperLink has sent its own error
            return
        for later in self.requests.values():
            if later.node == request.node and later.sent > request.sent:
                later.free = max(later.free, request.pending)
        if not reply.has_error():
            node, step = request.node, request.step
            seconds = self.times.late.add_late_reply(node, step, request.sent, request.free, time.monotonic())
            self.times.add_late_reply(node, step, seconds)
            self._late_s[node, step] = seconds
        self._record_answer(request.node, request.step)
        self._drop_lost_requests({request.node}, request.step, request.sent)

    def _record_answer(self, node: int, step: str) -> None:
        for kind in ANY_STEP, step:
            self._timeouts[kind].record_answer(node)
            self._last_heard[node, kind] = time.monotonic()

    def _drop_lost_requests(self, nodes: set[int], step: str, sent: float) -> None:
        """These nodes have answered a message of the time `sent`, so their earlier ones of that kind are lost."""
        for message_id, request in list(self.requests.items()):
            if request.node in nodes and request.step == step and request.sent < sent:
                self.requests.pop(message_id, None)
