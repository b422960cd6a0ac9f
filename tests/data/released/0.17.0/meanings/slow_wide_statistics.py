"""Three healthy ranks with many BatchNorm channels and with totals, in the calls that version 0.9 documented."""

import torch
from torchmetrics import ConfusionMatrix, SumMetric

from byzflow_lightning import RobustDDP

from .lightning_tools import Slope, make_loader, make_trainer
from .tools import program, run_on_ranks

CHANNELS = 8000


class Wide(Slope):
    def __init__(self):
        super().__init__()
        self.norm = torch.nn.BatchNorm1d(CHANNELS, affine=False)
        self.total = SumMetric()
        self.matrix = ConfusionMatrix("binary")

    def training_step(self, batch, index):
        self.norm(batch * torch.linspace(1, 2, CHANNELS))
        return self(batch)

    def validation_step(self, batch, index):
        self.total.update(batch)
        self.matrix.update(batch[:, 0] > 1.2, batch[:, 0] > 1.4)
        self.log("total", self.total)
        self.log("count", float(len(batch)), reduce_fx="sum", sync_dist=True)

    def on_validation_epoch_end(self):
        self.counts = self.matrix.compute()
        self.matrix.reset()


def fit(rank, **options):
    module = Wide()
    ranks = {"strategy": "ddp", "devices": 3, "use_distributed_sampler": False}
    trainer = make_trainer(max_epochs=2, callbacks=[RobustDDP(f=1, **options)], **ranks)
    loader = make_loader([1.0 + 0.1 * (rank + k % 4) for k in range(8)], batch_size=2)
    trainer.fit(module, loader, loader)
    statistics = {name: buffer[::2000] for name, buffer in module.norm.named_buffers() if buffer.ndim}
    metrics = {name: trainer.callback_metrics[name] for name in ("total", "count")}
    return {"w": module.w, "matrix": module.counts, **statistics, **metrics}


@program
def healthy_ranks_with_each_rule():
    settings = {
        "auto": {"aggregator": "auto"},
        "gather": {"aggregator": "auto", "trust": "gather"},
        "default": {},
    }
    return {"ranks": run_on_ranks(lambda rank: {name: fit(rank, **options) for name, options in settings.items()})}
