"""Jobs on two ranks that fail together at some step, and restart from the file of `OnExceptionCheckpoint`."""

import os
import sys
from contextlib import suppress
from functools import partial
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path

import lightning.pytorch as pl
import pytest
import torch
from lightning.pytorch.callbacks import ModelCheckpoint, OnExceptionCheckpoint
from lightning.pytorch.loggers import CSVLogger
from lightning.pytorch.strategies import DDPStrategy
from torch.utils._pytree import tree_map_only
from torch.utils.data import DataLoader, IterableDataset

from byzflow_lightning import RankWatch, RobustDDP, RobustDDPStrategy
from tests.lightning.ddp_scenarios import capture_log_lines
from tests.lightning.rank_training import QUIET_OPTIONS, fit_on_ranks, get_rank, make_shared_folder
from tests.lightning.twins.harness import gather_from_ranks

RANKS, EPOCHS, BATCHES = 2, 3, 4
SAMPLES = 2 * RANKS * BATCHES
WORKERS = {"num_workers": 1, "multiprocessing_context": "fork"}
HAS_LOADERS = Path(sys.prefix, "loaders").is_dir() or find_spec("torchdata") is not None
NO_LOADERS = "torchdata and datasets are not there: make .venv/ready-dev"
needs_loaders = pytest.mark.skipif(not HAS_LOADERS, reason=NO_LOADERS)


def import_loaders(name):
    """Import a module of the packages in loaders.txt."""
    os.environ["HF_HUB_OFFLINE"] = "1"
    folders = [str(Path(sys.prefix, folder)) for folder in ("loaders", "hub")]
    sys.path += [folder for folder in folders if folder not in sys.path]
    return import_module(name)


def make_stateful_loader(data, batch_size, has_sampler=False, **options):
    if has_sampler:
        options["sampler"] = import_loaders("torchdata.stateful_dataloader.sampler").StatefulDistributedSampler(data)
    return import_loaders("torchdata.stateful_dataloader").StatefulDataLoader(data, batch_size, **options)


def make_hugging_face_stream(ids):
    return import_loaders("datasets").Dataset.from_dict({"id": list(ids)}).to_iterable_dataset()


def list_own_ids():
    return range(get_rank(), SAMPLES, RANKS)


class SubclassedLoader(DataLoader):
    pass


class ShuffledBatches:
    """No DataLoader at all. It shuffles by a global generator."""

    def __len__(self):
        return BATCHES

    def __iter__(self):
        return iter(torch.tensor(list_own_ids())[torch.randperm(2 * BATCHES)].split(2))


class StatelessStream(IterableDataset):
    def __iter__(self):
        return iter(list_own_ids())


def make_stream_loader(**options):
    return make_stateful_loader(make_hugging_face_stream(list_own_ids()), 2, **options)


LOADERS = {
    "subclass": lambda: SubclassedLoader(list_own_ids(), 2, shuffle=True),
    "subclass with workers": lambda: SubclassedLoader(list_own_ids(), 2, shuffle=True, **WORKERS),
    "own class": ShuffledBatches,
    "torchdata": partial(make_stateful_loader, range(SAMPLES), 2, True),
    "torchdata with workers": partial(make_stateful_loader, range(SAMPLES), 2, True, **WORKERS),
    "torchdata with a limit": partial(make_stateful_loader, range(SAMPLES + 2 * RANKS), 2, True),
    "with and without a state": lambda: [make_stateful_loader(range(SAMPLES), 2, True), ShuffledBatches()],
    "Hugging Face": make_stream_loader,
    "Hugging Face with workers": partial(make_stream_loader, **WORKERS),
    "Hugging Face with persistent workers": partial(make_stream_loader, persistent_workers=True, **WORKERS),
    "stream without a state": lambda: DataLoader(StatelessStream(), 2),
}


class JobError(Exception):
    pass


