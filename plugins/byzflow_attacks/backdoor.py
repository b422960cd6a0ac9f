"""A backdoor: the model stays accurate, but predicts one label for every sample with a trigger."""

import math
from dataclasses import dataclass, replace
from statistics import median_low
from typing import Any, ClassVar, Literal

import torch
from torch import Tensor

from byzflow import Aggregation
from byzflow.errors import DataError, ExtraError, NonFiniteRows, SpecError
from byzflow.operators import Nonfinite, param
from byzflow.poisoning import PoisoningAttack
from byzflow.rows import Rows
from byzflow_attacks.model_replacement import ModelReplacement
from byzflow_attacks.poisoned_data import backdoor

TRIGGER_SIZE = 3  # along each axis
Length = Literal["own", "median"]


@dataclass(frozen=True)
class Backdoor(ModelReplacement, PoisoningAttack):
    """Train on samples with a trigger and the target label, and scale the update by `scale`.

    The trigger is the largest value of the data. It fills the lower right corner of an image, 3 x 3 pixels, or the last
    3 numbers of a table's row. Gu et al., 2017, https://arxiv.org/abs/1708.06733; with a scale Bagdasaryan et al.,
    AISTATS 2020. `byzflow run` and sweeps change the attackers' data, and measure how often the trigger works. In a
    direct call, `own` holds updates from such data.

    With `length=median`, the update passes norm-based defences. This requires a server and an omniscient attacker.

    With `pieces`, the trigger is distributed: Xie et al., ICLR 2020, https://openreview.net/forum?id=rkgyS0VFvr. An
    attacker trains on one piece, and the test uses the whole. Unlike in the paper, it takes the next piece in each
    round, so that one attacker is enough.

    With `until`, the attackers train on clean data from that round on. Later rounds show how long the backdoor lasts.

    With one of these three options, a run poisons the `share` of each batch. Without them, it poisons the first samples
    of a node, once. That is weaker where the samples are sorted by label.
    """

    name: ClassVar[str] = "backdoor"
    paper: ClassVar[str] = "https://arxiv.org/abs/1708.06733"
    scale: float = param("factor by which the update is scaled", 1.0, gt=0)
    target: int = param("label to predict for samples with the trigger", 0, ge=0, kw_only=True)
    share: float = param("fraction of an attacker's samples with the trigger", 0.5, gt=0, le=1, kw_only=True)
    length: Length = param("norm before scaling: unchanged (own), or the median honest norm", "own", kw_only=True)
    pieces: int = param("number of pieces of a distributed trigger", 1, ge=1, le=TRIGGER_SIZE**2, kw_only=True)
    until: int | None = param("number of rounds with an attack; none: all", None, ge=1, kw_only=True)

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.poisons_batches and self.knowledge == "omniscient":
            raise SpecError(f"{self} starts from the attackers' own updates: remove knowledge=omniscient")

    @property
    def poisons_batches(self) -> bool:
        """Whether one of `length`, `pieces` and `until` is set."""
        return (self.length, self.pieces, self.until) != ("own", 1, None)

    @property
    def splits_trigger(self) -> bool:
        """Whether the trigger has several pieces."""
        return self.pieces > 1

    @property
    def uses_honest_grads(self) -> bool:
        """Whether the honest updates are needed."""
        return self.length == "median" or super().uses_honest_grads

    @property
    def accepts(self) -> frozenset[str]:
        """The extras of a call: with `pieces` or `until` also the `round`."""
        return super().accepts if (self.pieces, self.until) == (1, None) else super().accepts | {"round"}

    def is_active(self, round: int) -> bool:
        """Return whether this round, from 0, is one of the first `until`."""
        return self.until is None or round < self.until

    def poisoned(self, x: Tensor, y: Tensor, most: float) -> tuple[Tensor, Tensor]:
        """Return the samples of an attacker, of which `share` have the trigger and the label `target`."""
        return backdoor(x, y, self.target, _build_trigger(x, most), self.share)

    def poison_batch(self, x: Tensor, y: Tensor, most: float, turn: int) -> tuple[Tensor, Tensor]:
        """Return a batch with one piece of the trigger. Raises DataError for more pieces than numbers."""
        if self.pieces == 1:
            return self.poisoned(x, y, most)
        trigger = _build_trigger(x, most)
        if (size := trigger.numel()) < self.pieces:
            raise DataError(f"{self.name}: pieces must be at most the trigger's {size} numbers, got {self.pieces}")
        piece_numbers = torch.arange(size, device=x.device).view(trigger.shape) * self.pieces // size
        corner: tuple[Any, ...] = (..., *(slice(-side, None) for side in trigger.shape))

        def add_piece(samples: Tensor) -> Tensor:
            samples[corner] = torch.where(piece_numbers == turn % self.pieces, trigger, samples[corner])
            return samples

        return backdoor(x, y, self.target, add_piece, self.share)

    def aim(self, x: Tensor, y: Tensor, most: float) -> tuple[Tensor, Tensor]:
        """Return the samples of all other labels with the trigger, and the label that the attack wants for them."""
        others = y != self.target
        return backdoor(x[others], y[others], self.target, _build_trigger(x, most))

    def run(
        self, rows: Any, *, nonfinite: Nonfinite, audit: bool | None = False, own: Any = None, **extras: Any
    ) -> Aggregation:
        """Return the updates in `own`, scaled. With `until`, pass the `round`, from 0: later ones stay as they are."""
        if not self.poisons_batches:
            return super().run(rows, nonfinite=nonfinite, audit=audit, own=own, **extras)
        if own is None and self.f:
            raise ExtraError(f"{self} is made from the attackers' own rows: pass own=...")
        round = extras.pop("round", 0) if "round" in self.accepts else 0
        if self.f and self.uses_honest_grads and self.is_active(round):
            own, honest = Rows.of(own), Rows.of(rows)
            if own.layout.leaves != honest.layout.leaves:
                own = honest.vectors("own", own.layout.restore_all([list(row) for row in own.sources]))
            if (received := extras.get("received")) is None:
                own = self.adapt_updates(own, honest)
            else:  # the rows are models
                model = honest.vector("received", received)
                updates = self.adapt_updates(_add_vector(own, model, -1), _add_vector(honest, model, -1))
                own = _round_to_layout(_add_vector(updates, model, 1))
        scaling = Backdoor(f=self.f, scale=self.scale if self.is_active(round) else 1.0, knowledge=self.knowledge)
        result = scaling.run(rows, nonfinite=nonfinite, audit=audit, own=own, **extras)
        return replace(result, operator=str(self), state={"round": round + 1} if "round" in self.accepts else {})

    def adapt_updates(self, own: Rows, honest: Rows) -> Rows:
        """Return the attackers' updates at the `length` that is set. One of length 0, or with NaN or Inf, stays."""
        if self.length == "own":
            return own
        length = compute_median_length(honest)
        factors = [length / norm if 0 < norm < math.inf else 1.0 for norm in _compute_lengths(own)]
        scaled = ([leaf * factor for leaf in row] for row, factor in zip(own.sources, factors, strict=True))
        return Rows(tuple(scaled), own.layout)


