"""The state that an operator declares in its class, and changes in the argument `state` of its method.

Between two calls, each part is an extra of its own name. A part by sender is a `PerRow` of float32 vectors, with None
for the default. So it follows its sender through rejections, sampling and checkpoints.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, fields
from functools import cache
from numbers import Real
from types import SimpleNamespace
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

from byzflow.common.type_hints import read_signature
from byzflow.engine.extras import PerRow, Stage
from byzflow.errors import ContractError, ExtraError, sanitize_line
from byzflow.gram import Floats
from byzflow.verdicts.evidence import STRONG, WEAK, Evidence, Source

STATE = "state"


class Exclusion(NamedTuple):
    """The reason for which an aggregator ignores a sender, as a result of `Operator.explain_exclusion`.

    A sender that stays excluded becomes suspect in the verdict, unless `is_strong` is False. If the reason is only a
    disagreement with the other updates, pass the mean cosine as `agreement`: non-IID data or a delay may explain it.
    """

    reason: str
    is_strong: bool = True
    agreement: float | None = None


class _MeasuredExclusion(Exclusion):
    """The evidence is no fourth field, because programs unpack the three. `_replace` drops it."""

    evidence: Evidence


def make_exclusion(source: Source, is_strong: bool, **measures: Any) -> Exclusion:
    """Return an `Exclusion` whose reason byzflow words from a measurement.

    `measures` are the number of `rounds`, the `size` of a harm as a share of the validation loss, and `agreement`, as
    in `Exclusion`. `Source.AGREEMENT` needs the last one.
    """
    evidence = Evidence(source, STRONG if is_strong else WEAK, **measures)
    evidence = evidence._replace(reason=sanitize_line(evidence.reason))
    exclusion = _MeasuredExclusion(evidence.describe(), bool(is_strong), evidence.agreement)
    exclusion.evidence = evidence
    return exclusion


def get_measurement(exclusion: Exclusion) -> Evidence | None:
    """Return the evidence of `make_exclusion`. A user's subclass may have any attribute of that name."""
    return getattr(exclusion, "evidence", None) if isinstance(exclusion, _MeasuredExclusion) else None


def read_evidence(exclusion: Exclusion) -> Evidence:
    strength = STRONG if exclusion.is_strong else WEAK
    untyped = Evidence(Source.OTHER, strength, agreement=exclusion.agreement, reason=exclusion.reason)
    return get_measurement(exclusion) or untyped


class LossReport(NamedTuple):
    """What an aggregator knows of the validation loss. While it has a `warning`, that loss accuses nobody."""

    first: float | None = None
    latest: float | None = None
    warning: str = ""
    excuses_changes: bool = False
    """Whether a jump in a sender's norm or direction alone is weak evidence, since the aggregator measures its harm."""


@dataclass(frozen=True)
class Declaration:
    default: Any
    is_by_sender: bool = False
    is_vector: bool = False

    def stack_entries(self, name: str, entries: Sequence[Any]) -> Floats:
        """Return the senders' entries as a new table, (n, longest entry). Raises ExtraError for an invalid one."""
        known = {}
        for row, entry in enumerate(entries):
            if isinstance(entry, Tensor) and entry.ndim == 1:
                known[row] = entry.numpy(force=True)
            elif entry is not None:
                raise ExtraError(f"{name} must be the state of the last call, got the entry {entry!r:.80}")
        table = np.full((len(entries), max(map(len, known.values()), default=1)), self.default)
        for row, values in known.items():
            table[row, : len(values)] = values
        return table

    def split_table(self, table: Floats) -> PerRow:
        """Return the entries of a table. Each has its own memory, since a sender may keep it for many rounds."""
        entries = PerRow([None] * len(table))
        with np.errstate(over="ignore"):
            for row in np.flatnonzero((table != self.default).any(1)).tolist():
                entries[row] = torch.from_numpy(table[row].astype(np.float32))
        return entries


def sender_state(default: float = 0.0, *, vector: bool = False) -> Any:
    """Declare a number for each sender that lasts between rounds. The method gets it in `state`, as (n,).

    Between rounds, the numbers are stored as float32.

    Parameters
    ----------
    default : the number of a new sender.
    vector : whether each sender has a vector, (n, k). It begins as (n, 1), and keeps the width that you assign.

    Returns
    -------
    declaration : the value of a class attribute, which takes no type annotation.

    >>> import byzflow
    >>> import torch
    >>> class Loyal(byzflow.Mixing):
    ...     name = "loyal"
    ...     rounds = byzflow.sender_state()
    ...     def weights(self, gram, state):
    ...         state.rounds += 1
    ...         return state.rounds / state.rounds.sum()
    >>> server = byzflow.RobustServer(Loyal())
    >>> _ = server.aggregate({"old": torch.ones(2)})
    >>> server.aggregate({"old": torch.zeros(2), "new": torch.full((2,), 3.0)}).value
    tensor([1., 1.])
    """
    if not isinstance(default, Real) or not math.isfinite(default):
        raise ContractError(f"the default of sender_state must be one finite number, got {default!r:.80}")
    return Declaration(float(default), is_by_sender=True, is_vector=vector)


def shared_state(default: float | None = None) -> Any:
    """Declare a value for the whole run that lasts between rounds. The method gets it in `state`.

    Parameters
    ----------
    default : its value in the first round. You may assign a number or an array.

    Returns
    -------
    declaration : the value of a class attribute, which takes no type annotation.

    >>> import byzflow
    >>> import torch
    >>> class Decaying(byzflow.Mixing):
    ...     name = "decaying"
    ...     rate = byzflow.shared_state(1.0)
    ...     def weights(self, gram, state):
    ...         state.rate /= 2
    ...         return state.rate * gram.mean_of(range(gram.n))
    >>> Decaying().explain(torch.ones(3, 2)).state
    {'rate': 0.5}
    """
    if default is not None and not isinstance(default, Real):
        raise ContractError(f"the default of shared_state must be a number or None, got {default!r:.80}")
    return Declaration(default)


