"""Run by four ranks: Fabric, both packages, memory and resuming, the log, data that end, steps without a result."""

from __future__ import annotations

import copy
import logging
import math
import pickle
import signal
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from functools import partial
from pathlib import Path
from typing import Any
from unittest import mock
from weakref import WeakKeyDictionary

import lightning.pytorch as pl
import pytest
import pytorch_lightning
import torch
import torch.distributed as dist
import torchmetrics
from lightning.fabric import Fabric
from lightning.pytorch import callbacks
from lightning.pytorch.loggers import CSVLogger
from lightning.pytorch.strategies import DDPStrategy
from torch import nn
from torch.utils.data import DataLoader, Dataset, IterableDataset

from byzflow import make_verdict
from byzflow.errors import ByzflowError
from byzflow_lightning import RankWatch, RobustDDP, RobustDDPStrategy, RobustReducer
from byzflow_lightning.ddp import checks, termination
from byzflow_lightning.reducer import collectives as exchange
from byzflow_lightning.reducer.host import local_links
from tests.lightning.model import Attacker, Net, blobs
from tests.lightning.run import (
    QUIET,
    fit,
    flat,
    fresh,
    half,
    identical,
    rank,
    shared_folder,
    world,
)

CHAIN = "nnm | trimmed_mean"


def everything() -> dict[str, Any]:
    """Every check of this module: name -> what it found."""
    checks = (
        overlap,
        large,
        skipped,
        starved,
        falsified,
        logged,
        resumed,
        other_aggregator,
        other_world,
        unfrozen,
        layerwise,
        watched,
        fabric,
        other_namespace,
        refused,
        uneven,
        program_error,
        idle,
        idle_at_first,
        averaged,
        evaluated,
        without_memory,
        terminated,
        terminated_late,
        unscaled,
        several_machines,
    )
    return {check.__name__: check() for check in checks}


def after() -> Any:
    """Aggregate after the backward pass, so that what happens to gradients there counts."""
    return mock.patch.object(checks, "can_overlap", return_value=False)


@contextmanager
def said() -> Iterator[list[str]]:
    """What byzflow_lightning logs on this rank."""
    lines: list[str] = []
    handler = logging.Handler()
    handler.emit = lambda record: lines.append(record.getMessage())  # type: ignore[method-assign]
    logger = logging.getLogger("byzflow_lightning")
    level = logger.level
    logger.setLevel(logging.INFO)
    logger.addHandler(handler)
    try:
        yield lines
    finally:
        logger.removeHandler(handler)
        logger.setLevel(level)


def overlap() -> dict[str, Any]:
    """The whole gradient counts, however many buckets it travels in."""
    modules = [fresh(Net), fresh(Net)]
    few = {"bucket_cap_mb": 1e-4}
    fit(modules[0], few, {}, RobustDDP(CHAIN, f=1))
    with after():
        fit(modules[1], few, {}, RobustDDP(CHAIN, f=1))
    return {
        "difference": float((flat(modules[0]) - flat(modules[1])).abs().max()),
        "identical": identical(flat(modules[0])),
    }


def large() -> dict[str, Any]:
    """Large gradients travel in single messages; with the parameters that these functions have in torch 2.4."""

    def isend(tensor: torch.Tensor, dst: int, group: Any = None, tag: int = 0) -> Any:
        return send(tensor, dst, group, tag)

    def irecv(tensor: torch.Tensor, src: int | None = None, group: Any = None, tag: int = 0) -> Any:
        return receive(tensor, src, group, tag)

    def gather(tensor: torch.Tensor, into: Any = None, dst: int = 0, group: Any = None, async_op: bool = False) -> Any:
        return collect(tensor, into, dst, group, async_op)

    send, receive, collect = dist.isend, dist.irecv, dist.gather
    modules = [fresh(Net), fresh(Net)]
    fit(modules[0], {}, {}, RobustDDP("momentum | median"))
    with (
        mock.patch.multiple(dist, isend=isend, irecv=irecv, gather=gather),
        mock.patch.object(exchange, "MAX_SMALL_BYTES", 0),
    ):
        trainer = fit(modules[1], {}, {}, RobustDDP("momentum | median"))
        trainer.save_checkpoint(Path(shared_folder(), "large.ckpt"))
    return {"equal": torch.equal(flat(modules[0]), flat(modules[1])), "identical": identical(flat(modules[1]))}


