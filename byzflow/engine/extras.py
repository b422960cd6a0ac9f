"""Extra arguments that speak of the rows one by one, made to fit the rows that take part.

An operator declares them: `per_row` names its arguments with one entry a row, and `row_numbers` its lists of rows. The
arguments in COMMON mean the same in every operator. All code that leaves rows out, or puts votes for no change behind
them, asks here.
"""

from __future__ import annotations

import math
import warnings
from collections.abc import Iterable, Mapping, Sequence
from operator import index
from typing import Any, Protocol

import numpy as np
import torch
from torch import Tensor

from byzflow.errors import ExtraError


class Operator(Protocol):
    """The part of `byzflow.operators.Operator` that this module asks."""

    @property
    def name(self) -> str: ...
    @property
    def per_row(self) -> tuple[str, ...]: ...
    @property
    def row_numbers(self) -> tuple[str, ...]: ...
    @property
    def memories(self) -> frozenset[str]: ...
    @property
    def vector_names(self) -> frozenset[str]: ...
    @property
    def accepts(self) -> frozenset[str]: ...
    @property
    def parts(self) -> tuple[Operator, ...]: ...


class PerRow(list[Any]):
    """A part of a state that holds one entry a row; None for a row that has none yet."""


class Entries:
    """An argument with one number or one bool a row, such as the row's loss. NaN and Inf are allowed."""

    def __init__(self, name: str) -> None:
        self.name = name

    def read(self, value: Any, *shape: int) -> Tensor:
        """Return the entries of n rows, (n,), or of a stack of problems, (..., n): bool or float64.

        None counts as 0. Raises ExtraError for another number of entries.
        """
        kind = torch.bool if is_mask(value) else torch.float64
        if isinstance(value, list):
            value = [0 if each is None else each for each in value]
        try:
            entries = torch.as_tensor(value, dtype=kind, device="cpu")
        except (TypeError, ValueError, RuntimeError) as error:
            raise ExtraError(f"{self.name} needs one number a row: {error}") from None
        if entries.numel() != math.prod(shape):
            raise ExtraError(f"{self.name} needs one number a row: {shape[-1]}, got {entries.numel()}")
        return entries.reshape(shape)

    def kept(self, value: Any, rows: Sequence[int], n: int) -> Any:
        """Return the argument for these rows of n, as the operator takes it. Raises ExtraError if it is invalid."""
        return self.read(value, n)[list(rows)]

    def voted(self, value: Any, rows: Sequence[int], n: int, votes: int, own: bool) -> Any:
        """Return the argument for these rows of n, with `votes` votes for no change behind them.

        With `own` each vote repeats the first row, and its entry. Otherwise its entry is 0.
        """
        entries = self.read(value, n)
        vote = entries[:1] if own else torch.zeros_like(entries[:1])
        return torch.cat([entries[list(rows)], vote.expand(votes)])

    def remembered(self, value: Any, n: int) -> PerRow:
        """Return one entry for each of n rows, from a result of `remember`."""
        return PerRow(self.read(value, n).tolist())


class Claims(Entries):
    """The weights that the participants claim, such as their numbers of samples."""

    def kept(self, value: Any, rows: Sequence[int], n: int) -> Tensor:
        """Return the weights of these rows. Raises ExtraError unless all are finite and >= 0, and one is above 0."""
        weights = self.read(value, n)[list(rows)]
        if not bool(torch.isfinite(weights).all()) or bool((weights < 0).any()):
            raise ExtraError(f"{self.name} must be finite and >= 0: they are claims of the senders, check and cap them")
        if not bool(weights.sum() > 0):
            raise ExtraError(f"{self.name} are 0 for every row that is left")
        return weights

    def voted(self, value: Any, rows: Sequence[int], n: int, votes: int, own: bool) -> Tensor:
        """Return the weights. A vote for no change has the median of them."""
        weights = self.read(value, n)[list(rows)]
        return torch.cat([weights, torch.full((votes,), float(np.median(weights)), dtype=torch.float64)])


class Shares(Entries):
    """The weights of a mixing matrix.

    They sum to 1, or to less if neighbours are silent. Silent neighbours count as if they had sent the own row.
    """

    def read(self, value: Any, *shape: int) -> Tensor:
        """Return the weights. Raises ExtraError for another sum."""
        weights = super().read(value, *shape).double()
        total = weights.sum(-1)
        wrong = total[~((total > 0) & (total <= 1 + 1e-6))]
        if len(wrong):
            rule = "must be finite and sum to 1 at most, the own row's among them"
            raise ExtraError(f"{self.name} {rule}; they sum to {float(wrong[0]):g}")
        return weights

    def voted(self, value: Any, rows: Sequence[int], n: int, votes: int, own: bool) -> Tensor:
        """Return the weights. A missing neighbour's weight goes to the own row, so its vote has none."""
        return torch.cat([super().read(value, n)[list(rows)], torch.zeros(votes, dtype=torch.float64)])


