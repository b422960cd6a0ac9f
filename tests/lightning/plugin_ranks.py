"""Scenarios in which each rank's gradients are the updates of one sender in `third_party`."""

from dataclasses import dataclass
from unittest import mock

import lightning
import torch
import torch.distributed as dist
from torch.distributed.fsdp import fully_shard

from byzflow.errors import SpecError
from byzflow_lightning import RobustDDP, RobustReducer
from byzflow_lightning.reducer import reducer_rule
from tests.lightning.rank_training import QUIET_OPTIONS
from tests.operators.third_party import SIZE, Peaks, make_updates


class Dot(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.weight = torch.nn.Parameter(torch.zeros(SIZE))
        self.aggregates = []

    def forward(self, update):
        return self.weight @ update

    def training_step(self, update):
        return self(update)

    def on_before_optimizer_step(self, optimizer):
        if self.weight.grad is not None:
            self.aggregates.append(self.weight.grad.clone())

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.1)


def run_ddp(operator, options):
    """Return the aggregate of each step, or the error before the first."""
    module = Dot()
    settings = {"accelerator": "cpu", "devices": dist.get_world_size(), "strategy": "ddp", "max_epochs": 1}
    try:
        trainer = lightning.Trainer(callbacks=[RobustDDP(operator, **options)], **QUIET_OPTIONS | settings)
        trainer.fit(module, iter(make_updates()[:, dist.get_rank()]))
    except SpecError as error:
        assert not module.aggregates
        return error
    return torch.stack(module.aggregates)


def run_fsdp(operator, options):
    module = fully_shard(Dot())
    try:
        RobustReducer(operator, **options).attach(module)
    except SpecError as error:
        return error
    aggregates = []
    for update in make_updates()[:, dist.get_rank()]:
        module.zero_grad()
        module(update).backward()
        aggregates.append(module.weight.grad.full_tensor())
    return torch.stack(aggregates)


@dataclass(frozen=True)
class Late(Peaks):
    name = "late"

    def weights(self, gram, *, round=0):
        return super().weights(gram) if round >= 2 else gram.mean_of(range(gram.n))


def collect_late_warnings():
    with mock.patch.object(reducer_rule.log, "warning") as warn:
        run_ddp(Late(f=1), {})
    return [call.args[1] for call in warn.call_args_list if "such step" in call.args[0]]
