"""Attack a Trainer on real ranks with `AttackedDDP`: `python -m benchmarks.lightning.attacked`.

The task is `digits`, and rank 0 attacks. `monitored_mean` is the rule of "auto" without its test for a lasting bias.
"""

import argparse
import os
from dataclasses import replace
from functools import partial
from typing import Any

import torch
from lightning.pytorch import Callback, LightningModule, Trainer
from lightning.pytorch.plugins.environments import LightningEnvironment
from lightning.pytorch.strategies import DDPStrategy
from torch import Tensor

import byzflow
from benchmarks.lightning.accuracy import print_header, print_row
from benchmarks.lightning.faults import add_trigger, measure_trigger
from benchmarks.lightning.real_ranks import run_on_ranks
from benchmarks.lightning.simulation import Outcome
from benchmarks.lightning.tasks import TASKS, Samples, Task
from byzflow_lightning import AttackedDDP, RobustDDP

BACKDOOR = "trigger in 1 of 4"
ATTACKS: dict[str, dict[str, Any]] = {
    "none": {},
    "ipm(tau=10)": {"attack": "ipm(tau=10)"},
    "alie(z=1.5)": {"attack": "alie(z=1.5)"},
    BACKDOOR: {"poison": partial(add_trigger, share=1 / 4)},
}
PLAIN = "plain DDP"
AGGREGATORS = (PLAIN, "monitored_mean", "auto")


class TaskModule(LightningModule):
    def __init__(self, task: Task) -> None:
        super().__init__()
        self.task = task
        self.model = task.create_model(0)

    def training_step(self, batch: Samples) -> Tensor:
        return self.task.compute_loss(self.model(batch[0]), batch[1])

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return self.task.create_optimizer(self.model)


def fit_rank(task: Task, spec: str, attack: str, rank: int) -> Outcome:
    os.environ["LOCAL_RANK"] = str(rank)  # so Lightning starts no processes
    callbacks: list[Callback] = []
    if ATTACKS[attack]:
        callbacks.append(AttackedDDP(ranks=[0], **ATTACKS[attack]))
    if spec != PLAIN:
        callbacks.append(RobustDDP(spec, f=task.f, exchangeable=True if spec == "auto" else None))
    module = TaskModule(task)
    Trainer(
        accelerator="cpu",
        devices=task.ranks,
        strategy=DDPStrategy(cluster_environment=LightningEnvironment()),
        callbacks=callbacks,
        max_epochs=1,
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        enable_model_summary=False,
        use_distributed_sampler=False,
    ).fit(module, torch.utils.data.DataLoader(list(task.draw_batches(0, rank)), batch_size=None))  # type: ignore[arg-type]
    suspects = None
    if spec != PLAIN and rank == 0:
        suspects = byzflow.make_verdict(callbacks[-1]).suspects
    success = measure_trigger(module.model, task.load_data()[1])
    return Outcome(*task.evaluate_model(module.model), [], suspects, trigger_success=success)


def format_outcome(outcome: Outcome) -> str:
    text = f"accuracy {outcome.metric:.0%}, trigger {outcome.trigger_success:.0%}"
    return f"{text}, suspects: {', '.join(name.partition(' (')[0] for name in outcome.suspects or ()) or 'none'}"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--steps", type=int, choices=range(1, 10_001), default=100, metavar="N")
    task = replace(TASKS["digits"], steps=parser.parse_args().steps)
    torch.set_num_threads(1)
    print_header("attack", *(f"`{spec}`" for spec in AGGREGATORS))
    for attack in ATTACKS:
        outcomes = [
            run_on_ranks(task, partial(fit_rank, task, spec, attack), range(task.ranks)) for spec in AGGREGATORS
        ]
        print_row(attack, *map(format_outcome, outcomes))


if __name__ == "__main__":
    main()