class Numbers(Entries):
    """An argument that lists rows by their numbers from 0, such as those to leave out."""

    def read(self, value: Any, *shape: int) -> Tensor:
        """Return the numbers, (k,) int. One bool a row tells the same. Raises ExtraError if one is no row of n."""
        (n,) = shape
        if is_mask(value) or isinstance(value, PerRow):
            return super().read(value, n).nonzero().flatten()
        if (rows := listed(value, n)) is None:
            raise ExtraError(f"{self.name} must list different rows by numbers from 0 to {n - 1}, got {value!r:.80}")
        return torch.tensor(rows, dtype=torch.long)

    def kept(self, value: Any, rows: Sequence[int], n: int) -> Any:
        """Return the list without the other rows, by the new numbers of these."""
        return renumbered(self.read(value, n).tolist(), rows)

    def voted(self, value: Any, rows: Sequence[int], n: int, votes: int, own: bool) -> Any:
        """Return the same as `kept`: no list names a vote."""
        return self.kept(value, rows, n)

    def remembered(self, value: Any, n: int) -> PerRow:
        """Return for each of n rows whether the list names it."""
        named = {*self.read(value, n).tolist()}
        return PerRow(row in named for row in range(n))


class Order(Numbers):
    """An order of all rows."""

    def kept(self, value: Any, rows: Sequence[int], n: int) -> Tensor:
        """Return the order of these rows, (k,) int. Raises ExtraError unless the argument names each of n rows once."""
        order = torch.as_tensor(value).flatten().tolist()
        if sorted(order) != list(range(n)):
            raise ExtraError(f"{self.name} must hold each of 0 to {n - 1} once, got {len(order)} entries")
        return torch.tensor(renumbered(order, rows), dtype=torch.long)

    def voted(self, value: Any, rows: Sequence[int], n: int, votes: int, own: bool) -> Tensor:
        """Return the order of these rows, and then of the votes."""
        return torch.cat([self.kept(value, rows, n), torch.arange(len(rows), len(rows) + votes)])


COMMON: Mapping[str, Entries] = {
    each.name: each
    for each in (
        Claims("sample_weights"),
        Shares("weights"),
        Entries("losses"),
        Entries("fiedler"),
        Order("permutation"),
    )
}


def join_declarations(declarations: Iterable[Any]) -> tuple[str, ...]:
    """Return the names in some values of `per_row` or `row_numbers`.

    A plugin may have a parameter or a method with one of these two names. That declares nothing.
    """
    collections = (names for names in declarations if isinstance(names, list | tuple | set | frozenset))
    return tuple(dict.fromkeys(name for names in collections for name in names))


def declared(operator: Operator) -> dict[str, Entries]:
    """Return the arguments that an operator declares in `per_row` and `row_numbers`."""
    entries = {name: Entries(name) for name in join_declarations([operator.per_row])}
    return entries | {name: Numbers(name) for name in join_declarations([operator.row_numbers])}


def about_rows(operator: Operator) -> dict[str, Entries]:
    """Return all arguments of an operator that speak of single rows, by name."""
    return {**declared(operator), **COMMON}


def extras_for(operator: Operator, extras: Mapping[str, Any], rows: Sequence[int], n: int) -> dict[str, Any]:
    """Return the extras of a call for these rows of n, as the operator takes them.

    Raises ExtraError for an invalid one.
    """
    if not extras:
        return {}
    if request := ask_for_declaration(operator, extras, rows, n):
        warnings.warn(request, stacklevel=2)
    known = about_rows(operator)
    return {
        name: known[name].kept(value, rows, n)
        if name in known and value is not None
        else _other(operator, name, value, rows, n)
        for name, value in extras.items()
    }


def with_votes(
    operator: Operator, extras: Mapping[str, Any], rows: Sequence[int], n: int, votes: int = 0, own: bool = False
) -> dict[str, Any]:
    """Return the extras of a call for these rows of n, and for `votes` votes for no change behind them.

    With `own` each vote repeats the first row.
    """
    known, fitted = about_rows(operator), dict[str, Any]()
    for name, value in extras.items():
        if name in known and value is not None:
            fitted[name] = known[name].voted(value, rows, n, votes, own)
        else:
            found = _other(operator, name, value, rows, n)
            fitted[name] = PerRow([*found, *votes * [None]]) if isinstance(found, PerRow) else found
    return fitted


