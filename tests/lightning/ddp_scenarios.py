"""Run by four ranks: RobustDDP with Fabric, checkpoints, logging, uneven data, SIGTERM and failed steps."""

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
from byzflow_lightning.reducer import gathers
from byzflow_lightning.reducer.exchange import collectives
from byzflow_lightning.reducer.host import local_links
from tests.lightning.model import Net, NetWithAttacker, make_blobs
from tests.lightning.rank_training import (
    QUIET_OPTIONS,
    build_seeded,
    fit_on_ranks,
    flatten_parameters,
    get_rank,
    get_world_size,
    is_equal_on_all_ranks,
    make_float16_options,
    make_shared_folder,
)

CHAIN = "nnm | trimmed_mean"


def disable_overlap() -> Any:
    """Aggregate after the backward pass, so that what happens to gradients there counts."""
    return mock.patch.object(checks, "can_overlap", return_value=False)


@contextmanager
def capture_log_lines() -> Iterator[list[str]]:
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


def compare_overlap_modes() -> dict[str, Any]:
    """The whole gradient counts, however many buckets it travels in."""
    modules = [build_seeded(Net), build_seeded(Net)]
    small_buckets = {"bucket_cap_mb": 1e-4}
    fit_on_ranks(modules[0], small_buckets, {}, RobustDDP(CHAIN, f=1))
    with disable_overlap():
        fit_on_ranks(modules[1], small_buckets, {}, RobustDDP(CHAIN, f=1))
    return {
        "difference": float((flatten_parameters(modules[0]) - flatten_parameters(modules[1])).abs().max()),
        "identical": is_equal_on_all_ranks(flatten_parameters(modules[0])),
    }


def exchange_large_gradients() -> dict[str, Any]:
    """Large gradients travel in single messages; with the parameters that these functions have in torch 2.4."""

    def isend(tensor: torch.Tensor, dst: int, group: Any = None, tag: int = 0) -> Any:
        return send(tensor, dst, group, tag)

    def irecv(tensor: torch.Tensor, src: int | None = None, group: Any = None, tag: int = 0) -> Any:
        return receive(tensor, src, group, tag)

    def gather(tensor: torch.Tensor, into: Any = None, dst: int = 0, group: Any = None, async_op: bool = False) -> Any:
        return collect(tensor, into, dst, group, async_op)

    send, receive, collect = dist.isend, dist.irecv, dist.gather
    modules = [build_seeded(Net), build_seeded(Net)]
    fit_on_ranks(modules[0], {}, {}, RobustDDP("momentum | median"))
    with (
        mock.patch.multiple(dist, isend=isend, irecv=irecv, gather=gather),
        mock.patch.object(gathers, "MAX_SMALL_BYTES", 0),
    ):
        trainer = fit_on_ranks(modules[1], {}, {}, RobustDDP("momentum | median"))
        trainer.save_checkpoint(Path(make_shared_folder(), "large.ckpt"))
    return {
        "equal": torch.equal(flatten_parameters(modules[0]), flatten_parameters(modules[1])),
        "identical": is_equal_on_all_ranks(flatten_parameters(modules[1])),
    }


def train_with_nan_on_all_ranks() -> dict[str, Any]:
    """Every rank has NaN: nothing moves, in either precision."""
    reports: dict[str, Any] = {}
    for name, options in (("32", dict), ("16", make_float16_options)):
        module, robust = build_seeded(lambda: NetWithAttacker("all nan")), RobustDDP(f=1)
        start = flatten_parameters(module)
        with disable_overlap():
            trainer = fit_on_ranks(module, {}, options(), robust)
        scaler = getattr(trainer.precision_plugin, "scaler", None)
        reports[name] = {
            "moved": not torch.equal(start, flatten_parameters(module)),
            "skipped": robust.reducer.record.skipped,
            "rejected": dict(robust.reducer.record.rejected),
            "scale": scaler.get_scale() if scaler else None,
        }
    return reports


