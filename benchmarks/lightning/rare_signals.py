"""The recall of rare samples in data-parallel training, with healthy ranks and with a faulty one.

    python -m benchmarks.lightning.rare_signals                     # "arc | caf" and "auto": 2 to 3 minutes
    python -m benchmarks.lightning.rare_signals "momentum | median" --tasks tuning --seeds 2 --json FILE

One process computes the gradients of all ranks, and aggregates them as `RobustReducer` does, with f = 1. Most batches
hold no rare sample. The baseline is plain DDP with healthy ranks. Choose a rule on the tuning tasks alone.
"""

import argparse
import json
import math
import statistics
from collections.abc import Callable, Mapping
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any, Literal

import torch
from torch import Tensor
from torch.nn import functional

from benchmarks.lightning.faults import GradientFault, draw_garbage
from byzflow import Aggregation
from byzflow.aggregation.participation import aggregate_round
from byzflow.errors import ByzflowError
from byzflow_lightning import RobustReducer

CHAIN = "arc | caf"
RULES = (CHAIN, "auto")
FEATURES, BATCH_SIZE, TEST_SIZE = 20, 32, 5000
SHIFT = 0.55  # of each feature of a positive sample
TOKEN_EFFECT = 30.0  # on the target of a regression, whose noise is 1
SPIKE_RATIO, SPIKE_PROBABILITY = 1e6, 0.02
FAULTS: dict[str, GradientFault] = {
    "scaled": lambda gradient, _: 100 * gradient,
    "reversed": lambda gradient, _: -gradient,
    "reversed, 4 times as long": lambda gradient, _: -4 * gradient,
    "noise": draw_garbage,
    "NaN": lambda gradient, _: gradient * math.nan,
    "spike": lambda g, generator: g * (SPIKE_RATIO if torch.rand((), generator=generator) < SPIKE_PROBABILITY else 1),
}


@dataclass(frozen=True)
class Task:
    """A linear model or an MLP, and its data. With "token", it is a regression with a feature of the rare samples."""

    share: float
    ranks: int
    optimizer: Literal["Adam", "SGD"]
    lr: float
    hidden: int = 0
    loss: Literal["pos_weight", "focal", "token"] = "pos_weight"

    def __str__(self) -> str:
        model = "MLP" if self.hidden else "linear"
        return f"{model}, {self.loss}, {100 * self.share:g} %, {self.ranks} ranks, {self.optimizer}"

    @property
    def layer_sizes(self) -> list[int]:
        """The sizes of the weights and biases in the flat vector."""
        return [FEATURES * self.hidden, self.hidden, self.hidden, 1] if self.hidden else [FEATURES, 1]

    def draw_samples(self, is_rare: Tensor, generator: torch.Generator) -> tuple[Tensor, Tensor]:
        """Return the features and targets of samples, which are rare where the mask says so."""
        x, labels = torch.randn(*is_rare.shape, FEATURES, generator=generator), is_rare.float()
        if self.loss != "token":
            return x + SHIFT * labels[..., None], labels
        x[..., 0] = 5 * labels
        return x, TOKEN_EFFECT * labels + torch.randn(labels.shape, generator=generator)

    def predict(self, weights: Tensor, x: Tensor) -> Tensor:
        """Return the outputs of n models, (n, d), each for its own samples, (n, samples, FEATURES)."""
        *first, last, bias = weights.split(self.layer_sizes, 1)
        if first:
            x = (x @ first[0].view(len(x), FEATURES, -1) + first[1][:, None]).relu()
        return (x @ last[..., None])[..., 0] + bias

    def compute_losses(self, outputs: Tensor, targets: Tensor) -> Tensor:
        """Return the loss of each sample."""
        if self.loss == "token":
            return (outputs - targets).square()
        losses = functional.binary_cross_entropy_with_logits(outputs, targets, reduction="none")
        if self.loss == "focal":
            return losses * (1 - (-losses).exp()).square() * (0.05 + 0.9 * targets)
        return losses * (1 + targets * (1 / self.share - 2))


TASKS = {
    "tuning": (
        Task(0.005, 4, "Adam", 0.1),
        Task(0.01, 3, "SGD", 0.05),
        Task(0.005, 8, "Adam", 0.01, 16),
        Task(0.002, 4, "Adam", 0.02, 16),
    ),
    "held-out": (
        Task(0.002, 8, "SGD", 0.03),
        Task(0.001, 4, "Adam", 0.03),
        Task(0.02, 3, "Adam", 0.01, 32),
        Task(0.005, 4, "SGD", 0.05, 32),
        Task(0.005, 4, "Adam", 0.01, 32, "focal"),
        Task(0.005, 4, "SGD", 0.05, 0, "token"),
    ),
}


@dataclass(frozen=True)
class Scores:
    """One rule on one task, with a value for each seed. `fault` is that of rank 0, or empty."""

    task: str
    rule: str
    fault: str
    recalls: list[float]
    balanced_accuracies: list[float]