def _other(operator: Operator, name: str, value: Any, rows: Sequence[int], n: int) -> Any:
    """Return an argument that is not declared to speak of rows: a state for each row follows its rows."""
    if isinstance(value, PerRow) or name in operator.memories:
        if len(value) != n:
            raise ExtraError(f"{name} needs one entry a row: {n}, got {len(value)}")
        return PerRow(value[row] for row in rows)
    return value


def ask_for_declaration(operator: Operator, extras: Mapping[str, Any], rows: Sequence[int], n: int) -> str:
    """Return a request to declare an argument that would name other rows if it named rows; "" without such an argument.

    A malicious participant could choose these rows. A class that sets the declaration, also to (), is not asked.
    """
    if len(rows) == n:
        return ""
    for name in sorted(extras.keys() - about_rows(operator).keys() - operator.vector_names):
        value = extras[name]
        mask = is_mask(value)
        named = None if mask else listed(value, n)
        shifts = len(value) == n if mask else named is not None and renumbered(named, rows) != named
        if isinstance(value, PerRow) or not shifts:
            continue
        stage = next((part for part in operator.parts if name in part.accepts), operator)
        home = "per_row" if mask else "row_numbers"
        if sum(home in vars(base) for base in type(stage).__mro__) < 2:  # the base class of all operators has one
            return (
                f"{n - len(rows)} of {n} rows are left out, and {name} may name rows. In the class of {stage.name}, "
                f"declare {home} = ({name!r},) if it does, or {home} = () if not"
            )
    return ""


def check_stage(stage: Operator, extras: Mapping[str, Any], rows: int, n: int) -> None:
    """Raise ExtraError if a stage of a chain takes extras that speak of n rows, and sees another number of rows."""
    if rows != n:
        for name in extras.keys() & stage.accepts & about_rows(stage).keys():
            raise ExtraError(f"{name} speaks of {n} rows, and an earlier stage makes {rows} of them for {stage.name}")


def state_by_row(stage: Operator, state: Mapping[str, Any], rows: int, n: int) -> dict[str, Any]:
    """Return the state of a stage, with one entry a row in parts that speak of rows.

    Raises ExtraError if it does so, and an earlier stage changed the number of rows from n to `rows`.
    """
    known = declared(stage)
    found = {name: known[name].remembered(value, rows) if name in known else value for name, value in state.items()}
    if rows != n and (names := [name for name, value in found.items() if isinstance(value, PerRow)]):
        raise ExtraError(
            f"{stage.name} remembers {names[0]} of each row, and an earlier stage makes {rows} of {n} rows: put "
            f"{stage.name} first"
        )
    return found


def spread(
    operator: Operator, state: Mapping[str, Any], kept: Sequence[int], n: int, given: Mapping[str, Any]
) -> dict[str, Any]:
    """Return a state whose per-row parts have an entry for each of n input rows. A rejected row keeps its old entry."""
    if len(kept) == n:
        return dict(state)
    place, known, whole = {row: k for k, row in enumerate(kept)}, declared(operator), dict(state)
    for name, values in state.items():
        if isinstance(values, PerRow):
            before = given.get(name)
            if before is None:
                before = [type(values[0])() if name in known else None] * n
            elif name in known:
                before = known[name].remembered(before, n)
            whole[name] = PerRow(values[place[row]] if row in place else before[row] for row in range(n))
    return whole


def is_mask(value: Any) -> bool:
    """Return whether a value is an array of bools, or a list of them, in which None may stand for some."""
    if (kind := getattr(value, "dtype", None)) is not None:
        return str(kind) in ("bool", "torch.bool")
    some = [each for each in value if each is not None] if isinstance(value, list | tuple) else []
    return bool(some) and all(isinstance(each, bool) or is_mask(each) for each in some)


def listed(value: Any, n: int) -> list[int] | None:
    """Return different whole numbers from 0 to n - 1 as a list; None for anything else."""
    if isinstance(value, Tensor | np.ndarray):
        value = value.tolist() if value.ndim == 1 else None
    if not isinstance(value, list | tuple | set | frozenset | range):
        return None
    try:
        rows = [index(each) for each in value]
    except TypeError:
        return None
    return rows if len({*rows} & {*range(n)}) == len(rows) else None


def renumbered(numbers: Sequence[int], rows: Sequence[int]) -> list[int]:
    """Return those of these row numbers that are in `rows`, as places there."""
    place = {row: k for k, row in enumerate(rows)}
    return [place[row] for row in numbers if row in place]
