"""The mixing stages of a chain: each finds weights from the Gram of the rows that the stages before it made.

The weights of all stages are joined to one mixing of the input rows, and the Gram is mixed likewise. So the rows
between two stages are never computed. One problem and a stack of problems take the same steps.
"""

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import lru_cache
from logging import getLogger
from types import MappingProxyType
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from byzflow.engine.declared_state import get_declared_state, get_sender_state, open_state
from byzflow.engine.extras import COMMON_EXTRAS, check_stage_extras, get_declared_extras, get_per_row_extras
from byzflow.engine.passes.interface import compute_inner_products
from byzflow.errors import ContractError, NotEnoughSenders, SpecError
from byzflow.gram import Floats, Gram, Indices, is_diagonal, matmul
from byzflow.operators import Chain, Mixing, Operator, PreAggregator, get_keyword_names
from byzflow.rows import AnyRows, Mixed

NO_EXTRAS: Mapping[str, Any] = MappingProxyType({})
OPENED_STATE = "declared state"
# Up to here, looking for a diagonal does not pay.
MAX_LINES_FOR_PRODUCT = 64


@dataclass
class ChainMixer:
    """The weights and the Gram after the first stages of a chain."""

    gram: Gram
    """The Gram of the input of the next stage."""
    mixing: Floats | None = None
    """The weights that make this input of the first rows and extra vectors, (..., m, p - 1); None at the start."""
    _senders: Indices | None = field(default=None, init=False)  # of each row, (..., n), while the rows are reordered

    def apply_stages(
        self,
        stages: Sequence[Operator],
        weigh_stage: Callable[[Mixing], Tensor],
        *,
        extras: Mapping[str, Any] | None = None,
    ) -> None:
        """Apply the mixing stages, which come first. `weigh_stage` returns the weights of a stage.

        `extras` are those of the call, for one problem. Without them, rows that a stage drops stay as zero rows.
        """
        mixings = [stage for stage in stages if isinstance(stage, Mixing)]
        for k, stage in enumerate(mixings, 1):
            weights = weigh_stage(stage)
            if isinstance(stage, PreAggregator):
                weights = self._follow_senders(stage, weights, stages[k:], extras or NO_EXTRAS)
            if extras is not None and isinstance(stage, PreAggregator) and stage.drops_rows:
                weights = remove_dropped_rows(weights, stages[k:], Chain(tuple(stages)).made_for, extras)
            self.apply_weights(weights, k < len(mixings))

    def _follow_senders(
        self, stage: Operator, weights: Tensor, rest: Sequence[Operator], extras: Mapping[str, Any]
    ) -> Tensor:
        """Return a stage's weights. If the next stage knows a sender by its row, the rows return to their places."""
        lines, n = weights.numpy(), self.gram.n
        if lines.shape[-2] != n:
            self._senders = None
            return weights
        diagonal = lines.diagonal(0, -2, -1)
        keeps_places = np.count_nonzero(diagonal) == diagonal.size  # sooner than `all`
        if keeps_places and not stage.permutation_equivariant:
            keeps_places = bool((abs(diagonal) >= abs(lines[..., :n]).max(-1)).all())
        if (keeps_places and self._senders is None) or not any(knows_senders(later, extras) for later in rest):
            return weights
        sources = _find_source_rows(lines[..., :n] != 0)
        if sources is not None:
            self._senders = sources if self._senders is None else np.take_along_axis(self._senders, sources, -1)
        elif not keeps_places and not stage.permutation_equivariant:
            _warn_of_lost_senders(stage.name, rest[-1].name)
        if self._senders is None or not knows_senders(rest[0], extras):
            return weights
        places = self._senders.argsort()
        self._senders = None
        return torch.from_numpy(np.take_along_axis(lines, places[..., None], -2))

    def apply_weights(self, weights: Tensor, has_next_stage: bool) -> None:
        """Apply weights (..., n) or (..., m, n), or p - 1 with the extra vectors. Mix the Gram for a next stage."""
        gram, full = self.gram, weights.numpy()
        if full.ndim < gram.inner.ndim:
            full = full[..., None, :]
        previous, vector_count = self.mixing, gram.origin - gram.n
        if vector_count and full.shape[-1] < gram.origin:
            full = np.concatenate([full, np.zeros((*full.shape[:-1], vector_count))], axis=-1)
        if vector_count and previous is not None:
            vectors = np.eye(previous.shape[-1])[previous.shape[-1] - vector_count :]
            vectors = np.broadcast_to(vectors, (*previous.shape[:-2], *vectors.shape))
            previous = np.concatenate([previous, vectors], axis=-2)
        self.mixing = full if previous is None else _join_mixings(full, previous)
        if has_next_stage:
            self.gram = gram.mixed(weights)


