"""Gradients of many small networks as one computation. They are equal to those of autograd, up to rounding."""

import asyncio
from collections.abc import Iterator, Sequence

import torch
from torch import Tensor, nn

from byzflow.common import torch_internals
from byzflow.common.blocking import find_running_loop
from byzflow.learning.learner import Learner
from byzflow.learning.optimizer import update_running_mean
from byzflow.learning.steps.placement import move_batch
from byzflow.learning.task import Task
from byzflow.upgrade.states import RemovedPart

STACKABLE_MODELS = ("softmax", "mlp", "fc_mnist")
"""Models of linear layers with ReLU between them, so small that many at once take less time than one by one."""
UnstackedGroup = RemovedPart
"""The pickle of a configured `LearnerNode` of 0.16 may name it."""


class LearnerGroup:
    """Learners of one small model and of equal settings in this process, whose equal steps are computed at once.

    Each learner requests its own vector. The computation begins at the next turn of the event loop.
    """

    def __init__(self, momentum: float = 0.0) -> None:
        """Set the worker momentum, with which gradients become running means."""
        self.momentum = momentum
        self._pending: list[tuple[Learner, int, asyncio.Future[Tensor]]] = []

    def gradient(self, learner: Learner) -> asyncio.Future[Tensor] | Tensor:
        """Return the result of `learner.gradient()`, or of `learner.mean_gradient(momentum)`.

        In an event loop it comes later, and has to be awaited.
        """
        return self.update(learner, 0)

    def update(self, learner: Learner, steps: int) -> asyncio.Future[Tensor] | Tensor:
        """Return the result of `learner.update(steps)`, as `gradient` does."""
        loop = find_running_loop()
        if loop is None or not self.can_join(learner):
            return self._compute_alone(learner, steps)
        if not self._pending:
            loop.call_soon(self._compute_pending)
        self._pending.append((learner, steps, loop.create_future()))
        return self._pending[-1][2]

    def _compute_pending(self) -> None:
        pending, self._pending = self._pending, []
        groups: dict[tuple[int, int | None, Task, torch.device], list[tuple[Learner, asyncio.Future[Tensor]]]] = {}
        for learner, steps, future in pending:
            key = (steps, getattr(learner.batches, "size", None), learner.task, learner.device)
            groups.setdefault(key, []).append((learner, future))
        for (steps, *_), group in groups.items():
            learners = [learner for learner, _ in group]
            positions = [(learner.batches.epoch, learner.batches.position) for learner in learners]
            results = self._compute_updates(learners, steps) if steps else self._compute_gradients(learners)
            for k, (learner, future) in enumerate(group):
                if future.cancelled():
                    continue
                if results is not None:
                    future.set_result(results[k])
                    continue
                try:
                    learner.batches.seek(*positions[k])
                    future.set_result(self._compute_alone(learner, steps))
                except Exception as error:
                    future.set_exception(error)

    @staticmethod
    def can_join(learner: Learner) -> bool:
        """Return whether a learner can join a stack: it uses its task's loss, and an optimiser step that stacks."""
        return learner.criterion is None and learner.make_optimizer is None and learner.optimizer_step.can_stack

    def _compute_alone(self, learner: Learner, steps: int) -> Tensor:
        if steps:
            return learner.update(steps)
        return learner.mean_gradient(self.momentum) if self.momentum else learner.gradient()

    def _compute_gradients(self, learners: Sequence[Learner]) -> Sequence[Tensor] | None:
        """Return the gradient of each learner; None if one holds NaN or Inf."""
        models = [learner.model.get() for learner in learners]
        all_equal = all(torch.equal(models[0], model) for model in models[1:])
        grads, losses = _compute_next_gradients(learners, models[0][None] if all_equal else torch.stack(models))
        if not bool((grads.sum() + losses.sum()).isfinite()):
            return None
        if self.momentum:
            means = [learner.mean for learner in learners if learner.mean is not None]
            if means and len(means) < len(learners):
                return None
            grads = update_running_mean(grads, torch.stack(means) if means else None, self.momentum)
            for learner, mean in zip(learners, grads, strict=True):
                learner.mean = mean
        _record_steps(learners, 1, losses)
        return grads.unbind()

    def _compute_updates(self, learners: Sequence[Learner], steps: int) -> Sequence[Tensor] | None:
        """Return the update of each learner; None if one holds NaN or Inf."""
        losses: list[Tensor] = []

        def gradients(models: Tensor) -> Tensor:
            grads, loss = _compute_next_gradients(learners, models)
            losses.append(loss)
            return grads

        start = torch.stack([learner.model.get() for learner in learners])
        changes = learners[0].optimizer_step.compute_update(gradients, start, steps)
        if not bool((changes.sum() + torch.stack(losses).sum()).isfinite()):
            return None
        _record_steps(learners, steps, losses[-1])
        return changes.unbind()


