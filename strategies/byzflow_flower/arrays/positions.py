"""The places of arrays without names in the model that was sent, if a client returns only some of them."""

from collections.abc import Iterable, Sequence
from typing import Any

import numpy as np
from flwr.app import Array
from numpy.typing import NDArray

from byzflow_flower.arrays.npy import BadArray, read_array, read_converted

COMPARED_NUMBERS = 1024


def find_positions(returned: Sequence[Array], sent: Sequence[Array]) -> tuple[list[int], bool] | None:
    """Return the place of each array, by order, shape and dtype, and whether no other places fit. None if none fit.

    Of several matches, only the start of the model is taken, and only if no values contradict it. Otherwise this
    raises BadArray.
    """
    first = _match_in_order(returned, sent, range(len(sent)))
    if len(first) < len(returned):
        return None
    last = _match_in_order(returned[::-1], sent, reversed(range(len(sent))))[::-1]
    is_start = first == list(range(len(returned)))
    for index, (array, low, high) in enumerate(zip(returned, first, last, strict=True)):
        if low != high and (not is_start or _resembles_later_array(array, sent[low : high + 1])):
            raise BadArray(
                f"it returns {len(returned)} of {len(sent)} arrays, and its array {index} fits several of them: "
                'name the places of the returned arrays, as in trained=("0", "1", "4")'
            )
    return first, first == last


def _match_in_order(returned: Sequence[Array], sent: Sequence[Array], places: Iterable[int]) -> list[int]:
    found: list[int] = []
    for place in places:
        if len(found) < len(returned) and _read_like(returned[len(found)], sent[place]) is not None:
            found.append(place)
    return found


def _resembles_later_array(array: Array, candidates: Sequence[Array]) -> bool:
    """Return whether the array is less than half as far from another candidate as from the first one."""
    pairs = ((_read_like(array, other), _read_like(other, other)) for other in candidates)
    with np.errstate(all="ignore"):
        distances = [np.linalg.norm(a.astype(float) - b) for a, b in pairs if a is not None and b is not None]
        return any(distance < distances[0] / 2 for distance in distances[1:])


def _read_like(array: Array, sent: Array) -> NDArray[Any] | None:
    """Return the first numbers of an array that has the form of the one sent, else None."""
    is_averaged_counter = not sent.shape and sent.dtype == "float64"
    read = read_converted if is_averaged_counter else read_array
    try:
        return read(array, tuple(sent.shape), np.dtype(sent.dtype)).flat[:COMPARED_NUMBERS]
    except BadArray:
        return None