def train(
    task: Task,
    rule: str,
    seed: int,
    steps: int,
    fault: GradientFault | None = None,
    observe: Callable[[Tensor, Aggregation], None] | None = None,
) -> tuple[float, float]:
    """Return the recall and the balanced accuracy. `observe` gets the gradients and the result of each step."""
    f, generator = 0 if rule == "mean" else 1, torch.Generator().manual_seed(seed)
    operator = RobustReducer(rule, f).aggregator
    weights = 0.13 * torch.randn(sum(task.layer_sizes), generator=generator)
    optimizer = getattr(torch.optim, task.optimizer)([weights], lr=task.lr)
    is_rare = torch.rand(steps, task.ranks, BATCH_SIZE, generator=generator) < task.share
    is_rare_in_test = torch.arange(2 * TEST_SIZE)[None] < TEST_SIZE
    batches, test_x = task.draw_samples(is_rare, generator), task.draw_samples(is_rare_in_test, generator)[0]
    state: Mapping[str, Any] = {}
    for step, (x, targets) in enumerate(zip(*batches, strict=True)):
        copies = weights.expand(task.ranks, -1).requires_grad_()
        (gradients,) = torch.autograd.grad(task.compute_losses(task.predict(copies, x), targets).mean(1).sum(), copies)
        if fault is not None:
            gradients[0] = fault(gradients[0], generator)
        if not gradients.isfinite().all(1).any():  # the training has diverged
            break
        result = aggregate_round(operator, gradients, f=f, extras=state, audit=observe is not None)
        if observe is not None:
            observe(gradients, result)
        weights.grad, state = result.value, result.state
        optimizer.param_groups[0]["lr"] = task.lr * (1 - step / steps)
        optimizer.step()
    is_found = task.predict(weights[None], test_x) > (TOKEN_EFFECT / 2 if task.loss == "token" else 0)
    return float(is_found[is_rare_in_test].float().mean()), float((is_found == is_rare_in_test).float().mean())


def measure_scores(task: Task, rule: str, fault: str, seeds: int, steps: int) -> Scores:
    """Train once for each seed."""
    recalls, accuracies = zip(
        *(train(task, rule, seed, steps, FAULTS.get(fault)) for seed in range(seeds)), strict=True
    )
    return Scores(str(task), rule, fault, list(recalls), list(accuracies))


def format_cell(healthy: Scores, faulty: list[Scores]) -> str:
    """Return the recall, its standard error, the balanced accuracy, and that under the worst fault."""
    recalls = healthy.recalls
    error = f" ± {statistics.stdev(recalls) / math.sqrt(len(recalls)):.2f}" if recalls[1:] else ""
    worst = [min(statistics.mean(scores.balanced_accuracies) for scores in faulty)] if faulty else []
    accuracies = ", ".join(f"{value:.2f}" for value in (statistics.mean(healthy.balanced_accuracies), *worst))
    return f"{statistics.mean(recalls):.2f}{error} ({accuracies})"


def main() -> None:
    """Print the table row by row, and write the JSON."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("rules", nargs="*", default=RULES, metavar="RULE")
    parser.add_argument("--tasks", nargs="+", choices=TASKS, default=["held-out"])
    parser.add_argument("--faults", nargs="*", choices=FAULTS, default=list(FAULTS))
    parser.add_argument("--seeds", type=int, default=8)
    parser.add_argument("--fault-seeds", type=int, default=2, help="seeds of each fault")
    parser.add_argument("--steps", type=int, default=300)
    parser.add_argument("--json", type=Path, help="write the scores of all seeds and faults to this file")
    arguments = parser.parse_args()
    if min(arguments.seeds, arguments.fault_seeds, arguments.steps) < 1:
        parser.error("--seeds, --fault-seeds and --steps must be at least 1")
    tasks = [task for name in arguments.tasks for task in TASKS[name]]
    try:
        for rule in arguments.rules:
            RobustReducer(rule, 0 if rule == "mean" else 1).aggregator.check(min(task.ranks for task in tasks))
    except ByzflowError as error:
        parser.error(str(error))
    torch.set_num_threads(1)
    headings = [f"`{rule}`".replace("|", r"\|") for rule in arguments.rules]
    print("Recall with healthy ranks, ± its standard error (balanced accuracy: healthy, and under the worst fault)\n")
    print(f"| task | plain DDP | {' | '.join(headings)} |\n|---|---:|{'---:|' * len(headings)}")
    all_scores, steps = [], arguments.steps
    for task in tasks:
        cells = []
        for rule, faults in [("mean", []), *((rule, arguments.faults) for rule in arguments.rules)]:
            healthy = measure_scores(task, rule, "", arguments.seeds, steps)
            faulty = [measure_scores(task, rule, fault, arguments.fault_seeds, steps) for fault in faults]
            cells.append(format_cell(healthy, faulty))
            all_scores += [healthy, *faulty]
        print(f"| {task} | {' | '.join(cells)} |", flush=True)
        if arguments.json:
            arguments.json.write_text(json.dumps([asdict(scores) for scores in all_scores], indent=1))


if __name__ == "__main__":
    main()
