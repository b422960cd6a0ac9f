"""Gossip of two large models with Adam, through `GossipTraining`: `python -m benchmarks.graphs.large`."""

from __future__ import annotations

import argparse
import logging
from collections.abc import Sequence

import numpy as np
import torch
from lightning.pytorch import LightningModule
from torch import Tensor, nn
from torch.utils.data import DataLoader, TensorDataset

from benchmarks.backdoors.tasks import load_fashion
from benchmarks.experiments import written
from benchmarks.graphs.__main__ import PAGE
from benchmarks.verdicts.large import BATCH_SIZE, MODELS, draw_site
from byzflow import AttackNode, LearnerNode
from byzflow.federation import Reports
from byzflow_lightning import GossipTraining

HONEST, TOPOLOGY, ALPHA, ROUNDS, STEPS, LR, TEST_SAMPLES = 7, "k_regular:4", 0.5, 20, 4, 0.001, 500
RULES = ("gossip", "clamped_gossip", "ios")
ATTACKS = ("", "one_answer(target=1)")


class Classifier(LightningModule):
    def __init__(self, net: nn.Module) -> None:
        super().__init__()
        self.net = net

    def forward(self, x: Tensor) -> Tensor:
        scores: Tensor = self.net(x)
        return scores

    def training_step(self, batch: Sequence[Tensor], batch_idx: int) -> Tensor:
        return nn.functional.cross_entropy(self(batch[0]), batch[1])

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.Adam(self.parameters(), LR, fused=True)


def measure_accuracy(images: Sequence[Tensor], model_name: str, rule: str, attack: str) -> float:
    """Return the mean accuracy of the honest nodes, in per cent. The attacker is a further node."""
    torch.manual_seed(0)
    random = np.random.default_rng(0)
    x, y = images[0][TEST_SAMPLES:], images[1][TEST_SAMPLES:]
    module = Classifier(MODELS[model_name]())
    sites = [draw_site(x, y, ALPHA, random) for _ in range(HONEST + 1)]
    loaders = [DataLoader(TensorDataset(*site), BATCH_SIZE, shuffle=True) for site in sites]
    attackers = []
    if attack:
        learner = LearnerNode(Classifier(MODELS[model_name]()), loaders.pop(), local_steps=STEPS)
        learner.adopt(nn.utils.parameters_to_vector(module.parameters()).detach())
        attackers.append(AttackNode(attack, learner))
    test = DataLoader(TensorDataset(images[0][:TEST_SAMPLES], images[1][:TEST_SAMPLES]), TEST_SAMPLES)
    f = None if rule == "gossip" else 1
    reports = Reports(evaluate_every=ROUNDS, audit=False)
    training = GossipTraining(
        module, loaders, TOPOLOGY, rule, f, steps=STEPS, trainer={}, test=test, attackers=attackers, reports=reports
    )
    last = training.train(ROUNDS)[-1]
    if fault := last.fault():
        raise RuntimeError(fault)
    return 100 * last.metrics["accuracy"]


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.graphs.large", description=__doc__)
    parser.add_argument("--write", action="store_true", help="write the table into benchmarks/results")
    options = parser.parse_args(arguments)
    logging.disable(logging.WARNING)
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)
    images = load_fashion()
    lines = [f"| model | attack | {' | '.join(f'`{rule}`' for rule in RULES)} |", "| --- " * (2 + len(RULES)) + "|"]
    for model_name in MODELS:
        for attack in ATTACKS:
            cells = [f"{measure_accuracy(images, model_name, rule, attack):.1f}" for rule in RULES]
            lines.append(f"| {model_name} | {f'`{attack}`' if attack else 'none'} | {' | '.join(cells)} |")
            print(lines[-1], flush=True)
    if options.write:
        PAGE.write_text(written(PAGE.read_text(encoding="utf-8"), "large", "\n".join(lines)), encoding="utf-8")


if __name__ == "__main__":
    main()
