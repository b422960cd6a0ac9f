"""The messages that a restarted node needs to repeat its rounds."""

import threading
from collections import Counter, deque
from collections.abc import Hashable
from typing import TYPE_CHECKING

from byzflow.actors.mailbox import estimate_nbytes

if TYPE_CHECKING:
    from byzflow_compat.red.nodes import Message

MAX_KEPT_BYTES = 256 << 20
MESSAGE_BYTES = 512  # besides its body


class Replay:
    """The record of one node's messages that have a round. Any thread may use it.

    After `rewind`, a program that repeats a round gets the same messages, and its neighbours get none twice.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._received: deque[tuple[Message, int]] = deque()
        self._kept_bytes = 0
        self._sent: Counter[Hashable] = Counter()
        self._to_deliver: list[Message] = []
        self._to_skip: Counter[Hashable] = Counter()

    def rewind(self) -> None:
        with self._lock:
            self._to_deliver = [message for message, _ in self._received]
            self._to_skip = self._sent.copy()

    def record_received(self, message: Message) -> None:
        size = MESSAGE_BYTES + estimate_nbytes(message.body)
        with self._lock:
            self._received.append((message, size))
            self._kept_bytes += size
            while self._kept_bytes > MAX_KEPT_BYTES:
                self._kept_bytes -= self._received.popleft()[1]

    def take_again(self, header: str | None, round: int) -> Message | None:
        """Return a message that the node had taken before its restart; None if no such message is left."""
        with self._lock:
            for index, message in enumerate(self._to_deliver):
                if message.round == round and header in (None, message.header):
                    return self._to_deliver.pop(index)
        return None

    def record_sent(self, key: Hashable) -> None:
        with self._lock:
            self._sent[key] += 1

    def skip_if_repeated(self, key: Hashable) -> bool:
        """Return whether the node had sent this message before its restart."""
        with self._lock:
            if not self._to_skip[key]:
                return False
            self._to_skip[key] -= 1
            return True
