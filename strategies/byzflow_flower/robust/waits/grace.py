"""`Robust(grace=SECONDS)`: a step ends that long after enough nodes have answered, and a later reply is dropped."""

import math
import time
from collections.abc import Callable, Collection, Iterable
from contextlib import ExitStack
from logging import getLogger
from numbers import Real
from statistics import median
from typing import Any

from flwr.app import Message

from byzflow import Operator
from byzflow.aggregation.participation import count_required_participants
from byzflow.errors import ArgumentError, SpecError
from byzflow_flower.internals import find_loop_timeout
from byzflow_flower.robust.waits.exchange import Wait, exchange_messages, wait_for_replies
from byzflow_flower.robust.waits.stragglers import (
    Step,
    Stragglers,
    intercept_method,
    is_local_grid,
    overrides_sending,
    unwrap_grid,
)
from byzflow_flower.robust.wrapped.privacy import find_privacy_wrappers
from byzflow_flower.robust.wrapped.wrapping import is_older_api

logger = getLogger("flwr")  # Flower's own
NEEDS_LOOP = "grace needs Robust's own start, and a loop that passes each step to grid.send_and_receive: remove grace"


def prepare_grace(seconds: Any, strategy: object, f: int) -> Grace | None:
    """Return the argument of `Robust`. Raises SpecError where it cannot be honoured, ArgumentError for a wrong type."""
    if seconds is None:
        return None
    if isinstance(seconds, bool) or not isinstance(seconds, Real):
        raise ArgumentError(f"grace must be a number of seconds or None, got {seconds!r:.80}")
    if not 0 < float(seconds) < math.inf:
        raise SpecError(f"grace must be a finite number of seconds > 0, got {seconds}")
    if is_older_api(strategy):
        raise SpecError("grace needs the Message API, because the older server waits for all: set its round_timeout")
    if find_privacy_wrappers(strategy):
        raise SpecError("grace would void differential privacy, as one client's timing can drop another: remove grace")
    if not f:
        raise SpecError("grace leaves at most f clients behind, and f is 0: remove grace, or use 'auto'")
    return Grace(float(seconds))


