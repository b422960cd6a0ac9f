"""The hyperparameters and formulas of a local step, for one model or a stack of models.

Results are equal, bit by bit, on a server and its workers, whatever their machines. Every product and every sum is
rounded separately: a fused operation such as `add(alpha=...)` rounds once on some processors and twice on others.
"""

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace

import torch
from torch import Tensor

from byzflow.errors import SpecError

STACKABLE_FIELDS = ("lr", "momentum", "weight_decay")
"""The fields with which models may train as a stack. With any other one that is set, each model trains alone.

Stored runs with `prox_mu` trained alone, and their figures must stay the same.
"""
ADAM_NAMES = ("adam", "adamw")
ADAM_BETA2, ADAM_EPS = 0.999, 1e-8


@dataclass(frozen=True)
class OptimizerStep:
    """Gradient descent with momentum: v <- momentum v + g, x <- x - lr v. All vectors are (..., n).

    `weight_decay` adds weight_decay * x to the gradient, and `prox_mu` adds prox_mu * (x - x where the round began).

    With the `optimizer` "adam" or "adamw", the step is Adam's, and `momentum` is its beta1. AdamW shrinks x in place of
    adding the weight decay to the gradient. The velocity is then (..., 2n + 2): the running means of the gradient and
    of its square, and the total weight of each.

    Each field is a key of `[training]` in a configuration, and an argument of `Learner`. To add a hyperparameter, add
    its field, its range and its formula here, and its key there. Its default must change nothing. A formula for the
    gradient belongs in `regularize_gradient`, which every kind of step uses. Where nodes send gradients, a step is the
    one that all nodes take with the aggregate.

    Raises SpecError for a value out of range.
    """

    lr: float = 0.05
    momentum: float = 0.0
    weight_decay: float = 0.0
    prox_mu: float = 0.0
    optimizer: str | None = field(default=None, repr=False)

    def __post_init__(self) -> None:
        if self.optimizer not in (None, *ADAM_NAMES):
            raise SpecError(f"optimizer must be adam, adamw, or None for SGD, got {self.optimizer!r}")
        if not (math.isfinite(self.lr) and self.lr > 0):
            raise SpecError(f"lr must be a finite number > 0, got {self.lr!r}")
        if not 0 <= self.momentum < 1:
            raise SpecError(f"momentum must be >= 0 and < 1, got {self.momentum!r}")
        for name in ("weight_decay", "prox_mu"):
            if not 0 <= getattr(self, name) < math.inf:
                raise SpecError(f"{name} must be a finite number >= 0, got {getattr(self, name)!r}")

    def regularize_gradient(
        self, x: Tensor, gradient: Tensor, start: Tensor | None = None, frozen: Tensor | None = None
    ) -> Tensor:
        """Return the gradient at x with weight decay, and with the pull towards `start`, where the round began.

        `frozen` marks coordinates that are not trained, (n,) bool. They get neither term.
        """
        if start is not None and self.prox_mu:
            gradient = gradient + _compute_pull(x - start, self.prox_mu, frozen)
        if self.weight_decay and self.optimizer != "adamw":
            gradient = gradient + _compute_pull(x, self.weight_decay, frozen)
        return gradient

    def __call__(
        self,
        x: Tensor,
        gradient: Tensor,
        velocity: Tensor | None = None,
        start: Tensor | None = None,
        frozen: Tensor | None = None,
    ) -> tuple[Tensor, Tensor | None]:
        """Return the new x, and the velocity for the next call (None without momentum). The inputs are not modified.

        `start` and `frozen` are as in `regularize_gradient`.
        """
        gradient = self.regularize_gradient(x, gradient, start, frozen)
        if self.optimizer == "adamw" and self.weight_decay:
            x = x - _compute_pull(x, self.lr * self.weight_decay, frozen)
        if self.optimizer is not None:
            gradient, velocity = _compute_adam_direction(gradient, velocity, self.momentum)
        elif self.momentum:
            gradient = gradient if velocity is None else velocity * self.momentum + gradient
            velocity = gradient
        return x - gradient * self.lr, velocity

    def take_half_step(
        self, x: Tensor, gradient: Tensor, mean: Tensor | None = None, frozen: Tensor | None = None
    ) -> tuple[Tensor, Tensor]:
        """Return y = x - lr m, which gossip sends, and m <- momentum m + (1 - momentum) g. The first m is 0."""
        mean = update_running_mean(self.regularize_gradient(x, gradient, None, frozen), mean, self.momentum)
        return x - mean * self.lr, mean

    def compute_update(self, gradient_at: Callable[[Tensor], Tensor], start: Tensor, steps: int) -> Tensor:
        """Return the change of x after `steps` steps. Their momentum begins at zero."""
        x, velocity = start, None
        for _ in range(steps):
            x, velocity = self(x, gradient_at(x), velocity, start)
        return x - start

    @property
    def can_stack(self) -> bool:
        """Whether a stack of models can take this step; see STACKABLE_FIELDS."""
        return self == replace(type(self)(), **{name: getattr(self, name) for name in STACKABLE_FIELDS})


def update_running_mean(gradient: Tensor, mean: Tensor | None, momentum: float) -> Tensor:
    """Return m <- momentum m + (1 - momentum) gradient. The first m is 0."""
    part = gradient * (1.0 - momentum)
    return part if mean is None else mean * momentum + part


def count_velocity_numbers(step: OptimizerStep, model_numbers: int) -> int:
    """Return the length of the velocity that this step keeps for a model."""
    return model_numbers if step.optimizer is None else 2 * model_numbers + 2


def _compute_adam_direction(gradient: Tensor, velocity: Tensor | None, beta1: float) -> tuple[Tensor, Tensor]:
    """Return the direction of Adam's step, and the next velocity.

    The weights are running means of 1, so they equal Adam's corrections 1 - beta^t, and need no count of the steps.
    """
    size = gradient.shape[-1]
    old: Sequence[Tensor | None] = [None] * 4
    if velocity is not None:
        old = velocity.split_with_sizes([size, size, 1, 1], -1)
    one = torch.ones_like(gradient[..., :1])
    squares = (gradient * gradient).clamp_(max=torch.finfo(gradient.dtype).max)  # Inf would stop a weight for good
    mean = update_running_mean(gradient, old[0], beta1)
    mean_square = update_running_mean(squares, old[1], ADAM_BETA2)
    weight = update_running_mean(one, old[2], beta1)
    square_weight = update_running_mean(one, old[3], ADAM_BETA2)
    deviation = _compute_root(mean_square) / _compute_root(square_weight)
    direction = mean / weight / (deviation + ADAM_EPS)
    return direction, torch.cat([mean, mean_square, weight, square_weight], -1)


def _compute_root(values: Tensor) -> Tensor:
    """Return the square roots. In float32, their last bit would depend on the processor's library."""
    return values.double().sqrt_().to(values.dtype) if values.is_cpu else values.sqrt()


def _compute_pull(offset: Tensor, strength: float, frozen: Tensor | None) -> Tensor:
    pull = offset * strength
    return pull if frozen is None else pull.masked_fill(frozen, 0.0)
