"""Run by four ranks: loops and Trainers whose last rank has reversed gradients, on shared or own data."""

import lightning.pytorch as pl
import torch
from lightning.fabric import Fabric
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler, Subset

import byzflow
from byzflow_lightning import RankWatch, RobustDDP, RobustReducer
from tests.lightning.rank_training import build_seeded, fit_on_ranks, get_rank, get_world_size

BATCH = 8
STEPS = 30
LAST_RANK = 3


def make_dataset(kind):
    """Return one dataset for all ranks, one for each rank, or one that is corrupt and shorter on the last rank."""
    is_corrupt = kind == "corrupt" and get_rank() == LAST_RANK
    seed = get_rank() if kind == "own" or is_corrupt else 0
    samples = torch.randn(4 * BATCH * STEPS, 6, generator=torch.Generator().manual_seed(seed))
    return Subset(samples, range(len(samples) - is_corrupt))


def compute_loss(model, batch):
    return (model(batch) - 3).square().mean() * (-4 if get_rank() == LAST_RANK else 1)


def judge_last_rank(tool):
    verdict = byzflow.make_verdict(tool) if get_rank() == 0 else None
    return verdict and [finding.kind for finding in verdict.findings if f"rank {LAST_RANK}" in finding.participant]


class Regression(pl.LightningModule):
    def __init__(self, dataset):
        super().__init__()
        self.net = nn.Linear(6, 4)
        self.dataset = dataset

    def training_step(self, batch):
        return compute_loss(self.net, batch)

    def train_dataloader(self):
        return DataLoader(self.dataset, BATCH, shuffle=True)

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.0)


def train(entry, data, only_watches, options):
    """Return the kinds of the findings for the last rank, and whether it has lost its weight."""
    dataset = make_dataset(data)
    if entry == "Trainer":
        tool = RankWatch(every=1, **options) if only_watches else RobustDDP(**options)
        fit_on_ranks(build_seeded(lambda: Regression(dataset)), {}, {}, tool)
        return judge_last_rank(tool), not only_watches and tool.reducer.audit.weights[LAST_RANK] == 0
    tool = RankWatch(every=1, **options) if only_watches else RobustReducer(**options)
    model = build_seeded(lambda: nn.Linear(6, 4))
    backward = torch.Tensor.backward
    if entry == "Fabric":
        fabric = Fabric(accelerator="cpu", devices=get_world_size(), strategy="ddp", callbacks=[tool])
        fabric.launch()
        loader = fabric.setup_dataloaders(DataLoader(dataset, BATCH, shuffle=True))
        model = fabric.setup(model)
        backward = fabric.backward
    else:
        loader = DataLoader(dataset, BATCH, sampler=DistributedSampler(dataset))
        if entry == "no loader":
            loader = list(loader)
        model = DistributedDataParallel(model)
        tool.attach(model)
        list(DataLoader(dataset, 1000))  # an evaluation before the training
    for batch in loader:
        model.zero_grad()
        backward(compute_loss(model, batch))
    return judge_last_rank(tool), not only_watches and tool.audit.weights[LAST_RANK] == 0