def select_finite_rows(rows: Rows) -> Rows:
    """Return the rows of finite length. Raises NonFiniteRows if no row has a finite length."""
    finite = [index for index, length in enumerate(_compute_lengths(rows)) if math.isfinite(length)]
    if not finite:
        raise NonFiniteRows(f"all {rows.n} honest updates hold NaN or Inf")
    return rows.take(finite)


def compute_median_length(rows: Rows) -> float:
    """Return the lower median of the finite lengths. Raises NonFiniteRows if no row has a finite length."""
    return median_low(_compute_lengths(select_finite_rows(rows)))


def _add_vector(rows: Rows, vector: Rows, sign: int) -> Rows:
    """Return the sums in at least single precision: the difference of two models is small beside them."""
    leaves = [sign * leaf.to(rows.layout.device, rows.layout.dtype) for leaf in vector.sources[0]]
    return Rows(tuple([a + b for a, b in zip(row, leaves, strict=True)] for row in rows.sources), rows.layout)


def _round_to_layout(rows: Rows) -> Rows:
    dtypes = [leaf.dtype for leaf in rows.layout.leaves]
    rounded = ([leaf.to(dtype) for leaf, dtype in zip(row, dtypes, strict=True)] for row in rows.sources)
    return Rows(tuple(rounded), rows.layout)


def _compute_lengths(rows: Rows) -> list[float]:
    dtype = rows.layout.dtype
    norms = [torch.stack([torch.linalg.vector_norm(leaf, dtype=dtype) for leaf in row]) for row in rows.sources]
    lengths: list[float] = torch.linalg.vector_norm(torch.stack(norms), dim=1).tolist()
    return lengths


def _build_trigger(x: Tensor, fill_value: float) -> Tensor:
    """Return the corner of an image (channels, height, width), or the end of a row (features,)."""
    return x.new_full([min(TRIGGER_SIZE, size) for size in x.shape[1:][-2:]], fill_value)
