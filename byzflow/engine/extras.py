"""Extra arguments that refer to single rows, adapted to the rows that take part.

An operator declares them: `per_row` names its arguments with one entry a row, and `row_numbers` its lists of rows. The
arguments in COMMON_EXTRAS mean the same in every operator. All code that removes rows, or appends votes for no change,
uses this module.
"""

import math
import warnings
from collections.abc import Iterable, Mapping, Sequence
from operator import index
from typing import Any, Protocol

import numpy as np
import torch
from torch import Tensor

from byzflow.errors import ExtraError


class Stage(Protocol):
    """What an `Operator` declares about its extras."""

    @property
    def name(self) -> str: ...
    @property
    def kind(self) -> str: ...
    @property
    def per_row(self) -> tuple[str, ...]: ...
    @property
    def row_numbers(self) -> tuple[str, ...]: ...
    @property
    def memories(self) -> frozenset[str]: ...
    @property
    def accepts(self) -> frozenset[str]: ...
    @property
    def vector_names(self) -> frozenset[str]: ...
    @property
    def parts(self) -> Sequence[Stage]: ...


class PerRow(list[Any]):
    """A part of a state that holds one entry a row; None for a row that has none yet."""


class RowEntries:
    """An argument with one number or one bool a row, such as the row's loss. NaN and Inf are allowed."""

    def __init__(self, name: str) -> None:
        self.name = name

    def to_tensor(self, value: Any, *shape: int) -> Tensor:
        """Return the entries of n rows, (n,), or of a stack of problems, (..., n): bool or float64.

        None counts as 0. Raises ExtraError for another number of entries.
        """
        dtype = torch.bool if is_mask(value) else torch.float64
        if isinstance(value, list):
            value = [0 if entry is None else entry for entry in value]
        elif isinstance(value, Tensor):
            value = value.cpu()  # first, because its device may have no float64
        try:
            entries = torch.as_tensor(value, dtype=dtype, device="cpu")
        except (TypeError, ValueError, RuntimeError) as error:
            raise ExtraError(f"{self.name} needs one number a row: {error}") from None
        if entries.numel() != math.prod(shape):
            raise ExtraError(f"{self.name} needs one number a row: {shape[-1]}, got {entries.numel()}")
        return entries.reshape(shape)

    def select(self, value: Any, rows: Sequence[int], n: int) -> Any:
        """Return the argument for these rows of n, as the operator takes it. Raises ExtraError if it is invalid."""
        return torch.from_numpy(self.to_tensor(value, n).numpy(force=True)[list(rows)])

    def select_with_votes(self, value: Any, rows: Sequence[int], n: int, votes: int, repeat_first: bool) -> Any:
        """Return the argument for these rows of n, with `votes` votes for no change behind them.

        With `repeat_first` each vote repeats the first row, and its entry. Otherwise its entry is 0.
        """
        entries = self.to_tensor(value, n).numpy(force=True)
        vote = entries[:1] if repeat_first else np.zeros(1, entries.dtype)
        return torch.from_numpy(np.concatenate([entries[list(rows)], vote.repeat(votes)]))

    def to_per_row(self, value: Any, n: int) -> PerRow:
        """Return one entry for each of n rows, from a result of `remember`."""
        return PerRow(self.to_tensor(value, n).tolist())


class ClaimedWeights(RowEntries):
    """The weights that the participants claim, such as their numbers of samples."""

    def select(self, value: Any, rows: Sequence[int], n: int) -> Tensor:
        """Return the weights of these rows. Raises ExtraError unless all are finite and >= 0, and one is above 0."""
        weights = self.to_tensor(value, n).numpy(force=True)[list(rows)]
        if not np.isfinite(weights).all() or (weights < 0).any():
            raise ExtraError(f"{self.name} must be finite and >= 0: they are claims of the senders, check and cap them")
        if not weights.any():
            raise ExtraError(f"{self.name} are 0 for every row that is left")
        return torch.from_numpy(weights)

    def select_with_votes(self, value: Any, rows: Sequence[int], n: int, votes: int, repeat_first: bool) -> Tensor:
        """Return the weights. A vote for no change has the median of them."""
        weights = self.to_tensor(value, n).numpy(force=True)[list(rows)]
        vote = np.median(weights) if votes else 0.0
        return torch.from_numpy(np.append(weights, np.full(votes, vote)))


class MixingWeights(RowEntries):
    """The weights of a mixing matrix.

    They sum to 1, or to less if neighbours are silent. Silent neighbours count as if they had sent the own row.
    """

    def to_tensor(self, value: Any, *shape: int) -> Tensor:
        """Return the weights. Raises ExtraError for another sum."""
        weights = super().to_tensor(value, *shape).double()
        total = weights.sum(-1, keepdim=True).numpy(force=True)
        invalid = total[~((total > 0) & (total <= 1 + 1e-6))]
        if invalid.size:
            rule = "must be finite and sum to 1 at most, the own row's among them"
            raise ExtraError(f"{self.name} {rule}; they sum to {float(invalid[0]):g}")
        return weights

    def select_with_votes(self, value: Any, rows: Sequence[int], n: int, votes: int, repeat_first: bool) -> Tensor:
        """Return the weights. A missing neighbour's weight goes to the own row, so its vote has none."""
        weights = super().to_tensor(value, n).numpy(force=True)[list(rows)]
        return torch.from_numpy(np.append(weights, np.zeros(votes)))


