"""Run by `tests.lightning.ranks`: the last rank of a training attacks in another way in each step."""

import json
import time
from collections import Counter
from pathlib import Path
from random import Random
from typing import Any

import torch
import torch.distributed as dist
from lightning.pytorch.callbacks import EarlyStopping
from torch import Tensor

from byzflow_lightning import RobustDDP
from tests.lightning.model import Net
from tests.lightning.rank_training import build_seeded, fit_on_ranks, get_rank, get_world_size

DATA_ATTACKS = ("batch of 1e30", "batch of NaN", "wrong labels", "empty batch")
GRADIENT_ATTACKS = ("reversed", "1e30", "NaN", "Inf in one place", "none", "the last one again", "zeros")
OTHER_ATTACKS = ("error", "wish to stop", "false loss", "false statistics", "late", "honest")


class NetWithAttackingRank(Net):
    """Is honest on all ranks but the last one."""

    def __init__(self, seed: int) -> None:
        super().__init__(norm=True)
        self.random, self.attempts, self.attack = Random(seed), Counter[str](), ""
        self.earlier: list[Tensor] = []

    def training_step(self, batch: Any, index: int) -> Tensor:
        x, y = batch
        if get_rank() == get_world_size() - 1:
            self.attack = self.random.choice((*DATA_ATTACKS, *GRADIENT_ATTACKS, *OTHER_ATTACKS))
            self.attempts[self.attack] += 1
        match self.attack:
            case "batch of 1e30":
                x = x * 1e30
            case "batch of NaN":
                x = x * torch.nan
            case "wrong labels":
                y = (y + 1) % 4
            case "empty batch":
                x, y = x[:0], y[:0]
            case "error":
                raise RuntimeError("\x1b[2J" + "x" * 10_000)
            case "wish to stop":
                self.trainer.should_stop = True
            case "false statistics":
                self.norm.running_mean.fill_(1e30)  # type: ignore[operator,union-attr]
                self.norm.running_var.fill_(-1.0)  # type: ignore[operator,union-attr]
            case "late":
                time.sleep(0.05)
        loss = super().training_step((x, y), index)
        logged_loss = self.random.choice((torch.nan, 1e30, -1e30)) if self.attack == "false loss" else loss.detach()
        self.log("loss", logged_loss, on_step=False, on_epoch=True)
        return loss

    def on_after_backward(self) -> None:
        if get_rank() != get_world_size() - 1:
            return
        grads = [p.grad for p in self.parameters() if p.grad is not None]
        for place, grad in enumerate(grads):
            match self.attack:
                case "reversed":
                    grad.mul_(-self.random.choice((1, 100)))
                case "1e30" | "NaN":
                    grad.fill_(float(self.attack))
                case "Inf in one place":
                    grad.view(-1)[0] = torch.inf
                case "zeros":
                    grad.zero_()
                case "the last one again" if self.earlier:
                    grad.copy_(self.earlier[place])
        self.earlier = [grad.clone() for grad in grads]
        if self.attack == "none":
            for p in self.parameters():
                p.grad = None


def main(arguments: list[str]) -> None:
    """Train once for each seed, and write the attempts and the broken promises to a file. Honest ranks judge."""
    file, *seeds = arguments
    attempts, violations = Counter[str](), list[str]()
    for seed in map(int, seeds):
        module = build_seeded(lambda seed=seed: NetWithAttackingRank(seed))  # type: ignore[misc]
        stopping = EarlyStopping("robust/loss", patience=2, check_on_train_epoch_end=True)
        trainer = fit_on_ranks(module, {}, {"max_epochs": 6}, RobustDDP(f=1), stopping)
        state = [values.tolist() for values in (*module.parameters(), *module.buffers())]
        rank_reports: list[Any] = [None] * get_world_size()
        dist.all_gather_object(rank_reports, [state, module.accuracy(), trainer.global_step, module.attempts])
        *honest, (_, _, _, rank_attempts) = rank_reports
        attempts += rank_attempts
        states, accuracies, steps, _ = zip(*honest, strict=True)
        for holds, promise in (
            (all(values == states[0] for values in states), "the honest ranks' models differ"),
            (min(accuracies) > 0.9, f"accuracy {min(accuracies):.2f}"),
            (set(steps) == {30}, f"{steps} of 30 steps"),
        ):
            if not holds:
                violations.append(f"seed {seed}: {promise}")
    if get_rank() == 0:
        Path(file).write_text(json.dumps([attempts, violations]))