def skipped() -> dict[str, Any]:
    """Every rank has NaN: nothing moves, in either precision."""
    found: dict[str, Any] = {}
    for name, options in (("32", dict), ("16", half)):
        module, robust = fresh(lambda: Attacker("all nan")), RobustDDP(f=1)
        start = flat(module)
        with after():
            trainer = fit(module, {}, options(), robust)
        scaler = getattr(trainer.precision_plugin, "scaler", None)
        found[name] = {
            "moved": not torch.equal(start, flat(module)),
            "skipped": robust.reducer.record.skipped,
            "rejected": dict(robust.reducer.record.rejected),
            "scale": scaler.get_scale() if scaler else None,
        }
    return found


class Starved(Net):
    """Rank 0 gets pictures of NaN, and the last rank empty batches."""

    def __init__(self, empty: bool) -> None:
        super().__init__(norm=not empty)
        self.empty = empty

    def training_step(self, batch: Any, index: int) -> torch.Tensor:
        x, y = batch
        if self.empty and self.global_rank == world() - 1:
            x, y = x[:0], y[:0]
        if not self.empty and self.global_rank == 0:
            x = x * torch.nan
        return super().training_step((x, y), index)


def starved() -> dict[str, Any]:
    """Batches that are no good: gradients, and BatchNorm's statistics of rank 0."""
    found: dict[str, Any] = {}
    for name, empty in (("nan", False), ("empty", True)):
        module, robust = fresh(lambda empty=empty: Starved(empty)), RobustDDP(f=1)
        fit(module, {}, {"max_epochs": 3}, robust)
        found[name] = {
            "accuracy": module.accuracy(),
            "finite": all(bool(b.isfinite().all()) for b in module.buffers()),
            "identical": identical(flat(module), *module.buffers()),
            "rejected": dict(robust.reducer.record.rejected),
        }
    return found


def falsified() -> dict[str, Any]:
    """The last rank falsifies whatever it is to share: its part of the result, or its gradient where it has no part."""
    honest = exchange.start_all_gather

    def lying(row: torch.Tensor, mine: torch.Tensor, group: Any) -> list[Any]:
        if rank() == world() - 1 and mine.is_floating_point():
            mine.fill_(100.0)
        return honest(row, mine, group)

    found: dict[str, Any] = {}
    for trust in ("shard", "gather"):
        module = fresh(Net)
        with after(), mock.patch.object(exchange, "start_all_gather", lying):
            fit(module, {}, {"max_epochs": 3}, RobustDDP("median", f=1, trust=trust))
        found[trust] = {"accuracy": module.accuracy(), "largest": float(flat(module).abs().max())}
    return found


def logged() -> dict[str, Any]:
    """What a logger and the progress bar get."""
    folder = Path(shared_folder())
    module = fresh(lambda: Attacker("flipped loss"))
    options = {"logger": CSVLogger(folder), "log_every_n_steps": 1}
    with said() as lines:
        trainer = fit(module, {}, {"max_epochs": 2, "limit_train_batches": 10, **options}, RobustDDP(f=1))
    header = next(folder.rglob("metrics.csv")).read_text().splitlines()[0] if rank() == 0 else ""
    short = {"max_epochs": 1, "limit_train_batches": 2}
    silent = fit(fresh(lambda: Attacker("flipped loss")), {}, short, RobustDDP(f=1, audit=False))
    return {
        "header": header.split(","),
        "bar": sorted(trainer.progress_bar_metrics),
        "said": lines,
        "weighed": (trainer.strategy.reducer.record.weighed, silent.strategy.reducer.record.weighed),
    }


