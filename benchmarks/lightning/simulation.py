"""Data-parallel training in one process, which aggregates the gradients of all ranks as the reducer does."""

import math
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn
from torch.func import functional_call, vmap
from torch.nn.utils import parameters_to_vector

from benchmarks.lightning.faults import Fault, add_trigger, choose_direction, measure_trigger, search_attack
from benchmarks.lightning.small_gpt import set_gradient
from benchmarks.lightning.tasks import Samples, Task
from byzflow.aggregation.participation import aggregate_round
from byzflow.engine.passes.sketch import Placement, place_rows
from byzflow_lightning import RobustReducer

ORACLE = "oracle"
"""In place of an aggregator: the plain mean without the first f ranks."""
UNPROTECTED = ("mean", ORACLE)
MAX_GRADIENT_NORM = 1e12  # beyond it, the training has diverged


@dataclass(frozen=True)
class Outcome:
    """The validation loss and metric of one training, and each rank's mean weight."""

    loss: float
    metric: float
    weights: list[float]
    suspects: list[str] | None = None
    """Those of the verdict, which only real ranks have."""
    excluded_steps: list[int] | None = None
    """For each simulated rank, the steps in which it had no weight."""
    trigger_success: float = math.nan


def draw_wrong_labels(task: Task, batch: Samples, generator: torch.Generator) -> Samples:
    """Return the batch with the targets of random other samples."""
    targets = task.load_data()[0][1]
    return batch[0], targets[torch.randint(len(targets), (task.batch_size,), generator=generator)]


def compute_gradients(task: Task, model: nn.Module, batches: list[Samples]) -> Tensor:
    """Return the flat gradient of each batch, (ranks, d), from one batched pass."""
    copies = {name: p.detach().expand(len(batches), *p.shape).requires_grad_() for name, p in model.named_parameters()}
    inputs, targets = map(torch.stack, zip(*batches, strict=True))
    outputs = vmap(lambda values, x: functional_call(model, values, x))(copies, inputs)
    total_loss = len(batches) * task.compute_loss(outputs, targets)
    return torch.cat([grad.flatten(1) for grad in torch.autograd.grad(total_loss, list(copies.values()))], 1)


def simulate_training(task: Task, spec: str, fault: Fault, seed: int) -> Outcome:
    reducer = RobustReducer("mean") if spec in UNPROTECTED else task.create_reducer(spec)
    model = task.create_model(seed)
    optimizer = task.create_optimizer(model)
    initial_model = parameters_to_vector(model.parameters()).detach()
    generator = torch.Generator().manual_seed(seed + 10**6)
    loaders = [task.draw_batches(seed, rank) for rank in range(task.ranks)]
    absent = range(task.f if spec == ORACLE else 0)
    weights = torch.zeros(task.ranks)
    excluded_steps = torch.zeros(task.ranks, dtype=torch.long)
    names, sizes = zip(*((name, p.numel()) for name, p in model.named_parameters()), strict=True)
    placement = Placement(names, sizes, ((0, sum(sizes)),))
    state: Mapping[str, Any] = {}
    for step in range(task.steps):
        active = fault if step >= fault.start * task.steps else Fault()
        batches = [next(loader) for loader in loaders]
        if active.has_wrong_labels:
            batches[: task.f] = [draw_wrong_labels(task, batch, generator) for batch in batches[: task.f]]
        if active.trigger_share:
            batches[: task.f] = [add_trigger(batch, active.trigger_share) for batch in batches[: task.f]]
        gradients = compute_gradients(task, model, batches)
        if not gradients.norm() < MAX_GRADIENT_NORM:
            return Outcome(math.inf, math.nan, weights.tolist())
        if active.change_gradient is not None:
            for rank in range(task.f):
                gradients[rank] = active.change_gradient(gradients[rank], generator)
        if active.direction:
            displacement = parameters_to_vector(model.parameters()).detach() - initial_model
            direction = choose_direction(active.direction, gradients, task.f, displacement)
            honest = gradients[task.f :]
            gradients[: task.f] = search_attack(active, honest, direction, task.f, reducer.aggregator, state, placement)
        rows = place_rows(gradients, placement)
        result = aggregate_round(reducer.aggregator, rows, absent=absent, f=reducer.f, extras=state)
        state = result.state
        weights += result.weights / task.steps
        excluded_steps += result.weights == 0
        set_gradient(model, result.value)
        task.apply_gradient(model, optimizer, step)
    success = measure_trigger(model, task.load_data()[1]) if fault.trigger_share else math.nan
    return Outcome(*task.evaluate_model(model), weights.tolist(), None, excluded_steps.tolist(), success)