class RowNumbers(RowEntries):
    """An argument that lists rows by their numbers from 0, such as those to leave out."""

    def to_tensor(self, value: Any, *shape: int) -> Tensor:
        """Return the numbers, (k,) int, also from a mask of n bools. Raises ExtraError for a number out of range."""
        (n,) = shape
        if is_mask(value) or isinstance(value, PerRow):
            return super().to_tensor(value, n).nonzero().flatten()
        if (rows := parse_row_numbers(value, n)) is None:
            raise ExtraError(f"{self.name} must list different rows by numbers from 0 to {n - 1}, got {value!r:.80}")
        return torch.tensor(rows, dtype=torch.long)

    def select(self, value: Any, rows: Sequence[int], n: int) -> Any:
        """Return the list without the other rows, by the new numbers of these."""
        return renumber_rows(self.to_tensor(value, n).tolist(), rows)

    def select_with_votes(self, value: Any, rows: Sequence[int], n: int, votes: int, repeat_first: bool) -> Any:
        """Return the same as `select`: no list names a vote."""
        return self.select(value, rows, n)

    def to_per_row(self, value: Any, n: int) -> PerRow:
        """Return for each of n rows whether the list names it."""
        listed_rows = {*self.to_tensor(value, n).tolist()}
        return PerRow(row in listed_rows for row in range(n))


class RowOrder(RowNumbers):
    """An order of all rows."""

    def select(self, value: Any, rows: Sequence[int], n: int) -> Tensor:
        """Return the order of these rows, (k,) int. Raises ExtraError unless the argument names each of n rows once."""
        is_flat = type(value) is Tensor and value.ndim == 1
        order = (value if is_flat else torch.as_tensor(value, device="cpu").flatten()).tolist()
        if sorted(order) != list(range(n)):
            raise ExtraError(f"{self.name} must hold each of 0 to {n - 1} once, got {len(order)} entries")
        return torch.from_numpy(np.array(order if rows == range(n) else renumber_rows(order, rows), np.int64))

    def select_with_votes(self, value: Any, rows: Sequence[int], n: int, votes: int, repeat_first: bool) -> Tensor:
        """Return the order of these rows, and then of the votes."""
        return torch.cat([self.select(value, rows, n), torch.arange(len(rows), len(rows) + votes)])


COMMON_EXTRAS: Mapping[str, RowEntries] = {
    "sample_weights": ClaimedWeights("sample_weights"),
    "weights": MixingWeights("weights"),
    "losses": RowEntries("losses"),
    "fiedler": RowEntries("fiedler"),
    "permutation": RowOrder("permutation"),
}


def join_declarations(declarations: Iterable[Any]) -> tuple[str, ...]:
    """Return the names in some values of `per_row` or `row_numbers`.

    A plugin may have a parameter or a method with one of these two names. That declares nothing.
    """
    collections = (names for names in declarations if isinstance(names, list | tuple | set | frozenset))
    return tuple(dict.fromkeys(name for names in collections for name in names))


def get_declared_extras(operator: Stage) -> dict[str, RowEntries]:
    """Return the arguments that an operator declares in `per_row` and `row_numbers`."""
    entries = {name: RowEntries(name) for name in join_declarations([operator.per_row])}
    return entries | {name: RowNumbers(name) for name in join_declarations([operator.row_numbers])}


def get_per_row_extras(operator: Stage) -> dict[str, RowEntries]:
    """Return all arguments of an operator that refer to single rows, by name."""
    return {**get_declared_extras(operator), **COMMON_EXTRAS}


def select_extras(operator: Stage, extras: Mapping[str, Any], rows: Sequence[int], n: int) -> dict[str, Any]:
    """Return the extras of a call for these rows of n, as the operator takes them. Raises ExtraError if invalid."""
    if not extras:
        return {}
    if request := describe_undeclared_extra(operator, extras, rows, n):
        warnings.warn(request, stacklevel=2)
    kinds = COMMON_EXTRAS if extras.keys() <= COMMON_EXTRAS.keys() else get_per_row_extras(operator)
    return {
        name: kinds[name].select(value, rows, n)
        if name in kinds and value is not None
        else _select_undeclared(operator, name, value, rows, n)
        for name, value in extras.items()
    }


def select_extras_with_votes(
    operator: Stage, extras: Mapping[str, Any], rows: Sequence[int], n: int, votes: int = 0, own: bool = False
) -> dict[str, Any]:
    """Return the extras for these rows of n, followed by `votes` votes. With `own`, a vote repeats the first row."""
    kinds, fitted = get_per_row_extras(operator), dict[str, Any]()
    for name, value in extras.items():
        if name in kinds and value is not None:
            fitted[name] = kinds[name].select_with_votes(value, rows, n, votes, own)
        else:
            selected = _select_undeclared(operator, name, value, rows, n)
            fitted[name] = PerRow([*selected, *votes * [None]]) if isinstance(selected, PerRow) else selected
    return fitted