def resumed() -> dict[str, Any]:
    """Two epochs at once, and one after the other through a checkpoint, for rules that remember."""
    found: dict[str, Any] = {}
    for trust in ("shard", "gather"):
        for aggregator in ("momentum | median", "centered_clipping(tau=1.0)"):
            file = Path(shared_folder(), "half.ckpt")
            whole, first, second = fresh(Net), fresh(Net), fresh(Net)
            fit(whole, {}, {"max_epochs": 2}, RobustDDP(aggregator, trust=trust))
            trainer = fit(first, {}, {"max_epochs": 1}, RobustDDP(aggregator, trust=trust))
            trainer.save_checkpoint(file)
            state = torch.load(file, weights_only=True)
            again = pl.Trainer(
                **QUIET, accelerator="cpu", devices=world(), strategy=DDPStrategy(process_group_backend="gloo"),
                max_epochs=2, callbacks=[RobustDDP(aggregator, trust=trust)],
            )  # fmt: skip
            again.fit(second, ckpt_path=file)
            forgetful = fresh(Net)
            forgetful.load_state_dict(state["state_dict"])
            found[f"{aggregator} / {trust}"] = {
                "exact": torch.equal(flat(whole), flat(second)),
                "went on": not torch.equal(flat(first), flat(second)),
                "identical": identical(flat(second)),
                "remembers": bool(state["byzflow"]["memories"][0]),
                "verdict": str(make_verdict(again.strategy)).partition(":")[0],
            }
    return found


class Terminated(Net):
    """One rank gets SIGTERM within its second batch of the training, or of the validation."""

    def __init__(self, who: int, in_training: bool) -> None:
        super().__init__(norm=True)
        self.who, self.in_training = who, in_training

    def training_step(self, batch: Any, index: int) -> Any:
        if (rank(), index, self.training) == (self.who, 1, self.in_training):
            signal.raise_signal(signal.SIGTERM)
        return super().training_step(batch, index)

    def validation_step(self, batch: Any, index: int) -> None:
        self.log("val_loss", self.training_step(batch, index), sync_dist=True)

    def val_dataloader(self) -> Any:
        return self.train_dataloader()


class TerminatedLate(Net):
    def on_train_end(self) -> None:
        signal.raise_signal(signal.SIGTERM)


def terminated_late() -> str:
    """The exception after a SIGTERM that came behind the last step."""
    with pytest.raises(SystemExit) as exited:
        fit(fresh(TerminatedLate), {}, {"max_epochs": 1}, RobustDDP(f=1))
    return exited.typename


def terminated() -> list[Any]:
    """The steps in the checkpoint that all ranks save together after SIGTERM, and the exit code of rank 0."""
    ends = []
    for who, in_training in ((0, True), (2, True), (3, False)):
        saver = callbacks.OnExceptionCheckpoint(shared_folder())
        options = {"max_epochs": 3, "num_sanity_val_steps": 0, "enable_checkpointing": True}
        with pytest.raises(SystemExit) as exited, mock.patch.object(termination, "MAX_EVALUATION_WAIT_S", math.inf):
            fit(fresh(partial(Terminated, who, in_training)), {}, options, RobustDDP(f=1), saver)
        ends.append([torch.load(saver.ckpt_path, weights_only=True)["global_step"], exited.value.code])
    return ends


class Unscaled(Net):
    """Rank 2 may have inputs in another unit. BatchNorm hides that from its gradient."""

    def __init__(self, factor: float) -> None:
        super().__init__(norm=True)
        self.factor = factor if rank() == 2 else 1

    def training_step(self, batch: Any, index: int) -> Any:
        return super().training_step((batch[0] * self.factor, batch[1]), index)


def unscaled() -> list[list[str]]:
    """The lines of the log about running statistics, without and with a rank whose inputs are 16 times as large."""
    found = []
    for factor in (1, 16):
        with said() as lines:
            fit(fresh(partial(Unscaled, factor)), {}, {"max_epochs": 4}, RobustDDP(f=1))
        found.append([line for line in lines if "running statistics" in line])
    return found


