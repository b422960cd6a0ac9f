"""The small CNN as products of matrices, for all clients at once. The steps are the usual ones, up to rounding."""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor
from torch.nn.functional import cross_entropy
from torch.nn.utils.rnn import pad_sequence

from byzflow.learning.learner import Learner

SIZES = (8 * 16, 8, 16 * 32, 16, 10 * 144, 10)  # of the parameters of `tasks.make_small_cnn`
PATCH_PIXELS = torch.arange(14 * 14).view(14, 14).unfold(0, 4, 2).unfold(1, 4, 2).reshape(3, 2, 3, 2, 16)
PATCH_ORDER = PATCH_PIXELS.transpose(1, 2).flatten()  # four patches in a row are one input of the second convolution
NO_LABEL = -100  # cross_entropy ignores it


def cut_patches(images: Tensor) -> Tensor:
    """Return the inputs of the first convolution, (k, 36 b, 16), for images (k, b, 1, 14, 14)."""
    return images.flatten(2).flatten(0, 1).index_select(1, PATCH_ORDER).view(len(images), -1, 16)


def compute_scores(models: Tensor, patches: Tensor) -> Tensor:
    """Return the scores (k, 10, b) of models (k, d), each for its own patches."""
    k = len(models)
    first, first_bias, second, second_bias, last, last_bias = models.split(SIZES, dim=1)
    second = second.view(k, 16, 8, 4).permute(0, 3, 2, 1).reshape(k, 32, 16)
    last = last.view(k, 10, 16, 9).transpose(2, 3).reshape(k, 10, 144)
    hidden = torch.baddbmm(first_bias[:, None], patches, first.view(k, 8, 16).mT).relu_()
    hidden = torch.baddbmm(second_bias[:, None], hidden.view(k, -1, 32), second).relu_()
    return torch.baddbmm(last_bias[..., None], last, hidden.view(k, -1, 144).mT)


def compute_loss(patches: Tensor, labels: Tensor, model: Tensor) -> float:
    """Return the mean loss of one model (d,)."""
    return float(cross_entropy(compute_scores(model[None], patches), labels[None]))


class StackedUpdates:
    """Takes the place of `LearnerNode.together`. The first learner that asks in a round trains all of them."""

    def __init__(self, learners: Sequence[Learner]) -> None:
        self._learners = learners
        self._updates: dict[Learner, Tensor] = {}

    def update(self, learner: Learner, steps: int) -> Tensor:
        """Return the change (d,) that `steps` local steps make. All learners have the model of this one."""
        if learner not in self._updates:
            start = learner.model.get().expand(len(self._learners), -1)
            updates = learner.optimizer_step.compute_update(self._compute_gradients, start, steps)
            self._updates = dict(zip(self._learners, updates, strict=True))
        return self._updates.pop(learner)

    @torch.enable_grad()
    def _compute_gradients(self, models: Tensor) -> Tensor:
        images, labels = zip(*(learner.batches.next() for learner in self._learners), strict=True)
        targets = pad_sequence(list(labels), batch_first=True, padding_value=NO_LABEL)
        models = models.detach().requires_grad_()
        scores = compute_scores(models, cut_patches(pad_sequence(list(images), batch_first=True)))
        losses = cross_entropy(scores, targets, reduction="none").sum(1) / (targets != NO_LABEL).sum(1)
        return torch.autograd.grad(losses.sum(), models)[0]
