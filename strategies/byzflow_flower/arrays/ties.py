"""Tied arrays: one array under several names, of which clients send back only one.

Language models have them: the embedding is also the last layer. `state_dict()` holds both names, and
`named_parameters()` only one. Equal values do not prove a tie, because a frozen copy of a layer starts with them too.
"""

import re
from collections.abc import Collection, Mapping
from typing import ClassVar

from flwr.app import Array, ArrayRecord

from byzflow.aggregation.arrays.model_arrays import find_tied_arrays
from byzflow.common.attributes import StoredPart
from byzflow.errors import ArgumentError, SpecError, suggest_names

COPY_NAME_PATTERN = re.compile(
    r"original|original_module|modules_to_save"  # PEFT
    r"|ref|reference|(ref|reference|frozen|global|old|prev|previous)_(model|net|policy)"  # TRL, MOON, FedProx
    r"|(\w+_)?(teacher|ema)(_\w+)?"  # distillation, DINO, timm, diffusers
    r"|target|\w+_target|target_(net|network|model|encoder|actor|critic|policy|q\w*)"  # Stable-Baselines3, BYOL
    r"|encoder_k|momentum_\w+|\w+_momentum"  # MoCo, lightly
)
"""Parts of an array's name, between dots, that mark a copy of another array."""


class Ties(StoredPart):
    """The arrays that follow another one: name -> name that clients send back. With None, a possible tie is refused."""

    STORED: ClassVar = {"leaders": "leaders", "guesses": "_guesses", "sent_back": "_sent_back"}

    def __init__(self, declared: Mapping[str, str] | None) -> None:
        if declared is not None:
            if not isinstance(declared, Mapping) or not all(isinstance(n, str) for t in declared.items() for n in t):
                example = "{'lm_head.weight': 'embed.weight'}, or {} for none"
                raise ArgumentError(f"tied must map names to the names that clients send back, as {example}")
            if chained := sorted(declared.keys() & set(declared.values())):
                raise SpecError(f"tied has {chained[0]!r} on both sides: map each name to the one that clients send")
        self.leaders = dict(declared or {})
        self._guesses = declared is None
        self._sent_back: frozenset[str] | None = None

    def check_against_model(self, model: ArrayRecord) -> None:
        """Raise SpecError if a declared tie does not fit the model."""
        for names in self.leaders.items():
            if unknown := [name for name in names if name not in model]:
                hint = suggest_names(unknown[0], model, "see the keys of the initial arrays")
                raise SpecError(f"tied names {unknown[0]!r}, which the model does not have; {hint}")
            if len({_get_shape_and_dtype(model, name) for name in names}) > 1:
                forms = " and ".join(f"{name!r} is {_get_shape_and_dtype(model, name)}" for name in names)
                raise SpecError(f"tied arrays must have one shape and dtype, but {forms}")

    def check_unreturned_arrays(
        self, model: ArrayRecord, unreturned: Collection[str], returned: Collection[str]
    ) -> None:
        """Unless ties are declared, raise SpecError if an array that is not sent back equals one that is.

        A tied array that keeps its values undoes the training of its twin, but a frozen copy must keep them. An array
        whose name marks it as a copy is not in doubt.
        """
        if not self._guesses or self._sent_back == frozenset(returned):
            return
        equal = find_tied_arrays(
            [name for name in model if name in unreturned and name not in self.leaders],
            [name for name in model if name in returned],
            lambda name: (_get_shape_and_dtype(model, name), _find_copy_marks(name)),
            lambda name: model[name].numpy(),
        )
        for name, twin in equal.items():
            raise SpecError(
                f"clients do not send back {name!r}, which equals {twin!r}: pass tied={{}} if it is a frozen copy, or "
                f"tied={self.leaders | equal!r} if it is the same array"
            )
        self._sent_back = frozenset(returned)

    def copy_to_tied_names(self, model: Mapping[str, Array]) -> dict[str, Array]:
        """Return the model with the same array under both names of each tie."""
        return {name: model.get(self.leaders.get(name, name), array) for name, array in model.items()}


def _find_copy_marks(name: str) -> frozenset[str]:
    return frozenset(filter(COPY_NAME_PATTERN.fullmatch, name.split(".")))


def _get_shape_and_dtype(model: ArrayRecord, name: str) -> tuple[tuple[int, ...], str]:
    return tuple(model[name].shape), model[name].dtype