class NetWithBadBatches(Net):
    """Rank 0 gets pictures of NaN, and the last rank empty batches."""

    def __init__(self, empty: bool) -> None:
        super().__init__(norm=not empty)
        self.empty = empty

    def training_step(self, batch: Any, index: int) -> torch.Tensor:
        x, y = batch
        if self.empty and self.global_rank == get_world_size() - 1:
            x, y = x[:0], y[:0]
        if not self.empty and self.global_rank == 0:
            x = x * torch.nan
        return super().training_step((x, y), index)


def train_on_bad_batches() -> dict[str, Any]:
    """Batches that are no good: gradients, and BatchNorm's statistics of rank 0."""
    reports: dict[str, Any] = {}
    for name, empty in (("nan", False), ("empty", True)):
        module, robust = build_seeded(lambda empty=empty: NetWithBadBatches(empty)), RobustDDP(f=1)
        fit_on_ranks(module, {}, {"max_epochs": 3}, robust)
        reports[name] = {
            "accuracy": module.accuracy(),
            "finite": all(bool(b.isfinite().all()) for b in module.buffers()),
            "identical": is_equal_on_all_ranks(flatten_parameters(module), *module.buffers()),
            "rejected": dict(robust.reducer.record.rejected),
        }
    return reports


def train_with_falsified_shard() -> dict[str, Any]:
    """The last rank falsifies whatever it is to share: its part of the result, or its gradient where it has no part."""
    honest = gathers.start_all_gather

    def gather_falsified_shard(row: torch.Tensor, own_shard: torch.Tensor, group: Any) -> list[Any]:
        if get_rank() == get_world_size() - 1 and own_shard.is_floating_point():
            own_shard.fill_(100.0)
        return honest(row, own_shard, group)

    reports: dict[str, Any] = {}
    for trust in ("shard", "gather"):
        module = build_seeded(Net)
        with (
            disable_overlap(),
            mock.patch.object(gathers, "start_all_gather", gather_falsified_shard),
            mock.patch.object(collectives, "start_all_gather", gather_falsified_shard),
        ):
            fit_on_ranks(module, {}, {"max_epochs": 3}, RobustDDP("median", f=1, trust=trust))
        reports[trust] = {"accuracy": module.accuracy(), "largest": float(flatten_parameters(module).abs().max())}
    return reports


def collect_logger_output() -> dict[str, Any]:
    """What a logger and the progress bar get."""
    folder = Path(make_shared_folder())
    module = build_seeded(lambda: NetWithAttacker("flipped loss"))
    options = {"logger": CSVLogger(folder), "log_every_n_steps": 1}
    robust = RobustDDP("arc | caf", f=1)
    with capture_log_lines() as lines:
        trainer = fit_on_ranks(module, {}, {"max_epochs": 2, "limit_train_batches": 10, **options}, robust)
    header = next(folder.rglob("metrics.csv")).read_text().splitlines()[0] if get_rank() == 0 else ""
    short = {"max_epochs": 1, "limit_train_batches": 2}
    unaudited = RobustDDP("arc | caf", f=1, audit=False)
    silent = fit_on_ranks(build_seeded(lambda: NetWithAttacker("flipped loss")), {}, short, unaudited)
    return {
        "header": header.split(","),
        "bar": sorted(trainer.progress_bar_metrics),
        "log": lines,
        "weighed": (trainer.strategy.reducer.record.weighed, silent.strategy.reducer.record.weighed),
    }