def several_machines() -> dict[str, Any]:
    """Sums and a training by the sockets of one machine, and by gloo because the last rank has no such socket."""
    group, device = dist.group.WORLD, torch.device("cpu")

    def compute() -> tuple[bool, list[torch.Tensor]]:
        generator = torch.Generator().manual_seed(rank())
        parts = [torch.randn(size, dtype=torch.float64, generator=generator) for size in (1, 7, 16, 21, 4099)]
        sums = [exchange.sum_on_host(part, group, device) for part in parts]
        fit(module := fresh(partial(Unscaled, 16)), {}, {"max_epochs": 2}, RobustDDP(f=1))
        return local_links.get_local_links(group, device) is not None, [*sums, *module.state_dict().values()]

    has_links, expected = compute()
    elsewhere = mock.patch.object(local_links, "_get_user", side_effect=OSError) if rank() == 3 else nullcontext()
    with mock.patch.object(local_links, "_LINKS", WeakKeyDictionary()), elsewhere:
        keeps_links, actual = compute()
    return {"links": [has_links, keeps_links], "equal": all(map(torch.equal, expected, actual))}


def other_aggregator() -> dict[str, str]:
    """Another aggregator can go on where neither remembers anything; so can a larger f."""
    found = {}
    for before, now in ((CHAIN, None), ("momentum | median", CHAIN), (CHAIN, "momentum | median")):
        file = Path(shared_folder(), "half.ckpt")
        fit(fresh(Net), {}, {"max_epochs": 1}, RobustDDP(before, f=0 if now is None else 1)).save_checkpoint(file)
        module = fresh(Net)
        try:
            trainer = fit(module, {}, {"max_epochs": 2}, RobustDDP(now, f=1), ckpt_path=file)
            found[f"{before} -> {now}"] = f"{trainer.global_step} steps"
        except ByzflowError as error:
            found[f"{before} -> {now}"] = str(error)
    return found


def other_world() -> str:
    """A memory of other ranks does not fit."""
    robust = RobustDDP("momentum | median")
    vector = torch.zeros(flat(Net()).numel())
    memories = [{"momentum": [vector] * (world() + 1)}]
    robust.reducer.load_state_dict(robust.reducer.state_dict() | {"memories": memories})
    return error_of(robust)


def unfrozen() -> dict[str, Any]:
    """Parameters that begin to train in the middle are aggregated from then on."""

    class Thawing(Net):
        def __init__(self) -> None:
            super().__init__()
            self.first.requires_grad_(False)

        def on_train_epoch_start(self) -> None:
            if self.current_epoch == 1:
                self.first.requires_grad_(True)

    module = fresh(Thawing)
    before = module.first.weight.detach().clone()
    try:
        fit(module, {"find_unused_parameters": True}, {"max_epochs": 2}, RobustDDP("median", f=1))
    except ByzflowError as error:
        return {"refused": str(error)}
    return {"identical": identical(flat(module)), "moved": not torch.equal(before, module.first.weight)}


def layerwise() -> dict[str, Any]:
    """Each parameter has weights of its own, with either trust, and also at the end of a chain."""
    found = {}
    for spec in ("layerwise(rule=nnm | median)", "layerwise(rule=arc | caf)", "arc | layerwise(rule=caf)"):
        for trust in ("shard", "gather"):
            model = nn.parallel.DistributedDataParallel(nn.Sequential(nn.Linear(5, 7), nn.Linear(7, 3)))
            reducer = RobustReducer(spec, f=1, trust=trust)
            reducer.attach(model, overlap=True)
            x = torch.randn(4, 5, generator=torch.Generator().manual_seed(rank()))
            own = torch.autograd.grad(model.module(x).square().sum(), list(model.parameters()))
            layers = [exchange.all_gather_rows(gradient.flatten(), dist.group.WORLD) for gradient in own]
            model(x).square().sum().backward()
            expected = reducer.aggregator.explain(list(zip(*layers, strict=True)))
            audit = reducer.reduce(torch.optim.SGD(model.parameters()))
            ours = torch.cat([p.grad.flatten() for p in model.parameters()])
            gaps = torch.cat([ours - torch.cat(expected.value), torch.tensor(audit.weights) - expected.weights])
            found[f"{spec}, {trust}"] = float(gaps.abs().max())
    module = fresh(Net)
    fit(module, {}, {}, RobustDDP("layerwise(rule=arc | caf)", f=1))
    return {"identical": identical(flat(module)), "gaps": found}


