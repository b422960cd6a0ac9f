"""The values that a wrapped strategy's `aggregate_train` gets in place of those that each client reports.

A strategy may compute with any of them: FedNova divides by a number of steps, and QFedAvg weighs by a loss. So each
value is one that f malicious clients cannot choose. A value is withheld if there is no such one.
"""

import math
import re
from collections import Counter
from collections.abc import Hashable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

Claims = Mapping[Any, Any]
"""The values of one client by name: numbers, booleans, text, bytes, and lists of them."""
LABEL_PATTERN = re.compile(r"(?!(?i:inf|infinity|nan)\s*$)[^\W\d][\w .\-/]{0,63}")
"""Text that names something, such as a site or a data set, and holds no numbers to compute with."""
NO_LABEL = "unknown"
NUMBER = "number"


@dataclass(frozen=True)
class ProtectedClaims:
    """The values for each client, and the names of those that are withheld or are each client's own label."""

    values: list[dict[Any, Any]]
    withheld: list[Any]
    labels: list[Any]


def protect_claims(claims: Sequence[Claims], f: int) -> ProtectedClaims:
    """Return values for each client that f malicious clients cannot choose.

    All clients get the same names: those that more than half of them report, with one type and length. A number becomes
    the median, and another value the most common one. Labels that differ between honest clients stay.

    A name without a safe value is withheld from all clients: see `_find_agreed_value`.
    """
    protected = ProtectedClaims([{} for _ in claims], [], [])
    for (name, form), reporters in _group_clients_by_form(claims).items():
        if 2 * len(reporters) <= len(claims):
            continue
        reported = [claims[client][name] for client in reporters]
        value = _find_agreed_value(reported, form, f)
        if form is str and _has_distinct_labels(reported, len(claims), f):
            protected.labels.append(name)
            values = [client[name] if _is_label(client.get(name)) else NO_LABEL for client in claims]
        elif value is None:
            protected.withheld.append(name)
            continue
        else:
            values = [value] * len(claims)
        for client_values, client_value in zip(protected.values, values, strict=True):
            client_values[name] = client_value
    return protected


def list_numeric_claims(claims: Sequence[Claims]) -> list[tuple[Any, list[int], NDArray[np.float64]]]:
    """Return the name, the clients and the values of each number or list. Values that are not finite are NaN."""
    numeric = []
    for (name, form), reporters in _group_clients_by_form(claims).items():
        if _is_numeric(form):
            numbers = _as_matrix([claims[client][name] for client in reporters])
            numeric.append((name, reporters, numbers))
    return numeric


def get_value_layout(claims: Claims) -> frozenset[tuple[Any, Hashable]]:
    """Return the names of a client's values, each with its type and length."""
    return frozenset((name, _get_form(value)) for name, value in claims.items())


def as_float(value: float) -> float:
    """Return the number as a float. An integer that is too large becomes Inf."""
    try:
        return float(value)
    except OverflowError:
        return math.inf


def _get_form(value: Any) -> Any:
    """Return the type of a value, or NUMBER for an int or a float. For a list, return (form of its items, length)."""
    if isinstance(value, list):
        item_form = _get_form(value[0]) if value else None
        return item_form, len(value)
    if isinstance(value, int | float) and not isinstance(value, bool):
        return NUMBER
    return type(value)


def _is_numeric(form: Hashable) -> bool:
    return (form[0] if isinstance(form, tuple) else form) == NUMBER


def _group_clients_by_form(claims: Sequence[Claims]) -> dict[tuple[Any, Hashable], list[int]]:
    """Return the clients that report each name in each form. The most common pairs come first."""
    reporters: dict[tuple[Any, Hashable], list[int]] = {}
    for client, values in enumerate(claims):
        for name, value in values.items():
            reporters.setdefault((name, _get_form(value)), []).append(client)
    return dict(sorted(reporters.items(), key=lambda item: -len(item[1])))


def _find_agreed_value(reported: Sequence[Any], form: Hashable, f: int) -> Any:
    """Return a value that an honest client reports, or that lies between honest ones; None without such a value.

    The most common value is backed if more than f clients report it, or at least half of them for f = 0. Numbers get
    their median if more than 2f are finite, and NaN if more than 2f are not. Other values, and numbers with too few
    reports, get the most common value if it is backed.
    """
    value, votes = _find_most_common(reported)
    min_votes = f + 1 if f else len(reported) / 2  # one honest client, or half of all if none is malicious
    is_backed = votes >= min_votes
    if not _is_numeric(form):
        return value if is_backed else None
    numbers = _as_matrix(reported)
    is_backed = is_backed and bool(np.isfinite(_as_matrix([value])).all())
    if is_backed and 2 * votes > len(reported):
        return value  # the median, with all its digits
    num_finite = np.isfinite(numbers).sum(0)
    has_median = num_finite > 2 * f
    is_honestly_nan = len(reported) - num_finite > 2 * f
    if not (has_median | is_honestly_nan).all():
        return value if is_backed else None
    return _cast_like(reported, np.where(has_median, _compute_finite_median(numbers), np.nan))


def _find_most_common(reported: Sequence[Any]) -> tuple[Any, int]:
    """Return the most common value, and how many clients report it."""
    keys = [tuple((type(item), item) for item in _as_list(value)) for value in reported]  # 1, 1.0 and True differ
    ((key, votes),) = Counter(keys).most_common(1)
    return reported[keys.index(key)], votes


def _is_label(value: object) -> bool:
    return isinstance(value, str) and LABEL_PATTERN.fullmatch(value) is not None


def _has_distinct_labels(reported: Sequence[str], clients: int, f: int) -> bool:
    """Return whether most clients report a label, and more than f differ from the most common one."""
    if 2 * sum(map(_is_label, reported)) <= clients:
        return False
    _, votes = _find_most_common(reported)
    return len(reported) - votes > f


def _as_list(value: Any) -> Iterable[Any]:
    return value if isinstance(value, list) else (value,)


def _as_matrix(reported: Sequence[Any]) -> NDArray[np.float64]:
    """Return numbers or lists of one length as (clients, length), with NaN for all that is not finite."""
    numbers = np.array([list(map(as_float, _as_list(value))) for value in reported])
    return np.where(np.isfinite(numbers), numbers, np.nan)


def _compute_finite_median(numbers: NDArray[np.float64]) -> NDArray[np.float64]:
    """Return the median of the finite values of each column, or NaN."""
    ordered = np.sort(numbers, axis=0)  # NaN comes last
    finite = np.isfinite(numbers).sum(0)
    columns = np.arange(numbers.shape[1])
    median: NDArray[np.float64] = ordered[(finite - 1) // 2, columns] / 2 + ordered[finite // 2, columns] / 2
    return median


def _cast_like(reported: Sequence[Any], numbers: NDArray[np.float64]) -> Any:
    """Return numbers as a list or a single one, and as integers if most of the reported values are."""
    integers = sum(all(isinstance(item, int) for item in _as_list(value)) for value in reported)
    values = numbers.tolist()
    if 2 * integers > len(reported) and np.isfinite(numbers).all():
        values = [round(value) for value in values]
    return values if isinstance(reported[0], list) else values[0]
