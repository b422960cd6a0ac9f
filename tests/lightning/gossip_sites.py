"""Sites that fit a linear function with `RobustGossip`. Nothing is random in training, so threads may be the sites."""

import copy
from contextlib import nullcontext
from unittest import mock

import torch
from lightning.pytorch import LightningModule, Trainer
from lightning.pytorch.callbacks import Checkpoint
from lightning.pytorch.trainer.connectors import data_connector
from torch import nn
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper
from torch.nn.functional import mse_loss
from torch.nn.utils.parametrizations import orthogonal

from byzflow_lightning import RobustGossip
from tests.federation.loop_peers import WAIT_S, run_sites

QUIET = {"logger": False, "enable_progress_bar": False, "enable_model_summary": False, "accelerator": "cpu"}
BATCHES = 4


def make_batches(seed, count=BATCHES):
    inputs = torch.randn(count, 32, 4, generator=torch.Generator().manual_seed(seed))
    return [torch.cat([batch, batch @ torch.tensor([[1.0], [-1.0], [0.5], [0.0]])], 1) for batch in inputs]


class Plain(LightningModule):
    def __init__(self, index=0):
        super().__init__()
        self.index = index
        self.backbone = self.make_backbone()
        self.head = nn.Linear(4, 1)
        self.validated = []

    def make_backbone(self):
        return nn.Linear(4, 4)

    def forward(self, inputs):
        return self.head(self.backbone(inputs))

    def compute_loss(self, batch):
        return mse_loss(self(batch[:, :4]).float(), batch[:, 4:].float())

    def training_step(self, batch, batch_idx):
        return self.compute_loss(batch)

    def validation_step(self, batch, batch_idx):
        self.validated.append(self.head.weight.clone())
        self.log("loss", self.compute_loss(batch), batch_size=1)

    def configure_optimizers(self):
        return torch.optim.SGD([array for array in self.parameters() if array.requires_grad], 0.05)


class Normalized(Plain):
    def make_backbone(self):
        return nn.Sequential(nn.Linear(4, 4), checkpoint_wrapper(nn.BatchNorm1d(4, momentum=0.5)))

    def on_train_epoch_end(self):
        self(make_batches(self.index)[0][:, :4])  # as a GAN that draws samples


class Permuted(Plain):
    def make_backbone(self):
        self.register_buffer("order", torch.randperm(4))
        return orthogonal(nn.Linear(4, 4))

    def forward(self, inputs):
        return super().forward(inputs[:, self.order])


class Tied(Plain):
    def make_backbone(self):
        layers = nn.ModuleList([nn.Linear(4, 4), nn.Linear(4, 4)])
        layers[1].weight = layers[0].weight
        return layers

    def forward(self, inputs):
        return self.head(sum(layer(inputs) for layer in self.backbone) / 2)


class Adapted(Plain):
    def make_backbone(self):
        self.codes = nn.Parameter(torch.eye(4, dtype=torch.int8), requires_grad=False)
        return nn.Sequential(nn.Linear(4, 1), nn.Linear(1, 4))

    def forward(self, inputs):
        return self.head(inputs @ self.codes.to(inputs) + self.backbone(inputs))


class Manual(Plain):
    def __init__(self, index=0):
        super().__init__(index)
        self.automatic_optimization = False

    def training_step(self, batch, batch_idx):
        optimizer = self.optimizers(use_pl_optimizer=False)
        optimizer.zero_grad()
        self.manual_backward(self.compute_loss(batch))
        optimizer.step()


class Taught(Plain):
    def __init__(self, index=0):
        super().__init__(index)
        self.teacher = copy.deepcopy(self.head).requires_grad_(False)
        for array in self.teacher.parameters():
            array.zero_()

    def on_train_batch_end(self, *_):
        for slow, fast in zip(self.teacher.parameters(), self.head.parameters(), strict=True):
            slow.lerp_(fast.detach(), 0.1)


class Personal(Plain):
    def __init__(self, index=0):
        super().__init__(index)
        self.offsets = nn.ParameterList(torch.zeros(1) for _ in range(3))

    def forward(self, inputs):
        return super().forward(inputs) + self.offsets[self.index]


def make_modules(kind):
    torch.manual_seed(0)
    return [kind(index) for index in range(3)]


def fit_sites(modules, make_callbacks=lambda index: [], gossip=None, checkpoints=(None,) * 3, **settings):
    """Return the Trainer and the `RobustGossip` of each site. The order of the callbacks varies."""

    def run_site(peers, index):
        module = modules[index]
        callback = RobustGossip(peers, index, timeout=WAIT_S, **gossip or {})
        others = make_callbacks(index)
        callbacks = [*others, callback] if index == 1 else [callback, *others]
        has_checkpoints = any(isinstance(other, Checkpoint) for other in others)
        options = {"max_epochs": 4, "num_sanity_val_steps": 0, "enable_checkpointing": has_checkpoints} | settings
        trainer = Trainer(callbacks=callbacks, **options, **QUIET)
        trainer.fit(module, Batches(index), Batches(9, 1), ckpt_path=checkpoints[index])
        return trainer, callback

    return run_trainers(run_site)


def run_trainers(run_site, count=3):
    """Lightning patches the class DataLoader while it asks for a loader, which several threads must not do."""
    with mock.patch.object(data_connector, "_replace_dunder_methods", return_value=nullcontext()):
        return run_sites(run_site, count)


class Batches:
    """Lightning would take a list for several loaders."""

    def __init__(self, seed, count=BATCHES):
        self._batches = make_batches(seed, count)

    def __iter__(self):
        return iter(self._batches)

    def __len__(self):
        return len(self._batches)


class Stored(Plain):
    """The module of `robust_gossip_0.13.ckpt`. Version 0.13 did not find the buffer that its state dict renames."""

    def make_backbone(self):
        self.register_buffer("order", torch.tensor([2, 0, 3, 1]))
        self.register_buffer("scale", torch.ones(4))
        return nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4))

    def state_dict(self, *args, **kwargs):
        arrays = super().state_dict(*args, **kwargs)
        return {"saved_scale" if name == "scale" else name: array for name, array in arrays.items()}

    def on_load_checkpoint(self, checkpoint):
        checkpoint["state_dict"]["scale"] = checkpoint["state_dict"].pop("saved_scale")
