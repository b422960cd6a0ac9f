"""A Flower grid on a simulated clock, for the benchmark and the tests of stragglers."""

import itertools
import math
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any
from unittest import mock

from flwr.app import Message
from flwr.serverapp import Grid
from flwr.serverapp.strategy import strategy_utils

from byzflow_flower.internals import set_server_identity, stamp_message

POLL_S = 1  # as in Flower's loop


class ClockGrid(Grid):
    """Nodes that work through their messages one by one, like SuperNodes. Only a sleep moves the clock.

    `choose_seconds(message, now)` is the time that a node needs, or None if it loses the message.
    `answer(message)` is its reply.
    """

    run = set_run = create_message = None  # type: ignore[assignment]

    def __init__(
        self,
        nodes: Iterable[int],
        choose_seconds: Callable[[Message, float], float | None],
        answer: Callable[[Message], Message],
    ) -> None:
        set_server_identity()
        self.now = 0.0
        self.choose_seconds = choose_seconds
        self.answer = answer
        self.sent: list[tuple[float, int, str]] = []  # the time, node and type of each message
        self._free_at = dict.fromkeys(nodes, 0.0)
        self._pending: dict[str, tuple[float, Message]] = {}
        self._ids = map(str, itertools.count())

    def monotonic(self) -> float:
        return self.now

    def sleep(self, seconds: float) -> None:
        self.now += seconds

    @contextmanager
    def share_clock(self) -> Iterator[None]:
        """Let `Robust` use this clock."""
        with ExitStack() as stack:
            for module in "exchange", "grace", "stragglers":
                stack.enter_context(mock.patch(f"byzflow_flower.robust.waits.{module}.time", self))
            stack.enter_context(
                mock.patch("byzflow_flower.robust.waits.waiting.QUIET_SECONDS", 0)
            )  # no node comes later
            stack.enter_context(
                mock.patch("byzflow_flower.robust.waits.downloads.PATIENCE_S", None)
            )  # a pull takes no time
            stack.enter_context(mock.patch.multiple(strategy_utils, monotonic=self.monotonic, sleep=self.sleep))
            yield

    def get_node_ids(self) -> list[int]:
        return list(self._free_at)

    def push_messages(self, messages: Iterable[Message]) -> list[str]:
        ids = []
        for message in messages:
            ids.append(next(self._ids))
            stamp_message(message, ids[-1])
            node = message.metadata.dst_node_id
            self.sent.append((self.now, node, message.metadata.message_type))
            seconds = self.choose_seconds(message, self.now)
            if seconds is not None:
                self._free_at[node] = max(self.now, self._free_at[node]) + seconds
                self._pending[ids[-1]] = self._free_at[node], message
        return ids

    def pull_messages(self, message_ids: Iterable[str]) -> list[Message]:
        ready = [key for key in message_ids if key in self._pending and self._pending[key][0] <= self.now]
        return [self.answer(self._pending.pop(key)[1]) for key in ready]

    def send_and_receive(self, messages: Iterable[Message], *, timeout: Any = None) -> list[Message]:
        ids = self.push_messages(messages)
        end = self.now + (timeout or math.inf)
        replies = self.pull_messages(ids)
        while len(replies) < len(ids) and self.now < end:
            self.sleep(min(POLL_S, end - self.now))
            replies += self.pull_messages(ids)
        return replies