def watched() -> list[str]:
    """The log of a training that is too short for `RankWatch`."""
    with said() as lines:
        fit(fresh(Net), {}, {"max_epochs": 1, "limit_train_batches": 3}, RankWatch(every=2))
    return lines


def fabric() -> dict[str, Any]:
    """The reducer in a loop of one's own: the same as under the Trainer."""
    trained = fresh(Net)
    fit(trained, {}, {"limit_train_batches": 3}, RobustDDP(CHAIN, f=1))
    reducer = RobustReducer(CHAIN, f=1)
    loop = Fabric(accelerator="cpu", devices=world(), strategy="ddp", callbacks=[reducer])
    loop.launch()
    module = fresh(Net)
    model, optimizer = loop.setup(module, torch.optim.SGD(module.parameters(), lr=0.1, momentum=0.9))
    for index, (x, y) in enumerate(trained.trainer.train_dataloader):
        if index == 3:
            break
        optimizer.zero_grad()
        loop.backward(nn.functional.cross_entropy(model(x), y))
        reducer.reduce(optimizer)
        loop.clip_gradients(model, optimizer, max_norm=1e9)
        optimizer.step()
    return {"difference": float((flat(module) - flat(trained)).abs().max()), "identical": identical(flat(module))}


def other_namespace() -> dict[str, Any]:
    """`pytorch_lightning` takes the same callback, alone and in a list."""

    class Module(pytorch_lightning.LightningModule):
        def __init__(self) -> None:
            super().__init__()
            self.net = Net()

        def training_step(self, batch: Any, index: int) -> torch.Tensor:
            return nn.functional.cross_entropy(self.net(batch[0]), batch[1])

        def configure_optimizers(self) -> Any:
            return torch.optim.SGD(self.parameters(), lr=0.1)

        def train_dataloader(self) -> Any:
            return torch.utils.data.DataLoader(blobs(40 * world()), batch_size=8)

    module, robust = Module(), RobustDDP("median", f=1)
    trainer = pytorch_lightning.Trainer(
        **QUIET, accelerator="cpu", devices=world(), strategy="ddp", max_epochs=1, callbacks=robust
    )
    trainer.fit(module)
    return {
        "identical": identical(flat(module)),
        "steps": trainer.global_step,
        "aggregator": robust.reducer.audit.aggregator,
    }


class Second(Net):
    """Configurations that no robust reduction can be right for."""

    def __init__(self, what: str) -> None:
        super().__init__()
        self.what = what
        if what == "sparse":
            self.table = nn.Embedding(4, 2, sparse=True)

    def configure_optimizers(self) -> Any:
        if self.what == "lbfgs":
            return torch.optim.LBFGS(self.parameters())
        return super().configure_optimizers()


def refused() -> dict[str, str]:
    """What each of these says, before anything has been trained."""
    return {
        "too few": error_of(RobustDDP("krum", f=1)),
        "whole rows": error_of(RobustDDP("dnc", f=1)),
        "needs more": error_of(RobustDDP("fltrust", f=1)),
        "lbfgs": error_of(RobustDDP("median"), Second("lbfgs")),
        "sparse": error_of(RobustDDP("median"), Second("sparse")),
        "twice": error_of(RobustDDP("median"), strategy=RobustDDPStrategy("median", process_group_backend="gloo")),
        "own hook": error_of(RobustDDP("median"), ddp_comm_hook=lambda state, bucket: None),
        "one device": error_of(RobustDDP("median"), strategy="auto", devices=1),
    }