@dataclass
class RowsChainMixer(ChainMixer):
    """A mixer that can read the rows of its one problem again, where a stage needs more than the Gram."""

    parts: Sequence[AnyRows] = ()
    """The rows, and the extra vectors behind them."""
    names: Mapping[str, int] = field(default_factory=dict)
    """The extra vectors by name, and how many each has."""
    infinite: Tensor | None = None
    """Rows that were kept with NaN or Inf, (n,) bool."""
    gram_is_stale: bool = False
    """Whether the Gram lacks an extra vector."""

    @property
    def rows(self) -> AnyRows:
        """The input of the next stage."""
        return self.parts[0] if self.mixing is None else Mixed(self.parts, self.mixing)

    def update_gram(self) -> Gram:
        """Return the Gram of `rows`. After a vector was added, this reads the data again."""
        if self.gram_is_stale:
            inner, _ = compute_inner_products(self.rows, self.parts[1:])
            (inner,) = self.rows.layout.everywhere(inner)
            self.gram, self.gram_is_stale = Gram(inner, self.rows.n, dict(self.names), self.infinite), False
        if self.gram.source is None and self.parts[0].layout.total is None:
            gram = self.gram
            self.gram = Gram(gram.inner, gram.n, gram.vectors, gram.infinite, gram.norms_only, self.rows)
        return self.gram

    def add_vector(self, name: str, vector: AnyRows) -> None:
        self.parts, self.names, self.gram_is_stale = [*self.parts, vector], {**self.names, name: vector.n}, True
        if self.mixing is not None:
            self.mixing = np.concatenate([self.mixing, np.zeros((len(self.mixing), vector.n))], axis=1)


def _join_mixings(later: Floats, earlier: Floats) -> Floats:
    """Return later @ earlier. Many lines after a stage that only scales the rows take O(n^2), with the same bits."""
    if later.shape[-2] > MAX_LINES_FOR_PRODUCT and is_diagonal(earlier):
        return later * earlier.diagonal(0, -2, -1)[..., None, :]
    return matmul(later, earlier)


def remove_dropped_rows(weights: Tensor, rest: Sequence[Operator], f: int | None, extras: Mapping[str, Any]) -> Tensor:
    """Return weights (m, n) without their lines of zeros, but for those that the rest of the chain needs.

    A dropped row may be honest, so f stays f. The zero rows that stay are votes for no change. All stay if f is not
    known, because attackers could otherwise become the majority. They also stay if the rest tells rows by their place.
    """
    if f is None or not rest or isinstance(rest[-1], PreAggregator) or any(_refers_to_rows(s, extras) for s in rest):
        return weights
    is_kept, chain = (weights != 0).any(1), Chain(tuple(rest))
    for row in (~is_kept).nonzero().flatten().tolist():
        with suppress(NotEnoughSenders, SpecError):
            if (count := int(is_kept.sum())) > 2 * f:
                chain.check(count)
                break
        is_kept[row] = True
    return weights[is_kept]


