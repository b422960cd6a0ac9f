"""The cost of an aggregator in validation loss, with healthy ranks and with a faulty one.

    python -m benchmarks.lightning.bad_gpu                          # 4 and 8 ranks, 4 seeds: about 12 minutes on one core
    python -m benchmarks.lightning.bad_gpu --ranks 4 --seeds 1 --scenarios NaN garbage --json FILE

One process computes the gradients of all ranks of `benchmarks.lightning.small_gpt`, and aggregates them as `RobustReducer` does,
with f = 1. Each training is compared with its baseline: the plain mean of the healthy ranks, with the same seed.
"""

from __future__ import annotations

import argparse
import json
import math
import statistics
from collections.abc import Callable, Iterator
from dataclasses import asdict, dataclass
from functools import cache
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from benchmarks.lightning import small_gpt
from byzflow.aggregation.participation import DEFAULT, aggregate_round, resolve_aggregator

AGGREGATORS = (DEFAULT, "accidents")
Fault = Callable[[Tensor, torch.Generator], Tensor]
Adam = tuple[float, float] | None
"""The first beta and the learning rate, in place of those of `small_gpt`."""


@dataclass(frozen=True)
class Scenario:
    """The data of the ranks, and the fault of rank 0 in each step."""

    text: small_gpt.Text = "code"
    """The text of rank 0. The others read code."""
    unequal: bool = False
    fault: Fault | None = None

    @property
    def is_faulty(self) -> bool:
        """Whether rank 0 is left out of the baseline."""
        return self.fault is not None or self.text == "random"

    def draw_batches(self, seed: int, rank: int) -> Iterator[small_gpt.Batch]:
        """Yield the batches of a rank."""
        return small_gpt.draw_batches(seed, rank, "code" if rank else self.text, unequal=self.unequal)


def draw_garbage(gradient: Tensor, generator: torch.Generator) -> Tensor:
    """Return noise that is 2 to 2,000 times as long as the gradient."""
    noise = torch.randn(gradient.shape, generator=generator)
    return noise * (gradient.norm() / noise.norm() * 2 * 1000 ** float(torch.rand((), generator=generator)))


SCENARIOS = {
    "equal batches": Scenario(),
    "unequal numbers of tokens": Scenario(unequal=True),
    "another kind of text": Scenario(text="prose"),
    "NaN": Scenario(fault=lambda gradient, _: gradient * math.nan),
    "garbage": Scenario(fault=draw_garbage),
    "reversed gradient": Scenario(fault=lambda gradient, _: -gradient),
    "reversed, 4 times as long": Scenario(fault=lambda gradient, _: -4 * gradient),
    "corrupt shard": Scenario(text="random"),
}


@dataclass(frozen=True)
class Comparison:
    """One aggregator in one scenario, with a value for each seed."""

    scenario: str
    ranks: int
    aggregator: str
    losses: list[float]
    baseline_losses: list[float]
    exact_shares: list[float]
    """The share of steps in which the result was the mean of the healthy ranks."""

    def format_cell(self) -> str:
        """Return the loss over the baseline, its standard error, and the share of exact steps."""
        excess = [100 * (loss / baseline - 1) for loss, baseline in zip(self.losses, self.baseline_losses, strict=True)]
        error = f" ± {statistics.stdev(excess) / math.sqrt(len(excess)):.1f}" if excess[1:] else ""
        return f"{statistics.mean(excess):+z.1f}{error} ({100 * statistics.mean(self.exact_shares):.1f})"


