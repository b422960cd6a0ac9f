"""The one wait for replies. Flower's grids go on waiting for a node that has left, and for a message that has expired.

Only Flower's own loop notices a lost node, so it keeps its wait unless `grace` is set.
"""

import time
from collections.abc import Callable, Collection, Iterable
from contextlib import ExitStack, closing
from dataclasses import dataclass, field
from datetime import UTC, datetime
from functools import partial
from typing import Any

from flwr.app import Message

from byzflow_flower.robust.waits.stragglers import (
    Step,
    Stragglers,
    get_expiry,
    has_expired,
    intercept_method,
    is_local_grid,
    overrides_sending,
    show_replies,
    unwrap_grid,
)
from byzflow_flower.robust.waits.waiting import POLL_SECONDS

MAX_PULLS_PER_S = 20
MIN_POLL_S = 0.1  # as in Flower's simulation
MAX_POLL_S = 3  # as in Flower's deployment
POLL_SHARE = 0.25  # of the wait so far. Polls must grow rare, because the older API has one wait for each client
ROLL_CALL_S = 1.0


@dataclass
class Wait:
    """The state of a wait. `seconds` and `end` count from its start."""

    unsent: list[Message]
    end: float
    seconds: float = 0.0
    replies: list[Message] = field(default_factory=list)


def wait_for_replies(
    stragglers: Stragglers, step: Step, wait: Wait, hold_back: Callable[[list[Message]], Collection[int]]
) -> list[Message]:
    """Send the messages, and return the replies once each asked node has replied, left or timed out.

    `hold_back` gets the replies of each poll, and returns the nodes whose messages must wait. It may shorten `wait`.
    """
    started = time.monotonic()
    next_roll_call = ROLL_CALL_S
    max_pause = getattr(stragglers.grid, "pull_interval", MAX_POLL_S)  # Flower's simulation polls more often
    while True:
        arrived = stragglers.pull_replies(set(stragglers.requests), step.pushed_ids)
        stragglers.record_replies(step, arrived)
        wait.replies += arrived
        if wait.seconds >= next_roll_call:
            next_roll_call = wait.seconds + ROLL_CALL_S
            connected = set(stragglers.grid.get_node_ids())
            wait.unsent = [message for message in wait.unsent if message.metadata.dst_node_id in connected]
            step.pushed_ids -= stragglers.mark_lost_requests(connected)
        held = hold_back(arrived)
        if wait.seconds >= wait.end:
            return wait.replies
        ready = [message for message in wait.unsent if message.metadata.dst_node_id not in held]
        step.pushed_ids.update(stragglers.push_requests(step.name, ready))
        wait.unsent = [message for message in wait.unsent if message.metadata.dst_node_id in held]
        wait.unsent = [message for message in wait.unsent if not has_expired(message)]
        if not wait.unsent and step.pushed_ids.isdisjoint(stragglers.requests):
            return wait.replies
        pause = POLL_SECONDS if step.has_grace else min(max(POLL_SHARE * wait.seconds, MIN_POLL_S), max_pause)
        pause = max(pause, stragglers.downloads.calls / MAX_PULLS_PER_S)
        time.sleep(min(pause, MAX_POLL_S, max(wait.end - wait.seconds, MIN_POLL_S)))
        wait.seconds = time.monotonic() - started


def send_and_receive(grid: Any, messages: Iterable[Message], timeout: float) -> list[Message]:
    """Call the grid's method of this name, with a wait that ends for a lost node."""
    with ExitStack() as stack:
        bound_waits(grid, stack)
        return list(grid.send_and_receive(messages, timeout=timeout))


def bound_waits(grid: Any, until: ExitStack) -> None:
    """Let `exchange_messages` take the place of the grid's `send_and_receive`, unless that is replaced already."""
    grid = unwrap_grid(grid)
    if not is_local_grid(grid):
        intercept_method(grid, "send_and_receive", partial(exchange_messages, grid), until)


def exchange_messages(
    grid: Any, send: Callable[..., Iterable[Message]], messages: Iterable[Message], *, timeout: float | None = None
) -> list[Message]:
    """Stand in for `send`, the grid's `send_and_receive`. Without a timeout, wait until the messages expire."""
    messages = list(messages)
    if not messages:
        return []
    if timeout is None:  # the older API passes its round_timeout only as the time to live
        timeout = max(map(get_expiry, messages)) - datetime.now(UTC).timestamp()
    if overrides_sending(grid) or timeout <= 0:
        return list(send(messages, timeout=timeout))

    def show_to_robust(arrived: list[Message]) -> Collection[int]:
        show_replies(grid, arrived)
        return ()

    step = Step(messages[0].metadata.message_type, messages, time.monotonic())
    with closing(Stragglers(grid=grid)) as stragglers:
        try:
            return wait_for_replies(stragglers, step, Wait(messages, timeout), show_to_robust)
        except NotImplementedError:  # an app's grid may have only `send_and_receive`
            return list(send(messages, timeout=timeout))
