"""The input and the result of an exchange of gradients: overlapped, deferred, or within FSDP."""

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any

from torch import Tensor, nan

from byzflow_lightning.reducer.host.copies import HostCopy
from byzflow_lightning.reducer.step_audit import DATA_ENDED, NO_BATCH, NONFINITE, StepAudit

OwnGradients = Iterable[tuple[str, Tensor, Tensor | None]]
"""The name, this rank's gradient and the parameter, which FSDP lacks. It is a generator, since few steps read it."""


@dataclass(frozen=True)
class Reduction:
    audit: StepAudit
    group: Any  # or a device mesh
    source: object = None  # the model or buffer whose gradient was reduced
    parameters: Iterable[Tensor] = ()  # to block or unblock
    blocks_optimizer: bool = False
    loss_scale: float = 1.0
    may_overflow: bool = False  # whether a GradScaler's scale can explain NaN or Inf
    skip_reason: str = ""  # why it is skipped although some gradients are usable


@dataclass
class RankStatus:
    """Whether this rank's next gradient is usable, and why not."""

    is_usable: bool = True
    is_loss_nan: HostCopy | None = None  # for a loss on a GPU
    cause: str = ""  # NONFINITE or an error's text, if it is known
    has_data_ended: bool = False

    def discard_gradient(self, cause: str = "") -> None:
        self.is_usable = False
        self.cause = self.cause or cause

    def accept_next_gradient(self) -> None:
        self.is_usable = True
        self.is_loss_nan = None

    def read_is_usable(self) -> bool:
        """Return whether the gradient counts. For a loss on a GPU, this waits for the forward pass."""
        return self.is_usable and not (self.is_loss_nan is not None and bool(self.is_loss_nan.read()))

    def mark_unusable(self, gradient: Tensor) -> None:
        """Write NaN into a flat gradient that must not count. One NaN is enough for all ranks to reject it."""
        if not self.is_usable:
            gradient.fill_(nan)
        elif self.is_loss_nan is not None:
            gradient[:1].masked_fill_(self.is_loss_nan.source.to(gradient.device), nan)

    def pop_cause(self) -> str:
        """Return the cause if this rank is rejected. A gradient that was offered as usable then had NaN or Inf."""
        cause, self.cause = self.cause, ""
        if cause or self.has_data_ended:
            return cause or DATA_ENDED
        return NONFINITE if self.is_usable else NO_BATCH