def error_of(robust: RobustDDP, module: pl.LightningModule | None = None, **options: Any) -> str:
    """What stops the training before its first step."""
    module = module or Net()
    start = flat(module)
    strategy = options.pop("strategy", None) or DDPStrategy(process_group_backend="gloo", **options)
    try:
        fit(module, {}, {"strategy": strategy, "devices": options.get("devices", world())}, robust)
    except ByzflowError as error:
        assert torch.equal(start, flat(module))
        return f"{type(error).__name__}: {error}"
    return "nothing"


class Corrupt(Dataset[Any]):
    """Some samples of the last rank cannot be read, or it has fewer."""

    def __init__(self, what: str) -> None:
        self.what, self.samples = what if rank() == world() - 1 else "", blobs(40, seed=rank())

    def __len__(self) -> int:
        return 16 if self.what == "short" else 40

    def __getitem__(self, index: int) -> Any:
        if self.what == "corrupt" and index == 9:
            raise OSError("cannot read the file")
        return self.samples[index]


class Stream(IterableDataset[Any]):
    """Data without a length, which end earlier on the last rank."""

    def __iter__(self) -> Iterator[Any]:
        return iter(Corrupt("short")[i] for i in range(len(Corrupt("short"))))


def uneven() -> dict[str, Any]:
    """Ranks whose data end at different times, or cannot be read, make as many steps."""
    found = {}
    for name, data in (("short", Corrupt("short")), ("corrupt", Corrupt("corrupt")), ("stream", Stream())):
        module, robust = fresh(Net), RobustDDP(f=1)
        module.train_dataloader = lambda data=data: DataLoader(data, batch_size=8)  # type: ignore[method-assign]
        with said() as lines:
            trainer = fit(module, {}, {"use_distributed_sampler": False, "max_epochs": 2}, robust)
        rejected = dict(robust.reducer.record.rejected)
        found[name] = {"steps": trainer.global_step, "rejected": rejected, "identical": identical(flat(module))}
        found[name]["said"] = next((line for line in lines if "no aggregator is set" not in line), "")
        found[name]["recommendations"] = sum("no aggregator is set" in line for line in lines)
    return found


class Wrong(Net):
    """A mistake in the program, which all ranks have."""

    def training_step(self, batch: Any, index: int) -> torch.Tensor:
        raise ZeroDivisionError("of the program")


def program_error() -> str:
    """An error of all ranks ends the run, as it does without byzflow."""
    try:
        fit(fresh(Wrong), {}, {}, RobustDDP(f=1))
    except ZeroDivisionError as error:
        return str(error)
    return "nothing"


class Lost(Net):
    """Its loss is NaN on every rank."""

    def training_step(self, batch: Any, *rest: Any) -> Any:
        return super().training_step(batch, *rest) * torch.nan


def idle() -> str:
    """Steps in a row in which no rank has a gradient end the run."""
    try:
        fit(fresh(Lost), {}, {}, RobustDDP(f=1, max_errors=3))
    except ByzflowError as error:
        return str(error)
    return "nothing"


class Filling(Net):
    """Takes no steps at first, as when it fills a buffer."""

    def training_step(self, batch: Any, *rest: Any) -> Any:
        return super().training_step(batch, *rest) if rest[0] > 6 else None


def idle_at_first() -> str:
    """A module may skip as many steps as it likes."""
    try:
        fit(fresh(Filling), {}, {}, RobustDDP(f=1, max_errors=3))
    except ByzflowError as error:
        return str(error)
    return "nothing"


