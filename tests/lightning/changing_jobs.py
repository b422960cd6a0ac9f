"""Run by four ranks: jobs that change their buffers or their trained parameters, or never shuffle anew."""

import lightning.pytorch as pl
import torch
import torch.distributed as dist
from lightning.pytorch.callbacks import BaseFinetuning
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import BatchSampler, DataLoader, DistributedSampler

from byzflow_lightning import RobustDDP, RobustReducer
from tests.lightning.biases import NoiseModule
from tests.lightning.ddp_scenarios import capture_log_lines
from tests.lightning.rank_training import fit_on_ranks, get_rank
from tests.lightning.twins.harness import gather_from_ranks

CONSTANTS = {"gains": torch.arange(1.0, 4), "mask": torch.tensor([0, -torch.inf]), "offsets": -torch.arange(3.0)}
CHANGE_STEP = 40


class Counter(pl.LightningModule):
    """Adds its rank to a buffer in each step, and pools that before the optimizer's step."""

    def __init__(self, names=()):
        super().__init__()
        self.sums = []
        self.net = nn.Sequential(nn.Linear(2, 2), nn.BatchNorm1d(2))
        self.register_buffer("counts", torch.zeros(2))
        for name in names:
            self.register_buffer(name, CONSTANTS[name].clone())

    def training_step(self, batch, index):
        self.counts.fill_(self.global_rank + self.global_step)
        return self.net(batch + 1000 * (self.global_rank == 0)).square().mean()

    def on_before_optimizer_step(self, optimizer):
        dist.all_reduce(self.counts)
        self.sums.append(float(self.counts[0]))

    def train_dataloader(self):
        return DataLoader(torch.randn(4 * 4 * 3, 2), 4)

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.0)


def pool_buffer(ddp):
    """Return the sums, and each rank's running mean."""
    module = Counter()
    fit_on_ranks(module, ddp, {}, RobustDDP())
    return module.sums, gather_from_ranks(module.net[1].running_mean.tolist())


def reorder_buffers(other_ranks):
    """Return whether each rank has the right constants after a training."""
    module = Counter(names=["mask", "offsets", "gains"] if get_rank() in other_ranks else sorted(CONSTANTS))
    fit_on_ranks(module, {}, {}, RobustDDP())
    return gather_from_ranks(all(torch.equal(module.get_buffer(name), value) for name, value in CONSTANTS.items()))


class Unfreezing(BaseFinetuning):
    def freeze_before_training(self, module):
        self.freeze(module.net.first)

    def finetune_function(self, module, epoch, optimizer):
        if epoch == CHANGE_STEP // 10:
            self.unfreeze_and_add_param_group(module.net.first, optimizer)


class FineTuned(NoiseModule):
    def __init__(self):
        super().__init__()
        self.weights = []

    def on_train_batch_end(self, *_):
        self.weights.append(self.trainer.strategy.reducer.audit.weights[3])

    def configure_optimizers(self):
        return torch.optim.SGD([p for p in self.parameters() if p.requires_grad], 0.01)


def fine_tune():
    """Return the biased rank's weight in each step."""
    module = FineTuned()
    fit_on_ranks(module, {}, {"max_epochs": CHANGE_STEP // 10 + 1}, Unfreezing(), RobustDDP())
    return module.weights


class Layer(nn.Linear):
    def forward(self, value, generator):
        return value + sum((p * (1 + torch.randn(p.shape, generator=generator))).sum() for p in self.parameters())


def change_parameters(way):
    """Return the weight of a rank whose gradient is reversed, in each step of an own loop."""
    layers = nn.ModuleList([Layer(8, 8), Layer(8, 8)])
    layers.forward = lambda generator: layers[1](layers[0](torch.zeros(()), generator), generator)
    layers[0].requires_grad_(way in ("freeze", "new optimizer"))
    if way == "FSDP":
        model = nn.Module()
        model.layers, model.forward = layers, layers.forward
        for part in (*layers, model):
            fully_shard(part)
    else:
        model = DistributedDataParallel(layers, find_unused_parameters=True)
    reducer = RobustReducer(exchangeable=True)
    reducer.attach(model, overlap=way == "overlap")
    optimizer = torch.optim.SGD(model.parameters(), 0.0)
    generator = torch.Generator().manual_seed(get_rank())
    weights = []
    for step in range(CHANGE_STEP + 5):
        if step == CHANGE_STEP:
            layers[0].requires_grad_(way != "freeze")
            if way == "new optimizer":
                optimizer = torch.optim.SGD(layers[1].parameters(), 0.0)
        model.zero_grad()
        (model(generator) * (-1 if get_rank() == 3 else 1)).backward()
        if way != "without reduce":
            reducer.reduce(optimizer)
        weights.append(reducer.audit.weights[3])
    return weights


class Batched(NoiseModule):
    def __init__(self, loader):
        super().__init__()
        self.loader = loader

    def train_dataloader(self):
        data = torch.arange(16)
        self.sampler = DistributedSampler(data)
        if self.loader == "plain":
            return DataLoader(data, 2, sampler=self.sampler)
        return DataLoader(data, batch_size=None, sampler=BatchSampler(self.sampler, 2, False))

    def on_train_epoch_start(self):
        if self.loader == "set_epoch":
            self.sampler.set_epoch(self.current_epoch)


def count_shuffle_warnings(loader, reloads):
    options = {"max_epochs": 3, "reload_dataloaders_every_n_epochs": reloads, "use_distributed_sampler": False}
    with capture_log_lines() as lines:
        fit_on_ranks(Batched(loader), {}, options, RobustDDP())
    return sum("same epoch" in line for rank in gather_from_ranks(lines) for line in rank)
