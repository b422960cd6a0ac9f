"""Drawn Trainers for guarantee 8. All sites have the same data, so plain Lightning shows the right result."""

import random
from dataclasses import dataclass
from itertools import combinations, product

import torch
from lightning.pytorch import Callback, Trainer, callbacks
from torch.optim import lr_scheduler

from byzflow_lightning import RobustGossip
from tests.federation.loop_peers import WAIT_S, flatten_model
from tests.lightning.gossip_sites import QUIET, Batches, Plain, run_trainers

STEPS = 24
EPOCH_STEPS = 6


class Swapping(Callback):
    """An average that replaces the weights during each validation."""

    average = None

    def on_train_batch_end(self, trainer, module, *_):
        weights = [array.detach().clone() for array in module.parameters()]
        self.average = [old.lerp(new, 0.3) for old, new in zip(self.average or weights, weights, strict=True)]

    def swap(self, trainer, module, *_):
        for average, array in zip(self.average, module.parameters(), strict=True):
            own = array.detach().clone()
            array.data.copy_(average)
            average.copy_(own)

    on_validation_start = on_validation_end = swap

    def state_dict(self):
        return {"average": self.average}

    def load_state_dict(self, state):
        self.average = state["average"]


class LateSwapping(Swapping):
    """It swaps back only when training goes on."""

    is_swapped = False

    def on_validation_start(self, trainer, module):
        self.swap(trainer, module)
        self.is_swapped = True

    def on_validation_end(self, trainer, module):
        pass

    def on_train_batch_start(self, trainer, module, *_):
        if self.is_swapped:
            self.swap(trainer, module)
        self.is_swapped = False

    on_train_end = on_train_batch_start


class WarmingUp(RobustGossip):
    def on_train_start(self, trainer, module):
        if trainer.global_step >= EPOCH_STEPS:
            super().on_train_start(trainer, module)

    def on_train_epoch_end(self, trainer, module):
        super().on_train_epoch_end(trainer, module)
        if trainer.current_epoch == 0:
            super().on_train_start(trainer, module)


def make_plateau(optimizer, **options):
    scheduler = lr_scheduler.ReduceLROnPlateau(optimizer, factor=0.5, patience=0, cooldown=1, **options)
    return {"scheduler": scheduler, "monitor": "loss", "interval": "step", "frequency": 2, "strict": False}


def make_cycle(optimizer):
    return {"scheduler": lr_scheduler.OneCycleLR(optimizer, 0.01, STEPS, cycle_momentum=False), "interval": "step"}


SCHEDULERS = {
    "plateau": make_plateau,
    "strict_plateau": lambda optimizer: make_plateau(optimizer, threshold=0.3),
    "cycle": make_cycle,
    "exponential": lambda optimizer: lr_scheduler.ExponentialLR(optimizer, 0.8),
}
CALLBACKS = {
    "stopper": lambda: callbacks.EarlyStopping("loss", patience=0),
    "strict_stopper": lambda: callbacks.EarlyStopping("loss", min_delta=0.25, patience=3),
    "own_average": Swapping,
    "late_average": LateSwapping,
    "ema": lambda: callbacks.EMAWeightAveraging(decay=0.5),
    "swa": lambda: callbacks.StochasticWeightAveraging(0.01, swa_epoch_start=3),
}
AXES = {
    "scheduler": [*SCHEDULERS],
    "callback": list(CALLBACKS),
    "place": ["first", "last"],
    "kind": ["RobustGossip", "WarmingUp"],
}


@dataclass
class Result:
    weights: torch.Tensor
    average: torch.Tensor
    learning_rate: float
    step: int
    losses: list[float]


@dataclass(frozen=True)
class Setup:
    scheduler: str
    callback: str
    place: str
    kind: str

    def __str__(self):
        return "-".join(vars(self).values())

    def fit(self, gossip=None, folder=None, checkpoint=None):
        """Validate every two steps, and save into `folder` after each step."""
        other = CALLBACKS[self.callback]()
        chosen = [other]
        if gossip is not None:
            chosen.insert(0 if self.place == "first" else 1, gossip)
        if folder is not None:
            chosen.append(callbacks.ModelCheckpoint(folder, "{step}", save_top_k=-1, every_n_train_steps=1))
        module = Scheduled(SCHEDULERS[self.scheduler])
        options = {"val_check_interval": 2, "num_sanity_val_steps": 0, "enable_checkpointing": folder is not None}
        trainer = Trainer(callbacks=chosen, max_epochs=STEPS // EPOCH_STEPS, **options, **QUIET)
        trainer.fit(module, SameBatches(0, EPOCH_STEPS), Batches(0, 1), ckpt_path=checkpoint)
        average = torch.cat([array.flatten() for array in getattr(other, "average", None) or [torch.zeros(1)]])
        rate = trainer.optimizers[0].param_groups[0]["lr"]
        return Result(flatten_model(module), average, rate, trainer.global_step, module.losses)

    def fit_peers(self, every_n_steps, folder=None, checkpoint=None):
        """Return the result of the first peer, which alone saves checkpoints."""
        kind = {"RobustGossip": RobustGossip, "WarmingUp": WarmingUp}[self.kind]

        def run_site(peers, index):
            gossip = kind(peers, index, timeout=WAIT_S, every_n_steps=every_n_steps)
            return self.fit(gossip, None if index else folder, checkpoint)

        return run_trainers(run_site)[0]


class SameBatches(Batches):
    """One batch again and again, so that the loss keeps falling, and a resumed epoch gets the same data."""

    def __iter__(self):
        return iter(self._batches[:1] * len(self))


class Scheduled(Plain):
    def __init__(self, make_scheduler):
        super().__init__()
        self._make_scheduler = make_scheduler
        self.losses = []
        generator = torch.Generator().manual_seed(0)
        for array in self.parameters():
            array.data = 0.5 * torch.randn(array.shape, generator=generator)

    def validation_step(self, batch, batch_idx):
        super().validation_step(batch, batch_idx)
        self.losses.append(self.compute_loss(batch).item())

    def configure_optimizers(self):
        optimizer = torch.optim.SGD(self.parameters(), 0.01, momentum=0.2)
        return {"optimizer": optimizer, "lr_scheduler": self._make_scheduler(optimizer)}


def draw_setups(**limits):
    """Return setups that cover each pair of values. `limits` replace those of an axis."""
    axes = AXES | limits
    rows = list(product(*axes.values()))
    random.Random(0).shuffle(rows)
    covered = set()
    setups = []
    for _ in rows:
        row = max(rows, key=lambda row: len(set(combinations(row, 2)) - covered))
        if covered.issuperset(combinations(row, 2)):
            break
        covered.update(combinations(row, 2))
        setups.append(Setup(*row))
    return setups
