"""Replies that come late or never."""

import time

from flwr.app import Context, Message

from byzflow.errors import SpecError
from byzflow_flower.mods.broken import make_reply_mod
from byzflow_flower.mods.who import ClientAppCallable, Mod, is_training_result

SILENCE_S = 3660.0  # a minute more than Flower waits for replies by default


def slow(seconds: float) -> Mod:
    """Return a mod that trains honestly and delays the reply by `seconds` (>= 0).

    A reply after the strategy's timeout does not count.
    """
    if not 0 <= seconds < float("inf"):
        raise SpecError(f"seconds must be a number >= 0, got {seconds}")
    return make_reply_mod(lambda reply: time.sleep(seconds))


def silent(message: Message, context: Context, call_next: ClientAppCallable) -> Message:
    """Send no reply for longer than Flower waits by default. This blocks a `LocalGrid` without workers."""
    return slow(SILENCE_S)(message, context, call_next)


def crash(message: Message, context: Context, call_next: ClientAppCallable) -> Message:
    """Raise RuntimeError after training. Flower turns it into an error reply."""
    reply = call_next(message, context)
    if is_training_result(reply):
        raise RuntimeError("this client crashes on purpose")
    return reply
