"""Run by three ranks: which samples each rank sees with many kinds of data loader, with RobustDDP and in plain DDP."""

import json
import pickle
import sys
from functools import partial
from pathlib import Path
from unittest import mock

import lightning.pytorch as pl
import torch
from lightning.pytorch.utilities import CombinedLoader
from torch.utils._pytree import tree_map_only
from torch.utils.data import DataLoader, Dataset, IterableDataset

from byzflow_lightning import RobustDDP
from byzflow_lightning.ddp.fetching import Fetching
from tests.lightning.rank_training import fit_on_ranks, get_rank, get_world_size, make_shared_folder
from tests.lightning.ranks import silence_logs
from tests.lightning.twins.harness import gather_from_ranks

sys.path += [str(Path(sys.prefix, folder)) for folder in ("loaders", "hub")]  # see loaders.txt

import datasets
from datasets.distributed import split_dataset_by_node
from torchdata.stateful_dataloader import StatefulDataLoader

NO_SAMPLER_OPTIONS = {"use_distributed_sampler": False, "num_sanity_val_steps": 0}
WORKER_OPTIONS = {"num_workers": 1, "multiprocessing_context": "fork"}
STOPPED_STEP = 4


class BatchRecorder(pl.LightningModule):
    def __init__(self, make_loader, counts_steps=False):
        super().__init__()
        self.layer, self.batches = torch.nn.Linear(1, 1), []
        self.make_loader, self.counts_steps = make_loader, counts_steps

    def train_dataloader(self):
        return self.make_loader()

    def training_step(self, batch, index):
        self.batches.append(tree_map_only(torch.Tensor, torch.Tensor.tolist, batch))
        return self.layer(torch.ones(1)).square().sum()

    def configure_optimizers(self):
        if self.counts_steps:  # as for OneCycleLR: the data are loaded within the strategy's setup
            assert self.trainer.estimated_stepping_batches
        return torch.optim.SGD(self.parameters(), 0.01)


class ValidatingBatchRecorder(BatchRecorder):
    def val_dataloader(self):
        return [DataLoader(ShardedStream(), 4), DataLoader(range(2))]

    def validation_step(self, batch, index, dataloader_idx):
        self.all_gather(batch)


class ShardedStream(IterableDataset):
    """Its length counts the samples of all ranks."""

    def __len__(self):
        return 30

    def __iter__(self):
        return iter(range(get_rank(), 30, get_world_size()))


class ShrinkingLoader:
    epochs = 0

    def __len__(self):
        return 8 - self.epochs

    def __iter__(self):
        self.epochs += 1
        return iter(range(len(self)))


class DatasetWithUnreadableSample(Dataset):
    def __init__(self):
        self.bad_index = 2 if get_rank() == 1 else None

    def __len__(self):
        return 5

    def __getitem__(self, index):
        if index == self.bad_index:
            raise OSError("cannot read the file")
        return index


def make_file_stream_loader(folder, **options):
    files = sorted(map(str, folder.glob("*.jsonl")))
    stream = datasets.IterableDataset.from_json(files, cache_dir=str(folder / f"cache{get_rank()}"))
    return StatefulDataLoader(split_dataset_by_node(stream, get_rank(), get_world_size()), 2, **options)


def combine_stateful_loaders(mode):
    return CombinedLoader({"long": StatefulDataLoader(range(30)), "short": StatefulDataLoader(range(18))}, mode)


def stop_and_resume(make_loader, make_callbacks):
    folder, module = Path(make_shared_folder()), BatchRecorder(make_loader)
    torch.manual_seed(0)
    save = pl.callbacks.ModelCheckpoint(folder, "saved", every_n_train_steps=STOPPED_STEP)
    fit_on_ranks(module, {}, {"max_steps": STOPPED_STEP, "enable_checkpointing": True}, save, *make_callbacks())
    trainer = fit_on_ranks(module, {}, {"max_epochs": 2}, *make_callbacks(), ckpt_path=folder / "saved.ckpt")
    return {"batches": gather_from_ranks(module.batches), "steps": trainer.global_step}