def resume_stateful_aggregators() -> dict[str, Any]:
    """Two epochs at once, and one after the other through a checkpoint, for rules that remember."""
    reports: dict[str, Any] = {}
    for trust in ("shard", "gather"):
        for aggregator in ("momentum | median", "centered_clipping(tau=1.0)"):
            file = Path(make_shared_folder(), "half.ckpt")
            uninterrupted, first, second = build_seeded(Net), build_seeded(Net), build_seeded(Net)
            fit_on_ranks(uninterrupted, {}, {"max_epochs": 2}, RobustDDP(aggregator, trust=trust))
            trainer = fit_on_ranks(first, {}, {"max_epochs": 1}, RobustDDP(aggregator, trust=trust))
            trainer.save_checkpoint(file)
            state = torch.load(file, weights_only=True)
            resumed_trainer = pl.Trainer(
                **QUIET_OPTIONS,
                accelerator="cpu",
                devices=get_world_size(),
                strategy=DDPStrategy(process_group_backend="gloo"),
                max_epochs=2,
                callbacks=[RobustDDP(aggregator, trust=trust)],
            )
            resumed_trainer.fit(second, ckpt_path=file)
            forgetful = build_seeded(Net)
            forgetful.load_state_dict(state["state_dict"])
            reports[f"{aggregator} / {trust}"] = {
                "exact": torch.equal(flatten_parameters(uninterrupted), flatten_parameters(second)),
                "went on": not torch.equal(flatten_parameters(first), flatten_parameters(second)),
                "identical": is_equal_on_all_ranks(flatten_parameters(second)),
                "remembers": bool(state["byzflow"]["memories"][0]),
                "verdict": str(make_verdict(resumed_trainer.strategy)).partition(":")[0],
            }
    return reports


class NetWithSigterm(Net):
    """One rank gets SIGTERM within its second batch of the training, or of the validation."""

    def __init__(self, signaled_rank: int, in_training: bool) -> None:
        super().__init__(norm=True)
        self.signaled_rank, self.in_training = signaled_rank, in_training

    def training_step(self, batch: Any, index: int) -> Any:
        if (get_rank(), index, self.training) == (self.signaled_rank, 1, self.in_training):
            signal.raise_signal(signal.SIGTERM)
        return super().training_step(batch, index)

    def validation_step(self, batch: Any, index: int) -> None:
        self.log("val_loss", self.training_step(batch, index), sync_dist=True)

    def val_dataloader(self) -> Any:
        return self.train_dataloader()


class NetWithLateSigterm(Net):
    def on_train_end(self) -> None:
        signal.raise_signal(signal.SIGTERM)


def send_sigterm_after_last_step() -> str:
    """The exception after a SIGTERM that came behind the last step."""
    with pytest.raises(SystemExit) as exited:
        fit_on_ranks(build_seeded(NetWithLateSigterm), {}, {"max_epochs": 1}, RobustDDP(f=1))
    return exited.typename


def send_sigterm_to_one_rank() -> list[Any]:
    """The steps in the checkpoint that all ranks save together after SIGTERM, and the exit code of rank 0."""
    ends = []
    for signaled_rank, in_training in ((0, True), (2, True), (3, False)):
        saver = callbacks.OnExceptionCheckpoint(make_shared_folder())
        options = {"max_epochs": 3, "num_sanity_val_steps": 0, "enable_checkpointing": True}
        with pytest.raises(SystemExit) as exited, mock.patch.object(termination, "MAX_EVALUATION_WAIT_S", math.inf):
            fit_on_ranks(
                build_seeded(partial(NetWithSigterm, signaled_rank, in_training)), {}, options, RobustDDP(f=1), saver
            )
        ends.append([torch.load(saver.ckpt_path, weights_only=True)["global_step"], exited.value.code])
    return ends


class NetWithMisscaledInputs(Net):
    """Rank 2 may have inputs in another unit. BatchNorm hides that from its gradient."""

    def __init__(self, factor: float) -> None:
        super().__init__(norm=True)
        self.factor = factor if get_rank() == 2 else 1

    def training_step(self, batch: Any, index: int) -> Any:
        return super().training_step((batch[0] * self.factor, batch[1]), index)