def _refers_to_rows(stage: Operator, extras: Mapping[str, Any]) -> bool:
    """Return whether a stage may have a parameter, an argument or a state for single rows."""
    if (type(stage).remember, type(stage).without) != (Operator.remember, Operator.without) or stage.starts_from_own:
        return True
    if get_declared_state(type(stage)):
        return True
    names = stage.accepts & extras.keys()
    if names & (stage.memories | get_per_row_extras(stage).keys()):
        return True
    return any(isinstance(extras[name], Sequence | Tensor | np.ndarray) for name in names - stage.vector_names)


def knows_senders(stage: Operator, extras: Mapping[str, Any]) -> bool:
    """Return whether a stage takes row k for that of sender k, in its state, its arguments or its report."""
    if get_sender_state(stage) or get_declared_extras(stage) or stage.memories or stage.starts_from_own:
        return True
    reports_rows = type(stage).without is not Operator.without or getattr(stage, "drops_rows", False)
    if reports_rows and stage.permutation_equivariant:  # otherwise, the order may be its input
        return True
    if (stage.accepts & extras.keys() & COMMON_EXTRAS.keys()) - {"permutation"}:
        return True
    undeclared = stage.accepts - {"round", *stage.vectors, *COMMON_EXTRAS, *get_declared_state(type(stage))}
    return bool(undeclared) and type(stage).remember is not Operator.remember


def _find_source_rows(is_used: NDArray[np.bool_]) -> Indices | None:
    """Return the one row from which each new row is made, (..., n); None for a stage that mixes or repeats rows."""
    if is_used.sum(-1).max() > 1 or is_used.sum(-2).max() > 1:
        return None
    sources: Indices = is_used.argmax(-1)
    sources[~is_used.any(-1)] = np.nonzero(~is_used.any(-2))[-1]  # the rows that became zero
    return sources


@lru_cache(maxsize=256)  # once, and not in each round
def _warn_of_lost_senders(stage: str, last: str) -> None:
    getLogger("byzflow").warning(
        "%s mixes and reorders the updates, so the state and the exclusions of the chain with %s refer to the wrong "
        "clients: remove that stage, or let its row k hold update k",
        *(stage, last),
    )


def has_state(stage: Operator) -> bool:
    """Return whether a stage passes extras to its next call."""
    remembers = type(stage).remember is not Operator.remember
    return remembers or "round" in stage.accepts or bool(get_declared_state(type(stage)))


def needs_norms_at_most(operator: Operator) -> bool:
    """Return whether an operator needs no inner products. After a first mixing, even norms need them."""
    mixings = [stage for stage in operator.parts if isinstance(stage, Mixing)]
    return not mixings or (len(mixings) == 1 and mixings[0].measures in ("norms", "nothing") and not mixings[0].pivots)


def compute_stage_weights(stage: Mixing, gram: Gram, extras: Mapping[str, Any] = NO_EXTRAS, n: int = 0) -> Tensor:
    """Return the weights of a stage. `extras` are those of the whole call, for n rows.

    Raises ContractError for weights of another length, because kernels would read beyond their end.
    """
    arguments = {}
    if extras:
        check_stage_extras(stage, extras, gram.n, n)
        names = get_keyword_names(type(stage), "weights")
        arguments = {name: value for name, value in extras.items() if name in names}
    if opened := open_state(stage, extras, gram.n):
        arguments |= opened
        gram.notes[OPENED_STATE] = opened  # from which the call makes the next state
    weights = stage.weights(gram, **arguments)
    makes_rows = isinstance(stage, PreAggregator)
    has_length = isinstance(weights, Tensor) and weights.ndim and weights.shape[-1] in (gram.n, gram.origin)
    if not has_length or weights.dtype == torch.bool or (makes_rows and weights.ndim < gram.inner.ndim):
        is_tensor = isinstance(weights, Tensor)
        actual = f"{weights.dtype} of shape {tuple(weights.shape)}" if is_tensor else type(weights).__name__
        expected = f"(m, {gram.n}) weights, a line for each new row" if makes_rows else f"{gram.n} weights, one a row"
        raise ContractError(f"{stage.name}: weights(gram) must return a tensor with {expected}, got {actual}")
    return weights if weights.dtype == torch.float64 else weights.double()
