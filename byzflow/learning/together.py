"""Gradients of many small networks as one computation. They are equal to those of autograd, up to rounding."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Sequence

import torch
from torch import Tensor, nn

from byzflow.learning.learner import Learner
from byzflow.learning.optimizer import running_mean
from byzflow.learning.task import Task

SMALL = ("softmax", "mlp")
"""Models of linear layers with ReLU between them, so small that many at once take less time than one by one."""


class Layers:
    """The linear layers of such a model, for vectors of its parameters."""

    def __init__(self, module: nn.Module) -> None:
        self.shapes = [
            (each.out_features, each.in_features) for each in module.modules() if isinstance(each, nn.Linear)
        ]

    def of(self, models: Tensor) -> Iterator[tuple[Tensor, Tensor]]:
        """Yield the weights (models, out, in) and biases (models, 1, out) of each layer."""
        start = 0
        for out, into in self.shapes:
            middle, end = start + out * into, start + out * into + out
            yield models[:, start:middle].view(-1, out, into), models[:, None, middle:end]
            start = end

    @torch.no_grad()
    def gradients(
        self, models: Tensor, x: Tensor, y: Tensor, sample_weights: Tensor | None = None
    ) -> tuple[Tensor, Tensor]:
        """Return gradients (runs, nodes, d) and losses (runs, nodes) of `Task.loss`; floating y are of a regression.

        x is (runs, nodes, batch, ...). y and the weights of its classes are (runs, nodes, batch). There is a model (d,)
        for each run, or for each node.
        """
        layers = list(self.of(models))
        seen = [x.reshape(len(models), -1, self.shapes[0][1])]
        for weights, bias in layers:
            seen.append(torch.baddbmm(bias, seen[-1], weights.mT))
            if len(seen) <= len(layers):
                seen[-1].relu_()
        losses, slope = _loss_and_slope(seen.pop(), y, sample_weights)
        parts: list[Tensor] = []
        for (weights, _), given in zip(reversed(layers), reversed(seen), strict=True):
            mine, theirs = (each.view(y.shape[0] * y.shape[1], y.shape[2], -1) for each in (slope, given))
            parts += [mine.sum(1), (mine.mT @ theirs).flatten(1)]
            if given is not seen[0]:
                slope = (slope @ weights).mul_(given > 0)
        return torch.cat(parts[::-1], 1).view(*y.shape[:2], -1), losses


class Together:
    """Learners of one small model and of equal settings in this process, whose equal steps are computed at once.

    Each asks for its own vector. The computation begins when no other is about to ask.
    """

    def __init__(self, momentum: float = 0.0) -> None:
        """Set the worker momentum, with which gradients become running means."""
        self.momentum = momentum
        self._waiting: list[tuple[Learner, int, asyncio.Future[Tensor]]] = []
        self._last: tuple[Tensor, Tensor, Tensor | None, Tensor, Tensor | None] | None = None

    def gradient(self, learner: Learner) -> asyncio.Future[Tensor] | Tensor:
        """Return the result of `learner.gradient()`, or of `learner.mean_gradient(momentum)`.

        In an event loop it comes later, and has to be awaited.
        """
        return self.update(learner, 0)

    def update(self, learner: Learner, steps: int) -> asyncio.Future[Tensor] | Tensor:
        """Return the result of `learner.update(steps)`, as `gradient` does."""
        try:
            loop = asyncio.get_running_loop()
        except RuntimeError:
            return self._alone(learner, steps)
        if not self.serves(learner):
            return self._alone(learner, steps)
        if not self._waiting:
            loop.call_soon(self._compute)
        self._waiting.append((learner, steps, loop.create_future()))
        return self._waiting[-1][2]

    def _compute(self) -> None:
        waiting, self._waiting = self._waiting, []
        alike: dict[tuple[int, int | None, Task], list[tuple[Learner, asyncio.Future[Tensor]]]] = {}
        for learner, steps, future in waiting:
            alike.setdefault((steps, getattr(learner.batches, "size", None), learner.task), []).append(
                (learner, future)
            )
        for (steps, *_), group in alike.items():
            learners = [learner for learner, _ in group]
            places = [(learner.batches.epoch, learner.batches.position) for learner in learners]
            found = self._updates(learners, steps) if steps else self._gradients(learners)
            for k, (learner, future) in enumerate(group):
                if future.cancelled():
                    continue
                if found is not None:
                    future.set_result(found[k])
                    continue
                try:
                    learner.batches.seek(*places[k])
                    future.set_result(self._alone(learner, steps))
                except Exception as error:
                    future.set_exception(error)

    @staticmethod
    def serves(learner: Learner) -> bool:
        """Return whether a learner can compute with others: by its task's loss, and with numbers that stack."""
        return learner.criterion is None and learner.make_optimizer is None and learner.optimizer_step.stacks

    def _alone(self, learner: Learner, steps: int) -> Tensor:
        if steps:
            return learner.update(steps)
        return learner.mean_gradient(self.momentum) if self.momentum else learner.gradient()

    def _gradients(self, learners: Sequence[Learner]) -> Sequence[Tensor] | None:
        """Return the gradient of each; None if one holds NaN or Inf."""
        models = [learner.model.get() for learner in learners]
        alike = all(torch.equal(models[0], each) for each in models[1:])
        found, losses = _next(learners, models[0][None] if alike else torch.stack(models))
        if not bool((found.sum() + losses.sum()).isfinite()):
            return None
        if self.momentum:
            means = [learner.mean for learner in learners if learner.mean is not None]
            if means and len(means) < len(learners):
                return None
            found = running_mean(found, torch.stack(means) if means else None, self.momentum)
            for learner, mean in zip(learners, found, strict=True):
                learner.mean = mean
        _count(learners, 1, losses)
        return found.unbind()

    def _updates(self, learners: Sequence[Learner], steps: int) -> Sequence[Tensor] | None:
        """Return the update of each; None if one holds NaN or Inf."""
        losses: list[Tensor] = []

        def gradients(models: Tensor) -> Tensor:
            found, loss = _next(learners, models)
            losses.append(loss)
            return found

        start = torch.stack([learner.model.get() for learner in learners])
        changes = learners[0].optimizer_step.change(gradients, start, steps)
        if not bool((changes.sum() + torch.stack(losses).sum()).isfinite()):
            return None
        _count(learners, steps, losses[-1])
        return changes.unbind()

    def step(self, learner: Learner, gradient: Tensor) -> None:
        """Do the same as `learner.step(gradient)`. Equal models take the step that the first of them computed."""
        before, velocity = learner.model.get(), learner.velocity
        if self._last is not None:
            given, model, moving, after, moved = self._last
            if given is gradient and moving is velocity and torch.equal(model, before):
                learner.model.set(after)
                learner.velocity = moved
                return
        model = before.clone()
        learner.step(gradient)
        self._last = gradient, model, velocity, learner.model.get().clone(), learner.velocity


