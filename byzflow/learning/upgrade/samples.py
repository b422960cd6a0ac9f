"""Samples as the readers of 0.1 return them, before they are scaled."""

from dataclasses import dataclass
from typing import Any

from numpy.typing import NDArray

Head = tuple[str, str | None]
"""The column of an input, and its word if the column has words."""


@dataclass(frozen=True, eq=False)
class Samples:
    """The samples of a file. `x` holds numbers (n, features), or bytes of pixels (n, channels, height, width)."""

    x: NDArray[Any]
    y: NDArray[Any]
    """One label for each sample, a word or a number."""
    groups: NDArray[Any] | None = None
    """For each sample, the value by which the data are divided."""
    notes: tuple[str, ...] = ()
    """Notes about data that were changed or are not used."""
    heads: tuple[Head, ...] = ()
    """The origin of each input of a table."""
    numbering: frozenset[str] = frozenset()
    """The columns that only number the rows."""
