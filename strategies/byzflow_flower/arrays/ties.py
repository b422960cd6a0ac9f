"""Tied arrays: one array under several names, of which clients send back only one.

Language models have them: the embedding is also the last layer. `state_dict()` holds both names, and
`named_parameters()` only one. Equal values do not prove a tie, because a frozen copy of a layer starts with them too.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Hashable, Iterable, Mapping
from logging import getLogger

from flwr.app import ArrayRecord

from byzflow.aggregation.model_arrays import find_tied_arrays as find_equal
from byzflow.errors import ArgumentError, SpecError, suggest_names

logger = getLogger("flwr")  # Flower's own
COPY_NAME_PATTERN = re.compile(
    r"original|original_module|modules_to_save"  # PEFT
    r"|ref|reference|(ref|reference|frozen|global|old|prev|previous)_(model|net|policy)"  # TRL, MOON, FedProx
    r"|(\w+_)?(teacher|ema)(_\w+)?"  # distillation, DINO, timm, diffusers
    r"|target|\w+_target|target_(net|network|model|encoder|actor|critic|policy|q\w*)"  # Stable-Baselines3, BYOL
    r"|encoder_k|momentum_\w+|\w+_momentum"  # MoCo, lightly
)
"""Parts of an array's name, between dots, that mark a copy of another array."""


class Ties:
    """The arrays that follow another one: as declared (name -> name that clients send back), or guessed for None."""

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

    def guess_from_equal_arrays(self, model: ArrayRecord, sent_back: Collection[str]) -> None:
        """Unless ties are declared, tie each array that is not sent back to an equal one that is, and warn."""
        if not self._guesses or self._sent_back == frozenset(sent_back):
            return
        is_first = self._sent_back is None
        self._sent_back, before = frozenset(sent_back), self.leaders
        self.leaders = _find_equal_arrays(model, model, self._sent_back, _find_copy_marks)
        unmatched = [name for name in model if name not in self.leaders]
        if is_first and any(map(_find_copy_marks, model)):
            copies = _find_equal_arrays(model, unmatched, self._sent_back, lambda name: None)
            for name, original in list(copies.items())[:1]:
                logger.warning(
                    "%r equals %r, but a name marks a copy, so it keeps its values. If that is right, pass tied={} or "
                    "your other ties. If it is the same array, pass tied=%r",
                    *(name, original, self.leaders | copies),
                )
        if new := [(name, leader) for name, leader in self.leaders.items() if name not in before]:
            more = f" ({len(new) - 1} more arrays are alike)" if len(new) > 1 else ""
            logger.warning(
                "no client sends back %r, and it equals %r, so it is treated as the same array and gets its values%s. "
                "If that is right, pass tied=%r. If it is a frozen copy, pass tied={}",
                *(*new[0], more, self.leaders),  # all of them, because the option ends the guessing
            )

    def copy_to_tied_names(self, model: ArrayRecord) -> ArrayRecord:
        """Return the model with the same array under both names of each tie."""
        if not self.leaders:
            return model
        return ArrayRecord({name: model.get(self.leaders.get(name, name), array) for name, array in model.items()})


def _find_equal_arrays(
    model: ArrayRecord, names: Iterable[str], sent_back: Collection[str], get_marks: Callable[[str], Hashable]
) -> dict[str, str]:
    """Return name -> equal array that is sent back and has the same marks, for the names that are not sent back."""
    return find_equal(
        [name for name in names if name not in sent_back],
        [name for name in model if name in sent_back],
        lambda name: (_get_shape_and_dtype(model, name), get_marks(name)),
        lambda name: model[name].numpy(),
    )


def _find_copy_marks(name: str) -> frozenset[str]:
    return frozenset(filter(COPY_NAME_PATTERN.fullmatch, name.split(".")))


def _get_shape_and_dtype(model: ArrayRecord, name: str) -> tuple[tuple[int, ...], str]:
    return tuple(model[name].shape), model[name].dtype