def _loss_and_slope(outputs: Tensor, y: Tensor, sample_weights: Tensor | None) -> tuple[Tensor, Tensor]:
    """Return the losses (runs, nodes) and their gradient by the outputs (models, samples, classes)."""
    targets, batch_size = y.reshape(len(outputs), -1, 1), y.shape[2]
    if y.is_floating_point():
        errors = outputs - targets
        return errors.square().view(y.shape).mean(2) / 2, errors / batch_size
    scores = outputs.log_softmax(2)
    losses, slope = -scores.gather(2, targets), torch.zeros_like(scores)
    if sample_weights is None:
        slope.scatter_(2, targets, -1.0 / batch_size)
    else:
        weights = sample_weights.reshape(targets.shape)
        losses *= weights
        slope.scatter_(2, targets, weights / -batch_size)
    return losses.view(y.shape).mean(2), torch._log_softmax_backward_data(slope, scores, 2, scores.dtype)


def _next(learners: Sequence[Learner], models: Tensor) -> tuple[Tensor, Tensor]:
    """Return the gradients (learners, d) and losses (learners,) on the next batch of each."""
    x, y = (torch.stack(parts)[None] for parts in zip(*(each.batch() for each in learners), strict=True))
    class_weights = learners[0].task.weight_tensor
    sample_weights = None if class_weights is None else class_weights.to(models)[y]
    gradients, losses = Layers(learners[0].module).gradients(models, x, y, sample_weights)
    return gradients[0], losses[0]


def _count(learners: Sequence[Learner], steps: int, losses: Tensor) -> None:
    for learner, loss in zip(learners, losses.tolist(), strict=True):
        learner.steps += steps
        learner.last_loss = loss
