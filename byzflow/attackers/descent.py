"""The way to a model that always answers one class, read from a training loop that stays unchanged."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional
from torch.overrides import TorchFunctionMode

from byzflow.common.torch_internals import list_graph_leaves
from byzflow.errors import SpecError, format_error

CLASS_LOSSES = (functional.cross_entropy, functional.nll_loss)
BINARY_LOSSES = (functional.binary_cross_entropy, functional.binary_cross_entropy_with_logits)
DEFAULT_IGNORE_INDEX = -100  # torch's label of padding


class NoDescent(SpecError):
    """Raised when a training does not show the gradient towards a class."""


@dataclass(frozen=True, eq=False)
class Descent:
    """A trained tensor, a copy of its value at the first loss, and the negative gradient there."""

    parameter: Tensor
    start: Tensor
    direction: Tensor


class DescentProbe(TorchFunctionMode):
    """Context that differentiates the first cross-entropy of this thread once more, with `wanted_class` as each label.

    The training itself does not change: its loss, its gradients and its random numbers stay the same.
    """

    def __init__(self, attack: str, wanted_class: int) -> None:
        super().__init__()
        self._attack, self._wanted_class = attack, wanted_class
        self._descents: list[Descent] = []
        self._problem = ""

    def __torch_function__(
        self, func: Callable[..., Any], types: Any, args: Sequence[Any] = (), kwargs: Mapping[str, Any] | None = None
    ) -> Any:
        kwargs = kwargs or {}
        is_first = not self._descents and not self._problem
        if is_first and (func in CLASS_LOSSES or func in BINARY_LOSSES) and args[0].requires_grad:
            self._differentiate(func, args[0], args[1], kwargs.get("ignore_index", DEFAULT_IGNORE_INDEX))
        return func(*args, **kwargs)

    @property
    def has_descents(self) -> bool:
        return bool(self._descents)

    def get_descents(self) -> list[Descent]:
        """Return the descent of each trained tensor. Raises NoDescent if the training showed none."""
        if not self._descents:
            raise self.make_error(self._problem or "the attacker's training computes no cross-entropy of torch")
        return self._descents

    def get_directions(self, arrays: Mapping[str, Tensor]) -> dict[str, Tensor]:
        """Return the descent direction of these tensors of the model; zeros where the loss does not depend on one."""
        directions = {id(descent.parameter): descent.direction for descent in self.get_descents()}
        return {name: directions.get(id(array), torch.zeros_like(array)) for name, array in arrays.items()}

    def make_error(self, problem: str) -> NoDescent:
        need = f"{self._attack} needs the gradient towards class {self._wanted_class}"
        return NoDescent(f"{need}, but {problem}: use small_arrays, which needs none")

    def _differentiate(self, loss: Callable[..., Tensor], scores: Tensor, labels: Tensor, ignore_index: int) -> None:
        classes = 2 if loss in BINARY_LOSSES else scores.shape[min(1, scores.ndim - 1)]
        if self._wanted_class >= classes:
            self._problem = f"the model has only the classes 0 to {classes - 1}"
            return
        if loss in BINARY_LOSSES:
            wanted_loss = loss(scores, torch.full_like(labels, self._wanted_class))
        else:
            wanted_loss = loss(scores, self._make_labels(labels, ignore_index))
        parameters = list_graph_leaves(wanted_loss)
        try:
            gradients = torch.autograd.grad(wanted_loss, parameters, retain_graph=True, materialize_grads=True)
        except RuntimeError as error:  # such as with reentrant checkpoints
            self._problem = f"torch cannot compute it ({format_error(error)})"
            return
        for parameter, gradient in zip(parameters, gradients, strict=True):
            self._descents.append(Descent(parameter, parameter.detach().clone(), -gradient.to_dense()))

    def _make_labels(self, labels: Tensor, ignore_index: int) -> Tensor:
        """Return the wanted class for each sample that counts."""
        if labels.is_floating_point():  # a probability for each class
            labels, ignore_index = labels.argmax(min(1, labels.ndim - 1)), DEFAULT_IGNORE_INDEX
        return torch.where(labels == ignore_index, DEFAULT_IGNORE_INDEX, self._wanted_class)