def train(
    aggregator: str, scenario: Scenario, ranks: range, seed: int, steps: int, adam: Adam = None
) -> tuple[small_gpt.SmallGPT, float]:
    """Return the trained model, and the share of steps in which the result was the mean of the healthy ranks."""
    f = 0 if aggregator == "mean" else 1
    operator, model = resolve_aggregator(aggregator, f), small_gpt.SmallGPT(seed)
    optimizer, schedule = small_gpt.make_optimizer(model, steps)
    if adam is not None:
        group = optimizer.param_groups[0]
        group.update(betas=(adam[0], group["betas"][1]), lr=group["lr"] * adam[1] / small_gpt.LR)
        schedule.base_lrs = [adam[1]]
    loaders, generator = [scenario.draw_batches(seed, rank) for rank in ranks], torch.Generator().manual_seed(seed)
    is_healthy = torch.tensor([rank > 0 or not scenario.is_faulty for rank in ranks], dtype=torch.float64)
    exact_steps, state = 0, dict[str, Any]()
    for _ in range(steps):
        gradients = small_gpt.compute_rank_gradients(model, [next(loader) for loader in loaders])
        if scenario.fault is not None:
            gradients[0] = scenario.fault(gradients[0], generator)
        result = aggregate_round(operator, gradients, f=f, extras=state)
        state = dict(result.state)
        assert result.weights is not None
        exact_steps += torch.allclose(result.weights, is_healthy / is_healthy.sum(), rtol=0, atol=1e-12)
        small_gpt.set_gradient(model, result.value)
        torch.nn.utils.clip_grad_norm_(model.parameters(), small_gpt.MAX_GRAD_NORM, foreach=True)
        optimizer.step()
        schedule.step()
    return model, exact_steps / steps


@cache
def compute_baseline_loss(scenario: Scenario, ranks: range, seed: int, steps: int) -> float:
    """Return the validation loss with the plain mean."""
    return small_gpt.compute_validation_loss(train("mean", scenario, ranks, seed, steps)[0])


def compare(name: str, ranks: int, aggregator: str, seeds: int, steps: int, adam: Adam = None) -> Comparison:
    """Train with an aggregator and with the baseline, for each seed."""
    scenario = SCENARIOS[name]
    healthy = (Scenario(), range(1, ranks)) if scenario.is_faulty else (scenario, range(ranks))
    runs = [train(aggregator, scenario, range(ranks), seed, steps, adam) for seed in range(seeds)]
    losses = [small_gpt.compute_validation_loss(model) for model, _ in runs]
    baseline_losses = [compute_baseline_loss(*healthy, seed, steps) for seed in range(seeds)]
    return Comparison(name, ranks, aggregator, losses, baseline_losses, [share for _, share in runs])


def main() -> None:
    """Print the table row by row, and write the JSON."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--ranks", type=int, nargs="+", default=[4, 8])
    parser.add_argument("--scenarios", nargs="+", choices=SCENARIOS, default=list(SCENARIOS))
    parser.add_argument("--aggregators", nargs="+", default=AGGREGATORS)
    parser.add_argument("--seeds", type=int, default=4)
    parser.add_argument("--steps", type=int, default=300)
    parser.add_argument("--adam", type=float, nargs=2, metavar=("BETA1", "LR"), help="for all but the baseline")
    parser.add_argument("--json", type=Path, help="write the losses of all seeds to this file")
    arguments = parser.parse_args()
    if min(arguments.ranks) < 3 or min(arguments.seeds, arguments.steps) < 1:
        parser.error("--ranks must be at least 3, and --seeds and --steps at least 1")
    if arguments.adam and not (0 <= arguments.adam[0] < 1 and arguments.adam[1] > 0):
        parser.error(f"--adam needs 0 <= BETA1 < 1 and LR > 0, got {arguments.adam}")
    torch.set_num_threads(1)
    columns = [(ranks, aggregator) for ranks in arguments.ranks for aggregator in arguments.aggregators]
    headings = [f"{ranks} ranks, `{aggregator}`".replace("|", r"\|") for ranks, aggregator in columns]
    print("Loss over the baseline in %, ± its standard error (% of steps that are the mean of the healthy ranks)\n")
    print(f"| scenario | {' | '.join(headings)} |\n|---|{'---:|' * len(columns)}")
    comparisons, options = [], (arguments.seeds, arguments.steps, arguments.adam)
    for name in arguments.scenarios:
        row = [compare(name, ranks, aggregator, *options) for ranks, aggregator in columns]
        print(f"| {name} | {' | '.join(comparison.format_cell() for comparison in row)} |", flush=True)
        comparisons += row
        if arguments.json:
            arguments.json.write_text(json.dumps([asdict(comparison) for comparison in comparisons], indent=1))


if __name__ == "__main__":
    main()
