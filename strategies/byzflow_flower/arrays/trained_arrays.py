"""The part of a round's model that clients send back, such as LoRA's adapters without the frozen weights."""

from collections.abc import Collection, Mapping, Sequence
from fnmatch import fnmatchcase

from flwr.app import Array, ArrayRecord, Message

from byzflow.errors import ModelError, SpecError


def extract_sent_model(messages: Sequence[Message]) -> ArrayRecord:
    """Return the one model that all messages carry. Raises ModelError if they carry several."""
    models = [r for message in messages for r in message.content.values() if isinstance(r, ArrayRecord)]
    if len(models) != len(messages) or any(model is not models[0] and model != models[0] for model in models):
        raise ModelError(
            "the wrapped strategy must send one model (ArrayRecord), the same to every node: updates to different "
            "models cannot be compared"
        )
    return models[0]


def select_trained_arrays(model: ArrayRecord, patterns: Sequence[str]) -> ArrayRecord:
    """Return the arrays whose names match one of the shell patterns. Raises SpecError if none does."""
    part = {name: array for name, array in model.items() if any(fnmatchcase(name, pattern) for pattern in patterns)}
    if model and not part:
        raise SpecError(f"trained={patterns} names none of the arrays sent: {', '.join(list(model)[:5])}, ...")
    return ArrayRecord(part)


def add_frozen_arrays(part: Mapping[str, Array], sent_back: Collection[str], model: ArrayRecord) -> Mapping[str, Array]:
    """Return the trained part together with the unchanged arrays of the model, in the model's order.

    Arrays with names that the model does not have are kept. `sent_back` names the arrays that clients train.
    """
    if all(name in sent_back for name in model):
        return part
    frozen = {name: array for name, array in model.items() if name not in sent_back}
    ordered = {name: frozen.get(name) or part[name] for name in model if name in frozen or name in part}
    return ordered | {name: array for name, array in part.items() if name not in model}