def resume_with_each_loader():
    folder = Path(make_shared_folder())
    rows = [json.dumps({"sample": 100 * get_rank() + index}) for index in range(20)]
    (folder / f"{get_rank()}.jsonl").write_text("\n".join(rows))
    torch.distributed.barrier()
    makers = {
        "stateful": lambda: StatefulDataLoader(range(30)),
        "stateful with workers": lambda: StatefulDataLoader(range(30), **WORKER_OPTIONS),
        "streaming": partial(make_file_stream_loader, folder),
        "streaming with workers": partial(make_file_stream_loader, folder, **WORKER_OPTIONS),
        **{mode: partial(combine_stateful_loaders, mode) for mode in ("min_size", "max_size", "max_size_cycle")},
        "shorter than its length": lambda: DataLoader(ShardedStream()),
        "fewer batches in each epoch": ShrinkingLoader,
        "unequal cycles": lambda: {"long": range(8), "short": range(2 + get_rank())},
    }
    callbacks = {"plain": list, "robust": lambda: [RobustDDP("auto", f=1)]}
    return {
        name: {kind: stop_and_resume(make_loader, make) for kind, make in callbacks.items()}
        for name, make_loader in makers.items()
    }


def train_with_missing_batches():
    modules = {
        "worker's error": BatchRecorder(lambda: DataLoader(DatasetWithUnreadableSample(), None, **WORKER_OPTIONS)),
        "one of two loaders": BatchRecorder(lambda: [DataLoader(DatasetWithUnreadableSample(), None), range(5)]),
        "loaded in the setup": BatchRecorder(
            lambda: DataLoader(DatasetWithUnreadableSample(), None), counts_steps=True
        ),
        "no data": BatchRecorder(lambda: range(0 if get_rank() == 1 else 5), counts_steps=True),
        "only validation gathers": ValidatingBatchRecorder(lambda: range(2 if get_rank() == 1 else 5)),
    }
    reports = {}
    for name, module in modules.items():
        file = Path(make_shared_folder(), "faults.jsonl")
        trainer = fit_on_ranks(module, {}, {"use_distributed_sampler": False}, RobustDDP("auto", f=1, audit_file=file))
        reports[name] = {"steps": trainer.global_step, "batches": gather_from_ranks(module.batches)[1]}
        reports[name]["faults"] = file.read_text() if file.exists() else ""
    return reports


def check_loader_is_unchanged():
    loader, iterate, report = DataLoader(range(3)), DataLoader.__iter__, {}
    combined = CombinedLoader([loader])

    def inspect_loaders(trainer, *_):
        report["the Trainer has the loader"] = trainer.train_dataloader[0] is loader
        report["so has the CombinedLoader"] = combined.flattened == [loader] and len(combined) == 3
        report["classes stay"] = type(combined) is CombinedLoader and DataLoader.__iter__ is iterate

    inspector = pl.callbacks.LambdaCallback(on_train_batch_start=inspect_loaders)
    with mock.patch.object(Fetching, "vote_on_step", return_value=True) as vote:
        trainer = fit_on_ranks(
            BatchRecorder(lambda: combined), {}, NO_SAMPLER_OPTIONS, RobustDDP("auto", f=1), inspector
        )
    report["no message for each batch"] = not vote.called
    report["nothing is left"] = b"byzflow" not in pickle.dumps(trainer.fit_loop._combined_loader)
    return report


def main(arguments):
    silence_logs()
    reports = {
        "resumed": resume_with_each_loader(),
        "survived": train_with_missing_batches(),
        "untouched": check_loader_is_unchanged(),
    }
    if get_rank() == 0:
        Path(arguments[0]).write_text(json.dumps(reports))