def train_on_misscaled_inputs() -> list[list[str]]:
    """The lines of the log about running statistics, without and with a rank whose inputs are 16 times as large."""
    reports = []
    for factor in (1, 16):
        with capture_log_lines() as lines:
            fit_on_ranks(build_seeded(partial(NetWithMisscaledInputs, factor)), {}, {"max_epochs": 4}, RobustDDP(f=1))
        reports.append([line for line in lines if "running statistics" in line])
    return reports


def compare_sockets_with_gloo() -> dict[str, Any]:
    """Sums and a training by the sockets of one machine, and by gloo because the last rank has no such socket."""
    group, device = dist.group.WORLD, torch.device("cpu")

    def sum_and_train() -> tuple[bool, list[torch.Tensor]]:
        generator = torch.Generator().manual_seed(get_rank())
        parts = [torch.randn(size, dtype=torch.float64, generator=generator) for size in (1, 7, 16, 21, 4099)]
        sums = [gathers.sum_on_host(part, group, device) for part in parts]
        fit_on_ranks(module := build_seeded(partial(NetWithMisscaledInputs, 16)), {}, {"max_epochs": 2}, RobustDDP(f=1))
        return local_links.get_local_links(group, device) is not None, [*sums, *module.state_dict().values()]

    has_links, expected = sum_and_train()
    elsewhere = mock.patch.object(local_links, "_get_user", side_effect=OSError) if get_rank() == 3 else nullcontext()
    always_ring = mock.patch.object(gathers, "MAX_GATHERED_SUM_BYTES", 0)
    with mock.patch.object(local_links, "_LINKS", WeakKeyDictionary()), elsewhere, always_ring:
        keeps_links, actual = sum_and_train()
    return {"links": [has_links, keeps_links], "equal": all(map(torch.equal, expected, actual))}


def resume_with_other_aggregator() -> dict[str, str]:
    """Another aggregator can go on where neither remembers anything; so can a larger f."""
    reports = {}
    for before, now in ((CHAIN, None), ("momentum | median", CHAIN), (CHAIN, "momentum | median")):
        file = Path(make_shared_folder(), "half.ckpt")
        fit_on_ranks(
            build_seeded(Net), {}, {"max_epochs": 1}, RobustDDP(before, f=0 if now is None else 1)
        ).save_checkpoint(file)
        module = build_seeded(Net)
        try:
            trainer = fit_on_ranks(module, {}, {"max_epochs": 2}, RobustDDP(now, f=1), ckpt_path=file)
            reports[f"{before} -> {now}"] = f"{trainer.global_step} steps"
        except ByzflowError as error:
            reports[f"{before} -> {now}"] = str(error)
    return reports


def resume_with_other_world_size() -> str:
    """A memory of other ranks does not fit."""
    robust = RobustDDP("momentum | median")
    vector = torch.zeros(flatten_parameters(Net()).numel())
    memories = [{"momentum": [vector] * (get_world_size() + 1)}]
    robust.reducer.load_state_dict(robust.reducer.state_dict() | {"memories": memories})
    return catch_fit_error(robust)


def unfreeze_during_training() -> dict[str, Any]:
    """Parameters that begin to train in the middle are aggregated from then on."""

    class UnfreezingNet(Net):
        def __init__(self) -> None:
            super().__init__()
            self.first.requires_grad_(False)

        def on_train_epoch_start(self) -> None:
            if self.current_epoch == 1:
                self.first.requires_grad_(True)

    module = build_seeded(UnfreezingNet)
    before = module.first.weight.detach().clone()
    try:
        fit_on_ranks(module, {"find_unused_parameters": True}, {"max_epochs": 2}, RobustDDP("median", f=1))
    except ByzflowError as error:
        return {"refused": str(error)}
    return {
        "identical": is_equal_on_all_ranks(flatten_parameters(module)),
        "moved": not torch.equal(before, module.first.weight),
    }