class Copied(Starved):
    """Copies itself in the middle of the training, as callbacks do."""

    def on_train_epoch_end(self) -> None:
        if self.trainer is not None:
            for other in (copy.deepcopy(self), pickle.loads(pickle.dumps(self))):
                other.__dict__["_trainer"] = None
                other.on_train_epoch_end()  # a copy is on its own: it agrees with nobody

    @property
    def trainer(self) -> Any:
        return self._trainer

    @trainer.setter
    def trainer(self, trainer: Any) -> None:
        self._trainer = trainer


def averaged() -> dict[str, bool]:
    """Callbacks that average weights, beside a rank that sends NaN."""
    found = {}
    averaging = [callbacks.StochasticWeightAveraging(0.01, swa_epoch_start=1)]
    if hasattr(callbacks, "EMAWeightAveraging"):  # from Lightning 2.6 on
        averaging.append(callbacks.EMAWeightAveraging(decay=0.5))
    for each in averaging:
        module = fresh(lambda: Copied(False))
        fit(module, {}, {"max_epochs": 3}, RobustDDP(f=1), each)
        found[type(each).__name__] = identical(flat(module)) and module.accuracy() > 0.8
    return found


class Measured(Net):
    """Counts with a metric of torchmetrics; the last rank has the wrong labels."""

    def __init__(self) -> None:
        super().__init__()
        self.right = torchmetrics.Accuracy("multiclass", num_classes=4)

    def validation_step(self, batch: Any, index: int) -> None:
        x, y = batch
        self.right(self(x), (y + (rank() == world() - 1)) % 4)
        self.log("accuracy", self.right)
        self.log("largest", float(rank()), reduce_fx="max", sync_dist=True)


def evaluated() -> dict[str, Any]:
    """What `trainer.validate` tells, of a model that is nearly always right."""
    module = fresh(Measured)
    trainer = fit(module, {}, {"max_epochs": 3}, RobustDDP(f=1))
    return trainer.validate(module, DataLoader(blobs(64, seed=2), batch_size=8), verbose=False)[0]


class _Fails(torch.autograd.Function):
    """Runs out of memory in the backward pass."""

    @staticmethod
    def forward(ctx: Any, x: torch.Tensor) -> torch.Tensor:
        return x.clone()

    @staticmethod
    def backward(ctx: Any, *gradients: torch.Tensor) -> Any:
        raise torch.OutOfMemoryError("CUDA out of memory")


class Large(Net):
    """Needs too much memory on the last rank in two steps: between its layers, and when a batch moves to the device."""

    def __init__(self, **options: Any) -> None:
        super().__init__(**options)
        self.first.register_forward_hook(lambda _, batch, hidden: _Fails.apply(hidden) if self.lacks(0) else hidden)

    def lacks(self, index: int) -> bool:
        return self.training and self.global_rank == world() - 1 and self.trainer.fit_loop.batch_idx == index

    def transfer_batch_to_device(self, batch: Any, device: Any, index: int) -> Any:
        if self.lacks(2):
            raise torch.OutOfMemoryError("CUDA out of memory")
        return super().transfer_batch_to_device(batch, device, index)


def without_memory() -> dict[str, Any]:
    """One rank runs out of memory, with gradients that are exchanged during the backward pass, or after it."""
    found = {}
    cases: dict[str, tuple[dict[str, Any], dict[str, Any], dict[str, Any]]] = {
        "one bucket": ({}, {}, {}),
        "many buckets": ({"bucket_cap_mb": 1e-4}, {}, {}),
        "unused": ({"find_unused_parameters": True}, {}, {"unused": "one"}),
        "accumulated": ({}, {"accumulate_grad_batches": 2}, {}),
        "half": ({}, half(), {}),
    }
    for name, (ddp, options, net) in cases.items():
        module, robust = fresh(lambda net=net: Large(**net)), RobustDDP(f=1)
        trainer = fit(module, ddp, {"max_epochs": 2, **options}, robust)
        record = {"steps": trainer.global_step, "rejected": dict(robust.reducer.record.rejected)}
        found[name] = {**record, "identical": identical(flat(module)), "learnt": module.accuracy() > 0.8}
    return found
