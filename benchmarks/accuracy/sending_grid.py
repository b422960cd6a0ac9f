"""A base for simulated grids that lose or change messages in `send_and_receive`."""

from collections.abc import Iterable, Sequence
from typing import Any

from flwr.app import Message

from byzflow_flower import LocalGrid
from byzflow_flower.robust.wrapped.start_call import START_TIMEOUT


class SendingGrid(LocalGrid):
    """Flower's loop pushes and pulls. Here it gets the replies of `send_and_receive` too."""

    _held: Sequence[Message] = ()

    def push_messages(self, messages: Iterable[Message]) -> list[str]:
        self._held = ()
        self._held = self.send_and_receive(list(messages), timeout=START_TIMEOUT.get())
        return [reply.metadata.reply_to_message_id for reply in self._held]

    def pull_messages(self, *args: Any, **kwargs: Any) -> list[Message]:
        held, self._held = self._held, ()
        return list(held) or super().pull_messages(*args, **kwargs)