def compare_layerwise_rules() -> dict[str, Any]:
    """Each parameter has weights of its own, with either trust, and also at the end of a chain."""
    reports = {}
    for spec in ("layerwise(rule=nnm | median)", "layerwise(rule=arc | caf)", "arc | layerwise(rule=caf)"):
        for trust in ("shard", "gather"):
            model = nn.parallel.DistributedDataParallel(nn.Sequential(nn.Linear(5, 7), nn.Linear(7, 3)))
            reducer = RobustReducer(spec, f=1, trust=trust)
            reducer.attach(model, overlap=True)
            x = torch.randn(4, 5, generator=torch.Generator().manual_seed(get_rank()))
            own = torch.autograd.grad(model.module(x).square().sum(), list(model.parameters()))
            layers = [gathers.all_gather_rows(gradient.flatten(), dist.group.WORLD) for gradient in own]
            model(x).square().sum().backward()
            expected = reducer.aggregator.explain(list(zip(*layers, strict=True)))
            audit = reducer.reduce(torch.optim.SGD(model.parameters()))
            actual = torch.cat([p.grad.flatten() for p in model.parameters()])
            gaps = torch.cat([actual - torch.cat(expected.value), torch.tensor(audit.weights) - expected.weights])
            reports[f"{spec}, {trust}"] = float(gaps.abs().max())
    module = build_seeded(Net)
    fit_on_ranks(module, {}, {}, RobustDDP("layerwise(rule=arc | caf)", f=1))
    return {"identical": is_equal_on_all_ranks(flatten_parameters(module)), "gaps": reports}


def watch_short_training() -> list[str]:
    """The log of a training that is too short for `RankWatch`."""
    with capture_log_lines() as lines:
        fit_on_ranks(build_seeded(Net), {}, {"max_epochs": 1, "limit_train_batches": 3}, RankWatch(every=2))
    return lines


def compare_fabric_with_trainer() -> dict[str, Any]:
    """The reducer in a loop of one's own: the same as under the Trainer."""
    trained = build_seeded(Net)
    fit_on_ranks(trained, {}, {"limit_train_batches": 3}, RobustDDP(CHAIN, f=1))
    reducer = RobustReducer(CHAIN, f=1)
    loop = Fabric(accelerator="cpu", devices=get_world_size(), strategy="ddp", callbacks=[reducer])
    loop.launch()
    module = build_seeded(Net)
    model, optimizer = loop.setup(module, torch.optim.SGD(module.parameters(), lr=0.1, momentum=0.9))
    for index, (x, y) in enumerate(trained.trainer.train_dataloader):
        if index == 3:
            break
        optimizer.zero_grad()
        loop.backward(nn.functional.cross_entropy(model(x), y))
        reducer.reduce(optimizer)
        loop.clip_gradients(model, optimizer, max_norm=1e9)
        optimizer.step()
    return {
        "difference": float((flatten_parameters(module) - flatten_parameters(trained)).abs().max()),
        "identical": is_equal_on_all_ranks(flatten_parameters(module)),
    }


def fit_with_pytorch_lightning() -> dict[str, Any]:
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
            return torch.utils.data.DataLoader(make_blobs(40 * get_world_size()), batch_size=8)

    module, robust = Module(), RobustDDP("median", f=1)
    trainer = pytorch_lightning.Trainer(
        **QUIET_OPTIONS, accelerator="cpu", devices=get_world_size(), strategy="ddp", max_epochs=1, callbacks=robust
    )
    trainer.fit(module)
    return {
        "identical": is_equal_on_all_ranks(flatten_parameters(module)),
        "steps": trainer.global_step,
        "aggregator": robust.reducer.audit.aggregator,
    }


class UnsupportedNet(Net):
    """Configurations that no robust reduction can be right for."""

    def __init__(self, case: str) -> None:
        super().__init__()
        self.case = case
        if case == "sparse":
            self.table = nn.Embedding(4, 2, sparse=True)

    def configure_optimizers(self) -> Any:
        if self.case == "lbfgs":
            return torch.optim.LBFGS(self.parameters())
        return super().configure_optimizers()


