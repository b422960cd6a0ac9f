"""Poisoned training data. A Flower mod cannot change the data, so the train function must do it, for example with

    labels = classes - 1 - labels                            if wants_label_flip(message)
    x, y = poisoned_data.backdoor(x, y, target=0, ...)       if wants_backdoor(message)

`byzflow_attacks.poisoned_data` has functions for both.
"""

from collections import Counter

from flwr.app import ConfigRecord, Context, Message, RecordDict

from byzflow_flower.mods.who import ClientAppCallable, is_training

LABEL_FLIP, BACKDOOR = "label-flip", "backdoor"  # keys in the config record that ask for poisoned data
POISON_REQUESTS_READ = Counter[str]()
"""How often train functions in this process have read a request for poisoned data, by key."""


def label_flip(message: Message, context: Context, call_next: ClientAppCallable) -> Message:
    """Ask the train function to use wrong labels. It must check `wants_label_flip(message)`."""
    return call_next(_request_poisoning(message, LABEL_FLIP), context)


def backdoor(message: Message, context: Context, call_next: ClientAppCallable) -> Message:
    """Ask the train function to use samples with a trigger. It must check `wants_backdoor(message)`.

    With `send("model_replacement")` before it, this is the attack of Bagdasaryan et al., AISTATS 2020.
    """
    return call_next(_request_poisoning(message, BACKDOOR), context)


def wants_label_flip(message: Message) -> bool:
    """Return whether the mod `label_flip` asks for wrong labels. For train functions.

    Parameters
    ----------
    message : the one that the train function got.

    Returns
    -------
    is_asked : True only in a client in which `label_flip` acts.

    >>> from byzflow_flower import LocalGrid, byzantine, mods, wants_label_flip
    >>> from flwr.app import Message, RecordDict
    >>> from flwr.clientapp import ClientApp
    >>> app = ClientApp(mods=[byzantine(mods.label_flip, f=1)])
    >>> @app.train()
    ... def train(message, context):
    ...     print(context.node_id, wants_label_flip(message))
    ...     return Message(RecordDict(), reply_to=message)
    >>> grid = LocalGrid({1: app, 2: app})
    >>> replies = grid.send_and_receive([Message(RecordDict(), node, "train") for node in (1, 2)])
    1 True
    2 False
    """
    return _is_poisoning_requested(message, LABEL_FLIP)


def wants_backdoor(message: Message) -> bool:
    """Return whether the mod `backdoor` asks for samples with a trigger. For train functions.

    Parameters
    ----------
    message : the one that the train function got.

    Returns
    -------
    is_asked : True only in a client in which `backdoor` acts.

    >>> from byzflow_flower import LocalGrid, byzantine, mods, wants_backdoor
    >>> from flwr.app import Message, RecordDict
    >>> from flwr.clientapp import ClientApp
    >>> app = ClientApp(mods=[byzantine(mods.backdoor, f=1)])
    >>> @app.train()
    ... def train(message, context):
    ...     print(context.node_id, wants_backdoor(message))
    ...     return Message(RecordDict(), reply_to=message)
    >>> grid = LocalGrid({1: app, 2: app})
    >>> replies = grid.send_and_receive([Message(RecordDict(), node, "train") for node in (1, 2)])
    1 True
    2 False
    """
    return _is_poisoning_requested(message, BACKDOOR)


def ask_for_backdoor(message: Message) -> None:
    """Ask the client of this message alone to train on samples with a trigger."""
    message.content = RecordDict({
        name: ConfigRecord(dict(record)) if isinstance(record, ConfigRecord) else record
        for name, record in message.content.items()
    })  # fmt: skip
    _request_poisoning(message, BACKDOOR)


def _request_poisoning(message: Message, key: str) -> Message:
    if is_training(message):
        configs = [record for record in message.content.values() if isinstance(record, ConfigRecord)]
        if not configs:
            configs = [ConfigRecord()]
            message.content["config"] = configs[0]
        configs[0][key] = True
    return message


def _is_poisoning_requested(message: Message, key: str) -> bool:
    is_requested = any(
        isinstance(record, ConfigRecord) and record.get(key) is True for record in message.content.values()
    )
    POISON_REQUESTS_READ[key] += is_requested
    return is_requested