def get_declared_state(cls: type) -> Mapping[str, Declaration]:
    """Return the parts of an operator class's state by name. Raises ContractError if they could not arrive."""
    return _read_declarations(cls)


@cache
def _read_declarations(cls: type) -> Mapping[str, Declaration]:
    members = {name: value for base in reversed(cls.__mro__) for name, value in vars(base).items()}
    declared = {name: value for name, value in members.items() if isinstance(value, Declaration)}
    if not declared:
        return {}
    for name in declared.keys() & {field.name for field in fields(cls)}:
        raise ContractError(f"{cls.__name__}.{name} is a state, not a parameter: remove its type annotation")
    method = getattr(cls, "weights", None) or getattr(cls, "produce", None)
    if method is None or STATE not in read_signature(method).parameters:
        raise ContractError(
            f"{cls.__name__} declares the state {min(declared)}, which never arrives: it needs a method weights or "
            f"produce with an argument {STATE}"
        )
    return declared


def get_sender_state(operator: Stage) -> dict[str, Declaration]:
    """Return the parts by sender of all stages."""
    parts = (part for stage in operator.parts for part in get_declared_state(type(stage)).items())
    return {name: declaration for name, declaration in parts if declaration.is_by_sender}


def open_state(stage: Stage, extras: Mapping[str, Any], n: int) -> dict[str, Any]:
    """Return the argument `state` for a call with n rows, by its name; {} without one. It holds copies."""
    declared = get_declared_state(type(stage))
    if not declared:
        return {}
    values = {}
    for name, declaration in declared.items():
        value = extras.get(name)
        if declaration.is_by_sender:
            entries = [None] * n if value is None else value
            if len(entries) != n:
                raise ExtraError(f"{stage}: {name} needs one entry for each of {n} updates, got {len(entries)}")
            table = declaration.stack_entries(name, entries)
            value = table if declaration.is_vector else table[:, 0]
        elif value is None:
            value = declaration.default
        elif isinstance(value, Tensor):
            value = value.numpy(force=True).copy() if value.ndim else value.item()
        if isinstance(value, np.ndarray) and not _computes_with_numpy(stage):
            value = torch.from_numpy(value)
        values[name] = value
    return {STATE: SimpleNamespace(**values)}


def replace_state_extras(stage: Stage, extras: Mapping[str, Any], n: int) -> dict[str, Any]:
    """Return the arguments of a stage's method: its extras, with `state` in place of the declared ones."""
    declared = get_declared_state(type(stage))
    return {name: value for name, value in extras.items() if name not in declared} | open_state(stage, extras, n)


def close_state(stage: Stage, arguments: Mapping[str, Any], n: int) -> dict[str, Any]:
    """Return the extras of the next call, after the method has run. Raises ContractError for an invalid state."""
    declared = get_declared_state(type(stage))
    if not declared:
        return {}
    extras: dict[str, Any] = {}
    for name, value in vars(arguments[STATE]).items():
        if name not in declared:
            raise ContractError(f"{stage.name} sets state.{name}: declare it with sender_state or shared_state")
        if isinstance(value, Tensor):
            value = value.numpy(force=True)
        if declared[name].is_by_sender:
            extras[name] = declared[name].split_table(_check_table(stage, name, declared[name], value, n))
        elif isinstance(value, np.ndarray | np.generic):
            extras[name] = torch.from_numpy(np.array(value)) if value.ndim else value.item()
        elif isinstance(value, int | float):
            extras[name] = value
        elif value is not None:
            raise ContractError(f"{stage.name}: state.{name} must be a number or an array, got {type(value).__name__}")
    return extras


def pack_state(operator: Stage, extras: Mapping[str, Any]) -> dict[str, Any]:
    """Return the extras with the declared state as arrays and integers, which a ledger stores exactly."""
    packed = dict(extras)
    for stage in operator.parts:
        for name, declaration in get_declared_state(type(stage)).items():
            if declaration.is_by_sender and name in extras:
                packed[name] = declaration.stack_entries(name, extras[name]).astype(np.float32)
            elif isinstance(extras.get(name), float):
                packed[name] = np.array(extras[name])
    return packed


def unpack_state(operator: Stage, extras: Mapping[str, Any]) -> dict[str, Any]:
    """Return the extras from a result of `pack_state` that was read as tensors."""
    tables = {name: declaration for name, declaration in get_sender_state(operator).items() if name in extras}
    return {**extras, **{name: tables[name].split_table(extras[name].numpy()) for name in tables}}


def _check_table(stage: Stage, name: str, declaration: Declaration, value: Any, n: int) -> Floats:
    table = np.asarray(value)
    if table.dtype.kind not in "bfiu" or table.ndim != 1 + declaration.is_vector or len(table) != n:
        expected = f"({n}, k)" if declaration.is_vector else f"({n},), or be declared with vector=True"
        raise ContractError(f"{stage.name}: state.{name} must have the shape {expected}, got {table.shape}")
    return table if declaration.is_vector else table[:, None]


def _computes_with_numpy(stage: Stage) -> bool:
    """Return whether the stage is a `ClampedMixing`, whose measures are NumPy arrays."""
    return stage.kind == "rows" and hasattr(stage, "weights")
