"""One call of a ClientApp, which is the same in the server's process and on a worker."""

import copy

from flwr.app import ArrayRecord, Context, Error, Message, RecordDict
from flwr.clientapp import ClientApp

from byzflow.errors import ArgumentError

CLIENT_APP_RAISED_EXCEPTION = 2  # Flower's own code for this error


def call_client(app: ClientApp, message: Message, context: Context) -> tuple[Message, Context]:
    """Return the reply and the node's next context. An error becomes an error reply, and the old context stays."""
    next_context = copy.copy(context)
    next_context.state = _copy_content(context.state)
    try:
        reply = app(copy_message(message), next_context)
        if not isinstance(reply, Message):
            raise ArgumentError(f"a ClientApp must return a Message, not {type(reply).__name__}")
    except Exception as error:  # every error in a client is the client's, as in Flower
        reason = f"{type(error).__name__}: {error}"
        return Message(Error(CLIENT_APP_RAISED_EXCEPTION, reason), reply_to=message), context
    return copy_message(reply), next_context


def copy_message(message: Message) -> Message:
    """Return a copy of the message for the other side, so that later changes on one side do not reach the other."""
    duplicate = copy.copy(message)
    if duplicate.has_content():
        duplicate.content = _copy_content(duplicate.content)
    return duplicate


def _copy_content(content: RecordDict) -> RecordDict:
    # The bytes of an array cannot change, so only their containers are copied.
    records = {
        name: ArrayRecord(dict(record)) if isinstance(record, ArrayRecord) else copy.deepcopy(record)
        for name, record in content.items()
    }
    return RecordDict(records)
