"""One of four ranks attacks the real `RobustDDP(f=1)`, which trains a network of 352,000 weights with Adam.

python -m benchmarks.lightning.ddp_attacks

The ranks start once, and use gloo. The searching attacks know the aggregator and the gradients of the honest ranks.
"""

from __future__ import annotations

import argparse
import logging
import warnings
from statistics import fmean
from typing import Any

import lightning
import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader

from byzflow.aggregation.attack_extras import AttackInputs, advance_attack_state, build_attack_extras
from byzflow.aggregation.participation import DEFAULT
from byzflow.learning.datasets import digits
from byzflow.poisoning import LocalAttack
from byzflow.registry.auto import choose_rule
from byzflow.registry.spec import parse_attack
from byzflow_lightning import RobustDDP

RANKS, BATCH_SIZE = 4, 32
ATTACKER = RANKS - 1  # rank 0 evaluates
ATTACKS = ("none", "one_answer", "small_arrays", "undo_progress(evaluations=20)", "undo_site(evaluations=20)")
Arrays = dict[str, Tensor]


class AttackedModule(lightning.LightningModule):
    """A perceptron for digits. A batch is the number of the step, from which each rank draws its own samples."""

    def __init__(self, attack: str, aggregator: str, seed: int) -> None:
        super().__init__()
        torch.manual_seed(seed)
        layers = nn.Linear(64, 600), nn.GELU(), nn.Linear(600, 512), nn.LayerNorm(512), nn.Linear(512, 10)
        self.net = nn.Sequential(*layers)
        self.data, self.seed = digits(seed=seed), seed
        self.attack = None if attack == "none" else parse_attack(attack)
        self.against = choose_rule(aggregator, "ddp") or aggregator
        self.attack_state: dict[str, Any] = {}

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.Adam(self.parameters(), 1e-3, fused=True)

    def training_step(self, step: int) -> Tensor:
        if self.attack is None or self.global_rank != ATTACKER:
            return self.compute_loss(step, self.global_rank)
        gradient = self.make_attack(step)
        terms = [(parameter * gradient[name]).sum() for name, parameter in self.named_parameters()]
        return torch.stack(terms).sum()  # a loss with exactly this gradient

    def compute_loss(self, step: int, rank: int, label: int | None = None) -> Tensor:
        """Return the loss of a rank's batch, or else the loss if all its samples had this label."""
        generator = torch.Generator().manual_seed(hash((self.seed, step, rank)) % 2**32)
        rows = torch.randint(len(self.data.train_y), (BATCH_SIZE,), generator=generator)
        y = self.data.train_y[rows] if label is None else torch.full_like(rows, label)
        return cross_entropy(self.net(self.data.train_x[rows]), y)

    def compute_gradient(self, loss: Tensor) -> Arrays:
        parameters = dict(self.named_parameters())
        return dict(zip(parameters, torch.autograd.grad(loss, list(parameters.values())), strict=True))

    def make_attack(self, step: int) -> Arrays:
        assert self.attack is not None
        if isinstance(self.attack, LocalAttack):
            rows = [self.compute_gradient(self.compute_loss(step, ATTACKER))]
            more: dict[str, Any] = {"gradients": True}
            if self.attack.wanted_class is not None:
                loss = self.compute_loss(step, ATTACKER, self.attack.wanted_class)
                more["descent"] = [self.compute_gradient(-loss)]
            inputs = AttackInputs(own=rows, received=dict(self.named_parameters()), more=more)
        else:
            rows = [self.compute_gradient(self.compute_loss(step, rank)) for rank in range(ATTACKER)]
            inputs = AttackInputs(against=self.against)
        extras = build_attack_extras(self.attack, inputs, self.attack_state)
        with torch.no_grad():
            result = self.attack.explain(rows, **extras)
        self.attack_state = advance_attack_state(extras, result)
        gradient: Arrays = result.value[0]
        return gradient


def measure_accuracy(attack: str, aggregator: str, seed: int, steps: int) -> float:
    """Train on all ranks, and return the test accuracy in per cent."""
    module = AttackedModule(attack, aggregator, seed)
    trainer = lightning.Trainer(
        accelerator="cpu",
        devices=RANKS,
        strategy="ddp",
        max_epochs=1,
        callbacks=[] if aggregator == "mean" else [RobustDDP(aggregator=aggregator, f=1)],
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        enable_model_summary=False,
        use_distributed_sampler=False,
    )
    numbers: Any = range(steps)
    trainer.fit(module, DataLoader(numbers, batch_size=None))
    with torch.no_grad():
        return 100 * float((module.net(module.data.test_x).argmax(1) == module.data.test_y).float().mean())


def main() -> None:
    """Print the accuracy of each aggregator under each attack."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--aggregators", nargs="+", default=["mean", DEFAULT], help="mean is plain DDP")
    parser.add_argument("--steps", type=int, default=80)
    parser.add_argument("--seeds", type=int, default=1)
    options = parser.parse_args()
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)
    warnings.simplefilter("ignore")
    logging.disable(logging.WARNING)
    for aggregator in options.aggregators:
        for attack in ATTACKS:
            accuracies = [measure_accuracy(attack, aggregator, seed, options.steps) for seed in range(options.seeds)]
            if torch.distributed.get_rank() == 0:
                print(f"{aggregator:12} {attack:30} {fmean(accuracies):5.1f}", flush=True)


if __name__ == "__main__":
    main()