def collect_refusals() -> dict[str, str]:
    """What each of these says, before anything has been trained."""
    return {
        "too few": catch_fit_error(RobustDDP("krum", f=1)),
        "whole rows": catch_fit_error(RobustDDP("dnc", f=1)),
        "needs more": catch_fit_error(RobustDDP("fltrust", f=1)),
        "lbfgs": catch_fit_error(RobustDDP("median"), UnsupportedNet("lbfgs")),
        "sparse": catch_fit_error(RobustDDP("median"), UnsupportedNet("sparse")),
        "twice": catch_fit_error(
            RobustDDP("median"), strategy=RobustDDPStrategy("median", process_group_backend="gloo")
        ),
        "own hook": catch_fit_error(RobustDDP("median"), ddp_comm_hook=lambda state, bucket: None),
        "one device": catch_fit_error(RobustDDP("median", f=1), strategy="auto", devices=1),
    }


def catch_fit_error(robust: RobustDDP, module: pl.LightningModule | None = None, **options: Any) -> str:
    """What stops the training before its first step."""
    module = module or Net()
    start = flatten_parameters(module)
    strategy = options.pop("strategy", None) or DDPStrategy(process_group_backend="gloo", **options)
    try:
        fit_on_ranks(module, {}, {"strategy": strategy, "devices": options.get("devices", get_world_size())}, robust)
    except ByzflowError as error:
        assert torch.equal(start, flatten_parameters(module))
        return f"{type(error).__name__}: {error}"
    return "nothing"


class FaultyDataset(Dataset[Any]):
    """Some samples of the last rank cannot be read, or it has fewer."""

    def __init__(self, case: str) -> None:
        self.case, self.samples = case if get_rank() == get_world_size() - 1 else "", make_blobs(40, seed=get_rank())

    def __len__(self) -> int:
        return 16 if self.case == "short" else 40

    def __getitem__(self, index: int) -> Any:
        if self.case == "corrupt" and index == 9:
            raise OSError("cannot read the file")
        return self.samples[index]


class UnevenStream(IterableDataset[Any]):
    """Data without a length, which end earlier on the last rank."""

    def __iter__(self) -> Iterator[Any]:
        return iter(FaultyDataset("short")[i] for i in range(len(FaultyDataset("short"))))


def train_on_uneven_data() -> dict[str, Any]:
    """Ranks whose data end at different times, or cannot be read, make as many steps."""
    reports = {}
    for name, data in (
        ("short", FaultyDataset("short")),
        ("corrupt", FaultyDataset("corrupt")),
        ("stream", UnevenStream()),
    ):
        module, robust = build_seeded(Net), RobustDDP(f=1)
        module.train_dataloader = lambda data=data: DataLoader(data, batch_size=8)  # type: ignore[method-assign]
        with capture_log_lines() as lines:
            trainer = fit_on_ranks(module, {}, {"use_distributed_sampler": False, "max_epochs": 2}, robust)
        rejected = dict(robust.reducer.record.rejected)
        reports[name] = {
            "steps": trainer.global_step,
            "rejected": rejected,
            "identical": is_equal_on_all_ranks(flatten_parameters(module)),
        }
        reports[name]["log"] = next((line for line in lines if "no aggregator is set" not in line), "")
    return reports


class NetThatRaises(Net):
    """A mistake in the program, which all ranks have."""

    def training_step(self, batch: Any, index: int) -> torch.Tensor:
        raise ZeroDivisionError("of the program")


def raise_on_all_ranks() -> str:
    """An error of all ranks ends the run, as it does without byzflow."""
    try:
        fit_on_ranks(build_seeded(NetThatRaises), {}, {}, RobustDDP(f=1))
    except ZeroDivisionError as error:
        return str(error)
    return "nothing"


class NetWithNaNLoss(Net):
    """Its loss is NaN on every rank."""

    def training_step(self, batch: Any, *rest: Any) -> Any:
        return super().training_step(batch, *rest) * torch.nan