def _select_undeclared(operator: Stage, name: str, value: Any, rows: Sequence[int], n: int) -> Any:
    """Return an argument that is not declared to refer to rows. A per-row state still follows its rows."""
    if isinstance(value, PerRow) or name in operator.memories:
        if len(value) != n:
            raise ExtraError(f"{name} needs one entry a row: {n}, got {len(value)}")
        return PerRow(value[row] for row in rows)
    return value


def describe_undeclared_extra(operator: Stage, extras: Mapping[str, Any], rows: Sequence[int], n: int) -> str:
    """Return a warning about an undeclared argument that may list rows whose numbers change; "" without one.

    A malicious participant could choose these rows. A class that sets the declaration, also to (), gets no warning.
    """
    if len(rows) == n:
        return ""
    for name in sorted(extras.keys() - get_per_row_extras(operator).keys() - operator.vector_names):
        value = extras[name]
        mask = is_mask(value)
        numbers = None if mask else parse_row_numbers(value, n)
        shifts = len(value) == n if mask else numbers is not None and renumber_rows(numbers, rows) != numbers
        if isinstance(value, PerRow) or not shifts:
            continue
        stage = next((part for part in operator.parts if name in part.accepts), operator)
        attribute = "per_row" if mask else "row_numbers"
        if sum(attribute in vars(base) for base in type(stage).__mro__) < 2:  # the base class of all operators has one
            return (
                f"{n - len(rows)} of {n} rows are omitted, and {name} may name rows. In the class of {stage.name}, "
                f"declare {attribute} = ({name!r},) if it does, or {attribute} = () if not"
            )
    return ""


def check_stage_extras(stage: Stage, extras: Mapping[str, Any], stage_rows: int, n: int) -> None:
    """Raise ExtraError if a stage of a chain takes per-row extras for n rows, and gets another number of rows."""
    if stage_rows != n:
        for name in extras.keys() & stage.accepts & get_per_row_extras(stage).keys():
            raise ExtraError(f"{name} refers to {n} rows, and an earlier stage makes {stage_rows} for {stage.name}")


def convert_state_to_per_row(stage: Stage, state: Mapping[str, Any], stage_rows: int, n: int) -> dict[str, Any]:
    """Return the state of a stage, with one entry a row in the parts that refer to rows.

    Raises ExtraError if it has such parts, and an earlier stage changed the number of rows from n to `stage_rows`.
    """
    kinds = get_declared_extras(stage)
    result = {name: kinds[name].to_per_row(part, stage_rows) if name in kinds else part for name, part in state.items()}
    if stage_rows != n and (names := [name for name, value in result.items() if isinstance(value, PerRow)]):
        raise ExtraError(
            f"{stage.name} remembers {names[0]} of each row, and an earlier stage makes {stage_rows} of {n} rows: "
            "remove that stage, or use one that keeps the senders, such as arc"
        )
    return result


def expand_state(
    operator: Stage, state: Mapping[str, Any], rows: Sequence[int], n: int, old_extras: Mapping[str, Any]
) -> dict[str, Any]:
    """Return a state whose per-row parts have an entry for each of n input rows. A rejected row keeps its old entry."""
    if len(rows) == n:
        return dict(state)
    position, kinds, expanded = {row: k for k, row in enumerate(rows)}, get_declared_extras(operator), dict(state)
    for name, values in state.items():
        if isinstance(values, PerRow):
            before = old_extras.get(name)
            if before is None:
                before = [type(values[0])() if name in kinds else None] * n
            elif name in kinds:
                before = kinds[name].to_per_row(before, n)
            expanded[name] = PerRow(values[position[row]] if row in position else before[row] for row in range(n))
    return expanded


def is_mask(value: Any) -> bool:
    """Return whether a value is an array of bools, or a list of them, in which None may stand for some."""
    if (dtype := getattr(value, "dtype", None)) is not None:
        return str(dtype) in ("bool", "torch.bool")
    entries = [entry for entry in value if entry is not None] if isinstance(value, list | tuple) else []
    return bool(entries) and all(isinstance(entry, bool) or is_mask(entry) for entry in entries)


def parse_row_numbers(value: Any, n: int) -> list[int] | None:
    """Return different whole numbers from 0 to n - 1 as a list; None for anything else."""
    if isinstance(value, Tensor | np.ndarray):
        value = value.tolist() if value.ndim == 1 else None
    if not isinstance(value, list | tuple | set | frozenset | range):
        return None
    try:
        rows = [index(entry) for entry in value]
    except TypeError:
        return None
    return rows if len({*rows} & {*range(n)}) == len(rows) else None


def renumber_rows(numbers: Sequence[int], rows: Sequence[int]) -> list[int]:
    """Return the positions in `rows` of those row numbers that are in it."""
    position = {row: k for k, row in enumerate(rows)}
    return [position[row] for row in numbers if row in position]