class FailingModule(pl.LightningModule):
    """Fails in a hook at a step, as ("on_validation_start", 4). Each step notes its batch in `batches`."""

    def __init__(self, failure=None, loader="own class", batches=None, losses=(3, 2, 1)):
        super().__init__()
        self.layer = torch.nn.Linear(1, 1)
        self.failure, self.loader, self.losses = failure, loader, losses
        self.batches = [] if batches is None else batches
        self.epoch_steps = 0

    def fail_if_due(self, hook):
        if self.failure == (hook, self.global_step):
            raise JobError

    def train_dataloader(self):
        return LOADERS[self.loader]()

    def val_dataloader(self):
        return DataLoader(range(1))

    def on_train_batch_start(self, *_):
        self.fail_if_due("on_train_batch_start")

    def training_step(self, batch, index):
        self.batches.append((self.global_step, tree_map_only(torch.Tensor, torch.Tensor.tolist, batch)))
        self.epoch_steps += 1
        return self.layer(torch.ones(1)).square().sum()

    def on_validation_start(self):
        self.fail_if_due("on_validation_start")

    def validation_step(self, batch, index):
        self.log("loss", float(self.losses[self.current_epoch]), sync_dist=True, batch_size=1)

    def on_train_epoch_end(self):
        self.fail_if_due("on_train_epoch_end")
        assert self.epoch_steps
        self.epoch_steps = 0

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.01)


def fit_job(module, folder, *callbacks, **options):
    """Train with other seeds on each rank. Return the Trainer, or None after the failure."""
    torch.manual_seed(get_rank())
    options |= {"max_epochs": EPOCHS, "enable_checkpointing": True, "use_distributed_sampler": False}
    if "limit" in module.loader:
        options["limit_train_batches"] = BATCHES
    with suppress(JobError):
        return fit_on_ranks(module, {}, options, RobustDDP(), OnExceptionCheckpoint(folder), *callbacks)


def restart_after(loader, *failures):
    """Return the steps and batches that each rank has made in all attempts, and the log."""
    folder, batches = make_shared_folder(), []
    with capture_log_lines() as lines:
        for failure in failures:
            assert fit_job(FailingModule(failure, loader, batches), folder) is None
        fit_job(FailingModule(None, loader, batches), folder)
    return gather_from_ranks(batches), lines


def choose_best_after(failure, losses, later_losses):
    """Return the best checkpoint's step and score after a restart that logs into another folder."""
    folder = make_shared_folder()
    for version, module in enumerate([FailingModule(failure, losses=losses), FailingModule(losses=later_losses)]):
        best = ModelCheckpoint(monitor="loss", save_on_train_epoch_end=False)
        fit_job(module, folder, best, logger=CSVLogger(folder, version=version))
    return torch.load(best.best_model_path, weights_only=True)["global_step"], float(best.best_model_score)


def evaluate_and_restart(tool, does_evaluation_fail):
    """Return the first step of a restart that validates before `fit`, and whether the saved file is left at its end."""
    folder = make_shared_folder()
    fit_job(FailingModule(("on_train_batch_start", 6)), folder)
    saver = OnExceptionCheckpoint(folder)
    tools = {"RobustDDP": [RobustDDP()], "RankWatch": [RankWatch(replay_every=100)], "strategy": []}
    trainer = pl.Trainer(
        **QUIET_OPTIONS | {"enable_checkpointing": True},
        accelerator="cpu",
        devices=RANKS,
        strategy=RobustDDPStrategy() if tool == "strategy" else DDPStrategy(),
        callbacks=[*tools[tool], saver],
        max_epochs=EPOCHS,
    )
    with suppress(JobError):
        trainer.validate(FailingModule(("on_validation_start", 0) if does_evaluation_fail else None), verbose=False)
    trainer.strategy.barrier()
    module = FailingModule()
    trainer.fit(module)
    return module.batches[0][0], os.path.exists(saver.ckpt_path)