def train_without_usable_gradients() -> str:
    """Steps in a row in which no rank has a gradient end the run."""
    try:
        fit_on_ranks(build_seeded(NetWithNaNLoss), {}, {}, RobustDDP(f=1, max_errors=3))
    except ByzflowError as error:
        return str(error)
    return "nothing"


class NetWithSkippedFirstSteps(Net):
    """Takes no steps at first, as when it fills a buffer."""

    def training_step(self, batch: Any, *rest: Any) -> Any:
        return super().training_step(batch, *rest) if rest[0] > 6 else None


def skip_first_steps() -> str:
    """A module may skip as many steps as it likes."""
    try:
        fit_on_ranks(build_seeded(NetWithSkippedFirstSteps), {}, {}, RobustDDP(f=1, max_errors=3))
    except ByzflowError as error:
        return str(error)
    return "nothing"


class SelfCopyingNet(NetWithBadBatches):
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


def train_with_weight_averaging() -> dict[str, bool]:
    """Callbacks that average weights, beside a rank that sends NaN."""
    reports = {}
    averaging = callbacks.StochasticWeightAveraging(0.01, swa_epoch_start=1), callbacks.EMAWeightAveraging(decay=0.5)
    for callback in averaging:
        module = build_seeded(lambda: SelfCopyingNet(False))
        fit_on_ranks(module, {}, {"max_epochs": 3}, RobustDDP(f=1), callback)
        reports[type(callback).__name__] = is_equal_on_all_ranks(flatten_parameters(module)) and module.accuracy() > 0.8
    return reports


class _OutOfMemoryInBackward(torch.autograd.Function):
    """Runs out of memory in the backward pass."""

    @staticmethod
    def forward(ctx: Any, x: torch.Tensor) -> torch.Tensor:
        return x.clone()

    @staticmethod
    def backward(ctx: Any, *gradients: torch.Tensor) -> Any:
        raise torch.OutOfMemoryError("CUDA out of memory")


class OutOfMemoryNet(Net):
    """Needs too much memory on the last rank in two steps: between its layers, and when a batch moves to the device."""

    def __init__(self, **options: Any) -> None:
        super().__init__(**options)
        self.first.register_forward_hook(
            lambda _, batch, hidden: _OutOfMemoryInBackward.apply(hidden) if self.is_out_of_memory(0) else hidden
        )

    def is_out_of_memory(self, index: int) -> bool:
        return self.training and self.global_rank == get_world_size() - 1 and self.trainer.fit_loop.batch_idx == index

    def transfer_batch_to_device(self, batch: Any, device: Any, index: int) -> Any:
        if self.is_out_of_memory(2):
            raise torch.OutOfMemoryError("CUDA out of memory")
        return super().transfer_batch_to_device(batch, device, index)


def run_out_of_memory_on_one_rank() -> dict[str, Any]:
    """One rank runs out of memory, with gradients that are exchanged during the backward pass, or after it."""
    reports = {}
    cases: dict[str, tuple[dict[str, Any], dict[str, Any], dict[str, Any]]] = {
        "one bucket": ({}, {}, {}),
        "many buckets": ({"bucket_cap_mb": 1e-4}, {}, {}),
        "unused": ({"find_unused_parameters": True}, {}, {"unused": "one"}),
        "accumulated": ({}, {"accumulate_grad_batches": 2}, {}),
        "half": ({}, make_float16_options(), {}),
    }
    for name, (ddp, options, net) in cases.items():
        module, robust = build_seeded(lambda net=net: OutOfMemoryNet(**net)), RobustDDP(f=1)
        trainer = fit_on_ranks(module, ddp, {"max_epochs": 2, **options}, robust)
        record = {"steps": trainer.global_step, "rejected": dict(robust.reducer.record.rejected)}
        reports[name] = {
            **record,
            "identical": is_equal_on_all_ranks(flatten_parameters(module)),
            "learnt": module.accuracy() > 0.8,
        }
    return reports
