"""Replies that tell whether a strategy's own step has looked into them, or has only passed them on to Flower's."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import Any

from flwr.app import Message, RecordDict


class WatchedReply(Message):
    """A reply that notes each use of its content, except within `pause_watching`. A copy counts as a use."""

    was_read = False
    is_watched = True

    @classmethod
    def copy_message(cls, message: Message, content: RecordDict) -> WatchedReply:
        reply = object.__new__(cls)
        vars(reply).update(vars(message))
        reply.content = content
        return reply

    @property
    def content(self) -> RecordDict:
        self.was_read |= self.is_watched
        return super().content

    @content.setter
    def content(self, value: RecordDict) -> None:
        Message.content.fset(self, value)  # type: ignore[attr-defined]

    def __reduce_ex__(self, protocol: Any) -> Any:
        self.was_read = True
        state = {name: value for name, value in vars(self).items() if name not in ("was_read", "is_watched")}
        return object.__new__, (Message,), state


@contextmanager
def pause_watching(replies: Iterable[Message]) -> Iterator[None]:
    watched = [reply for reply in replies if isinstance(reply, WatchedReply)]
    for reply in watched:
        reply.is_watched = False
    try:
        yield
    finally:
        for reply in watched:
            reply.is_watched = True
