"""The task of a model, a classification or a regression, and the loss that trains it."""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property

import torch
from torch import Tensor
from torch.nn import functional

from byzflow.errors import DataError, ModelError, SpecError, sanitize_line, suggest_names

CLASSIFICATION_SCORES = ("accuracy", "balanced_accuracy", "auc")
REGRESSION_SCORES = ("r2",)
MAX_NAME_LENGTH = 60


@dataclass(frozen=True)
class Task:
    """A classification or a regression. It sets the loss and the metrics of a node.

        Task(class_names=("healthy", "ill"), class_weights=(1.0, 20.0), score="auc")
        Task(regression=True)

    Parameters
    ----------
    class_names : the names of the labels 0, 1, ... in the metrics. Default: the labels.
    class_weights : the factor of each class in the training loss. Default: 1 for all.
    regression : whether the model predicts one number for each sample. The loss is then half the squared error.
    scale : the factor by which the targets of a regression were divided. Errors are reported in the original units.
    score : the metric that compares models; higher is better. Default: "accuracy", or "r2" in a regression.

    Raises
    ------
    SpecError : a value is out of range, or belongs to the other kind of task.
    """

    class_names: tuple[str, ...] = ()
    class_weights: tuple[float, ...] | None = None
    regression: bool = False
    scale: float = 1.0
    score: str | None = None

    def __post_init__(self) -> None:
        kind = "regression" if self.regression else "classification"
        scores = REGRESSION_SCORES if self.regression else CLASSIFICATION_SCORES
        if self.score not in (None, *scores):
            raise SpecError(f"the score of a {kind} must be one of {', '.join(scores)}, got {self.score!r}")
        if self.regression and (self.class_names or self.class_weights is not None):
            raise SpecError("a regression has no classes: remove class_names and class_weights")
        if not self.regression and self.scale != 1:
            raise SpecError(f"scale belongs to a regression, got {self.scale!r}: set regression=True, or remove scale")
        if not 0 < self.scale < math.inf:
            raise SpecError(f"scale must be finite and > 0, got {self.scale!r}")
        if self.class_weights is not None and not all(0 < weight < math.inf for weight in self.class_weights):
            raise SpecError(f"class_weights must be finite and > 0, one for each class, got {self.class_weights!r:.80}")

    @property
    def score_name(self) -> str:
        return self.score or ("r2" if self.regression else "accuracy")

    @cached_property
    def weight_tensor(self) -> Tensor | None:
        """The class weights on the CPU, (classes,); None if all classes count alike."""
        weights = self.class_weights
        return None if weights is None else torch.tensor(weights, dtype=torch.float32, device="cpu")

    @cached_property
    def _printable_names(self) -> list[str]:
        names = [sanitize_line(name, MAX_NAME_LENGTH) for name in self.class_names]
        return names if len(set(names)) == len(names) else [f"{name} ({label})" for label, name in enumerate(names)]

    def class_name(self, label: int) -> str:
        """Return the name of a class as one short line. Different classes have different names."""
        return self._printable_names[label] if label < len(self.class_names) else str(label)

    def loss(self, outputs: Tensor, y: Tensor) -> Tensor:
        """Return the mean training loss of a batch.

        Weighted losses are divided by the size of the batch, and not by the sum of its weights as in torch. So the mean
        gradient of many small batches is that of the pooled data.
        """
        if self.class_weights is None:
            return self.unweighted_loss(outputs, y)
        assert self.weight_tensor is not None
        if outputs.shape[1] != len(self.class_weights):
            raise ModelError(
                f"the model has {outputs.shape[1]} outputs, got {len(self.class_weights)} class weights: "
                "give one weight for each output"
            )
        return functional.cross_entropy(outputs, y, self.weight_tensor.to(outputs), reduction="none").mean()

    def unweighted_loss(self, outputs: Tensor, y: Tensor) -> Tensor:
        if not self.regression:
            return functional.cross_entropy(outputs, y)
        if outputs.numel() != len(y) or y.numel() != len(y):
            raise ModelError(
                f"a regression needs one output and one target for each sample, got the shapes {tuple(outputs.shape)} "
                f"and {tuple(y.shape)}: end the model with nn.Linear(..., 1)"
            )
        return functional.mse_loss(outputs.flatten(), y.flatten().to(outputs)) / 2


CLASSIFICATION = Task()
"""The default task: classes without names or weights."""


def compute_balanced_weights(counts: Sequence[float]) -> tuple[float, ...]:
    """Return the weights with which all classes count alike, as scikit-learn's class_weight="balanced".

    `counts` has the number of samples of each class. A class without samples gets the weight 1.
    """
    total, present = sum(counts), sum(count > 0 for count in counts)
    return tuple(total / (present * count) if count > 0 else 1.0 for count in counts)


def resolve_class_weights(weights: Mapping[str, float], class_names: Sequence[str]) -> tuple[float, ...]:
    """Return one weight for each class; 1 for those that are not named. Raises DataError for an unknown name."""
    for name in weights:
        if name not in class_names:
            raise DataError(f"the data have no class {name!r}; {suggest_names(name, class_names)}")
    return tuple(float(weights.get(name, 1.0)) for name in class_names)