def _split_parameters(module: nn.Module, models: Tensor) -> Iterator[tuple[Tensor, Tensor]]:
    """Yield the weights (models, out, in) and biases (models, 1, out) of each linear layer."""
    start = 0
    for layer in module.modules():
        if isinstance(layer, nn.Linear):
            middle = start + layer.out_features * layer.in_features
            end = middle + layer.out_features
            yield models[:, start:middle].view(-1, layer.out_features, layer.in_features), models[:, None, middle:end]
            start = end


def _compute_loss_and_output_grad(outputs: Tensor, y: Tensor, sample_weights: Tensor | None) -> tuple[Tensor, Tensor]:
    """Return the losses of `Task.loss` (learners,) and their gradient by the outputs (models, samples, classes).

    y and the weights of its classes are (learners, batch). Floating y are of a regression.
    """
    targets, batch_size = y.reshape(len(outputs), -1, 1), y.shape[1]
    if y.is_floating_point():
        errors = outputs - targets
        return errors.square().view(y.shape).mean(1) / 2, errors / batch_size
    scores = outputs.log_softmax(2)
    losses, output_grad = -scores.gather(2, targets), torch.zeros_like(scores)
    if sample_weights is None:
        output_grad.scatter_(2, targets, -1.0 / batch_size)
    else:
        weights = sample_weights.reshape(targets.shape)
        losses *= weights
        output_grad.scatter_(2, targets, weights / -batch_size)
    return losses.view(y.shape).mean(1), torch_internals.backpropagate_log_softmax(output_grad, scores, 2)


@torch.no_grad()
def _compute_next_gradients(learners: Sequence[Learner], models: Tensor) -> tuple[Tensor, Tensor]:
    """Return the gradients (learners, d) and losses (learners,) on the next batch of each learner.

    There is one model (d,) for all learners, or one for each.
    """
    batches = zip(*(learner.draw_batch() for learner in learners), strict=True)
    x, y = (move_batch(torch.stack(parts), models.device) for parts in batches)  # one copy for all learners
    class_weights = learners[0].task.weight_tensor
    sample_weights = None if class_weights is None else class_weights.to(models)[y]
    layers = list(_split_parameters(learners[0].module, models))
    activations = [x.reshape(len(models), -1, layers[0][0].shape[2])]
    for weights, bias in layers:
        activations.append(torch.baddbmm(bias, activations[-1], weights.mT))
        if len(activations) <= len(layers):
            activations[-1].relu_()
    losses, output_grad = _compute_loss_and_output_grad(activations.pop(), y, sample_weights)
    parts: list[Tensor] = []
    shape = (*y.shape[:2], -1)
    for (weights, _), inputs in zip(reversed(layers), reversed(activations), strict=True):
        node_grads, node_inputs = output_grad.view(shape), inputs.view(shape)
        parts += [node_grads.sum(1), (node_grads.mT @ node_inputs).flatten(1)]
        if inputs is not activations[0]:
            output_grad = (output_grad @ weights).mul_(inputs > 0)
    return torch.cat(parts[::-1], 1), losses


def _record_steps(learners: Sequence[Learner], steps: int, losses: Tensor) -> None:
    for learner, loss in zip(learners, losses.tolist(), strict=True):
        learner.steps += steps
        learner.last_loss = loss