class Grace:
    """Takes the place of the grid's `send_and_receive` for the steps of one `Robust`.

    Flower's loop pushes a step, and waits for the ids that it got. So that push lasts until the step ends, and returns
    only the ids with a reply in time.
    """

    def __init__(self, seconds: float) -> None:
        self.seconds = seconds
        self.grid: Any = None
        self._needed = 0
        self._validators: set[int] = set()
        self._warned: set[str] = set()
        self._pauses: dict[str, tuple[float, float]] = {}  # by step: when a node that gets free would be late again
        self._attachments = ExitStack()

    def attach(
        self, grid: Any, stragglers: Stragglers, is_usable: Callable[[str, Message], bool], in_flower_loop: bool
    ) -> None:
        """End the steps on this grid early, until `close`. Raises SpecError for a grid that cannot."""
        grid = unwrap_grid(grid)
        if is_local_grid(grid):
            raise SpecError("grace cannot end a step of a LocalGrid, which waits for each client: remove grace there")
        if overrides_sending(grid):
            raise SpecError(
                f"grace would bypass the send_and_receive of {type(grid).__name__}: "
                "override push_messages and pull_messages instead, or remove grace"
            )

        def exchange(send: Callable[..., Any], messages: Iterable[Message], *, timeout: float | None = None) -> Any:
            messages = list(messages)
            step = stragglers.step
            if step is None or not _belong_to(step, messages):
                return exchange_messages(grid, send, messages, timeout=timeout)
            if len(messages) < min(self._needed, len(step.messages)) and "batches" not in self._warned:
                self._warned.add("batches")
                text = "%s: despite grace, a batch of %d messages waits for all: send the step's %d in one call"
                logger.warning(text, step.name, len(messages), len(step.messages))
            step.has_grace = stragglers.times.has_grace = True
            stragglers.timeout = math.inf if timeout is None else timeout
            try:
                return self._collect_replies(stragglers, step, messages, is_usable)
            except NotImplementedError:
                raise SpecError("grace needs the grid's push_messages and pull_messages: remove grace") from None

        def push(send: Callable[..., Any], messages: Iterable[Message]) -> Any:
            messages = list(messages)
            step = stragglers.step
            if step is None or step.has_grace or not _belong_to(step, messages):
                return send(messages)
            step.collected = exchange(send, messages, timeout=find_loop_timeout(None))
            return [reply.metadata.reply_to_message_id for reply in step.collected]

        if in_flower_loop:
            intercept_method(grid, "push_messages", push, self._attachments)
        if grid is not self.grid and not intercept_method(grid, "send_and_receive", exchange, self._attachments):
            raise SpecError("grace needs the grid's own send_and_receive, which is replaced: remove grace")
        self.grid = grid

    def close(self) -> None:
        self._attachments.close()
        self.grid = None

    def begin_step(self, name: str, asked: int, operator: Operator, f: int, validators: Collection[int]) -> None:
        """Set the replies that a step needs. Raises SpecError outside `start`."""
        if self.grid is None:
            raise SpecError(NEEDS_LOOP)
        self._validators = set(validators)  # one that is left behind would be too busy to validate
        minimum = 2 * f + 1
        if name == "train":
            minimum = max(minimum, count_required_participants(operator, f))
        self._needed = max(asked - min(f, math.ceil(asked / 5)), minimum)
        if self._needed >= asked > 0 and name not in self._warned:
            self._warned.add(name)
            text = "configure_%s: despite grace, this step waits for all %d clients, since f=%d needs %d replies: %s"
            logger.warning(text, name, asked, f, minimum, 'sample more clients, or pass "auto" with a lower f')

    def _collect_replies(
        self, stragglers: Stragglers, step: Step, unsent: list[Message], is_usable: Callable[[str, Message], bool]
    ) -> list[Message]:
        """Send each message once its node is free, and return the replies that are in time."""
        wait = Wait(unsent, stragglers.timeout)
        usable: set[int] = set()
        started = time.monotonic()
        pause_start, pause_end = self._pauses.get(step.name, (0.0, 0.0))
        quorum_s: float | None = None

        def hold_back(arrived: list[Message]) -> Collection[int]:
            nonlocal quorum_s
            usable.update(reply.metadata.src_node_id for reply in arrived if is_usable(step.name, reply))
            has_quorum = len(usable) >= self._needed
            if quorum_s is None and has_quorum and not self._awaits_validator(stragglers, step, wait.unsent):
                quorum_s = time.monotonic() - started
                wait.end = min(wait.end, quorum_s + self.seconds)
                wait.unsent = []
            if pause_start < wait.seconds <= pause_end:
                return {message.metadata.dst_node_id for message in wait.unsent}
            return stragglers.find_busy_nodes(step.name)

        replies = wait_for_replies(stragglers, step, wait, hold_back)
        if quorum_s is not None:
            stragglers.set_patience(step, wait.end)
            usual_s = median(step.arrivals.values()) - (started - step.started)
            self._pauses[step.name] = max(0.0, wait.end - usual_s), wait.end
            for node in stragglers.times.add_quorum(step.name, quorum_s, step.arrivals, step.list_missing()):
                text = "train: grace=%g keeps leaving %s behind, so the model lacks its data and its own classes"
                logger.warning(text, self.seconds, stragglers.format_nodes([node]))
        return replies

    def _awaits_validator(self, stragglers: Stragglers, step: Step, unsent: list[Message]) -> bool:
        owing = {request.node for key, request in stragglers.requests.items() if key in step.pushed_ids}
        return not self._validators.isdisjoint(owing.union(message.metadata.dst_node_id for message in unsent))


def _belong_to(step: Step, messages: Iterable[Message]) -> bool:
    types = {message.metadata.message_type for message in step.messages}
    return all(message.metadata.message_type in types for message in messages)
