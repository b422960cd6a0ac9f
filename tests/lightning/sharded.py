"""Run by every rank: trains with FSDP while one rank is broken, and writes what came out.

`python -m tests.lightning.ranks 4 tests.lightning.sharded FILE`; with 6 ranks it tries hybrid sharding alone.
"""

from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any
from unittest import mock

import lightning.pytorch as pl
import torch
import torch.distributed as dist
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.strategies import FSDPStrategy, ModelParallelStrategy
from torch import Tensor, nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import FSDPModule, FullyShardedDataParallel, MixedPrecisionPolicy, fully_shard
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, Dataset

from byzflow.aggregation.participation import aggregate_round, resolve_aggregator
from byzflow.errors import ByzflowError
from byzflow_lightning import RankWatch, RobustDDP, RobustReducer
from byzflow_lightning.reducer.collectives import all_gather_rows
from tests.lightning.model import CLASSES, FEATURES, blobs
from tests.lightning.ranks import silence
from tests.lightning.run import QUIET, rank, shared_folder, world

STEPS = 60
TRAINED_FAULTS = ("none", "NaN", "garbage")
Fault = Callable[[Tensor], Tensor]
FAULTS: dict[str, Fault] = {
    "none": lambda g: g,
    "NaN": lambda g: g * torch.nan,
    "garbage": lambda g: 30 * g.norm() * torch.randn_like(g),
    "zero": lambda g: g * 0,
    "flipped": lambda g: -g,
}


def network() -> nn.Sequential:
    torch.manual_seed(3)
    return nn.Sequential(nn.Linear(FEATURES, 16), nn.ReLU(), nn.Linear(16, 15), nn.ReLU(), nn.Linear(15, CLASSES))


def loss_of(model: nn.Module, batch: tuple[Tensor, ...], fault: str = "none") -> Tensor:
    scores = model(batch[0]) + 0  # FSDP warns of views
    if rank() == world() - 1 and scores.requires_grad:
        scores.register_hook(FAULTS[fault])
    return nn.functional.cross_entropy(scores, batch[1])


def batch(step: int) -> tuple[Tensor, ...]:
    return noisy(32, seed=1000 * step + rank())


def noisy(count: int, seed: int) -> tuple[Tensor, ...]:
    """Samples of which a third has a random label, so that no loss comes near to 0."""
    x, y = blobs(count, seed).tensors
    draw = torch.Generator().manual_seed(seed + 1)  # those of `blobs` are the labels
    other = torch.randint(CLASSES, (count,), generator=draw)
    return x, torch.where(torch.rand(count, generator=draw) < 1 / 3, other, y)


# One gradient, beside byzflow's own aggregate of the whole gradients


def sharded(model: nn.Sequential, by_layer: bool = True, **options: Any) -> nn.Module:
    for layer in model if by_layer else ():
        if isinstance(layer, nn.Linear):
            fully_shard(layer, **options)
    return fully_shard(model, **options)


def whole(model: nn.Module) -> Tensor:
    grads = [p.grad for p in model.parameters()]
    return torch.cat([(g.full_tensor() if hasattr(g, "full_tensor") else g).flatten() for g in grads])


def gradient(
    build: Callable[[nn.Sequential], nn.Module] = sharded,
    *,
    fault: str = "garbage",
    aggregator: str | None = None,
    f: int = 1,
    by_layer: bool = True,
    passes: int = 1,
    last: bool = False,
    teams: int = 1,
) -> float:
    """The largest difference to the aggregate that `aggregate_round` finds, relative to the largest coordinate.

    With `last`, only the last of several backward passes is reduced.
    """
    model = network()
    rows, layers = [], [sum(p.numel() for p in layer.parameters()) for layer in model[::2]]
    torch.manual_seed(rank())
    for step in range(passes):
        loss_of(model, batch(step), fault).backward()
        if not last or step == passes - 1:
            rows.append(all_gather_rows(whole(model), dist.group.WORLD))
            model.zero_grad()
    rule = resolve_aggregator(aggregator, f)
    wanted = torch.zeros(sum(layers))
    for row in rows:
        for team in row.chunk(teams):
            parts = team.split(layers, 1) if by_layer else [team]
            wanted += torch.cat([aggregate_round(rule, list(part), f=f).value for part in parts]) / teams
    model.zero_grad()
    made = build(model)
    reducer = RobustReducer(aggregator, f)
    reducer.attach(made)
    torch.manual_seed(rank())
    for step in range(passes):
        if last:
            made.set_requires_gradient_sync(step == passes - 1)
        loss_of(made, batch(step), fault).backward()
    reducer.reduce(torch.optim.SGD(made.parameters(), lr=0.1))
    if isinstance(made, FullyShardedDataParallel):
        found = all_gather_rows(next(made.parameters()).grad, dist.group.WORLD).flatten()[: len(wanted)]
    else:
        found = whole(made)
    return float((found - wanted).abs().max() / wanted.abs().max())


def features() -> dict[str, float]:
    half = MixedPrecisionPolicy(reduce_dtype=torch.bfloat16)

    def fsdp1(model: nn.Sequential) -> nn.Module:
        return FullyShardedDataParallel(model, device_id=torch.device("cpu"))

    return {
        "each layer": gradient(),
        "a rank with NaN": gradient(fault="NaN"),
        "the model at once": gradient(lambda model: sharded(model, by_layer=False), by_layer=False),
        "kept whole after the forward pass": gradient(lambda model: sharded(model, reshard_after_forward=False)),
        "each backward pass reduced": gradient(passes=2),
        "the last backward pass reduced": gradient(passes=2, last=True),
        "median": gradient(aggregator="median"),
        "nnm | trimmed_mean": gradient(aggregator="nnm | trimmed_mean"),
        "FullyShardedDataParallel": gradient(fsdp1, by_layer=False),
        "bfloat16": gradient(lambda model: sharded(model, mp_policy=half)),
    }


def hybrid() -> dict[str, Any]:
    """Two replicas of three ranks each, and a broken rank in the second one."""
    mesh = init_device_mesh("cpu", (2, 3), mesh_dim_names=("replica", "shard"))
    difference = gradient(lambda model: sharded(model, mesh=mesh), teams=2)
    reducer, model = RobustReducer(f=1), sharded(network(), mesh=mesh)
    reducer.attach(model)
    for step in range(12):
        loss_of(model, batch(step), "garbage").backward()
        audit = reducer.reduce(torch.optim.SGD(model.parameters(), lr=0.1))
    return {
        "tensor parallel": tensor_parallel(),
        "difference": difference,
        "weights": audit.weights,
        "suspects": list(reducer.record.suspects(1)),
    }


def tensor_parallel() -> list[str]:
    """Why a mesh of 3 x 2 is refused, though each block begins with a parameter that FSDP alone shards."""
    mesh, errors = init_device_mesh("cpu", (3, 2), mesh_dim_names=("data", "tensor")), []
    block = nn.Sequential(nn.LayerNorm(8), nn.Linear(8, 8), nn.Linear(8, 8))
    parallelize_module(block, mesh["tensor"], {"1": ColwiseParallel(), "2": RowwiseParallel()})
    fully_shard(block, mesh=mesh["data"])
    for attach in (RobustReducer(f=1).attach, RankWatch().attach):
        try:
            attach(block)
        except ByzflowError as error:
            errors.append(str(error))
    return errors


# Trainings


def held_out(model: nn.Module) -> float:
    x, y = noisy(4000, seed=1)
    with torch.no_grad():
        return float(nn.functional.cross_entropy(model(x), y))


def train(fault: str) -> dict[str, Any]:
    """A plain loop."""
    model, reducer = sharded(network()), RobustReducer(f=1)
    reducer.attach(model)
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    for step in range(STEPS):
        optimizer.zero_grad()
        loss_of(model, batch(step), fault).backward()
        reducer.reduce(optimizer)
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
    return {"loss": held_out(model), "told": reducer.record.line(1)}


class Numbered(Dataset[int]):
    """Numbers of batches. The data of the last rank may end early."""

    def __init__(self, steps: int, gone: int = 0) -> None:
        self.steps = steps - (gone if rank() == world() - 1 else 0)

    def __len__(self) -> int:
        return self.steps

    def __getitem__(self, index: int) -> int:
        if index >= self.steps:
            raise IndexError(index)
        return index


class Module(pl.LightningModule):
    """A module for either FSDP: it shards itself for ModelParallelStrategy."""

    def __init__(self, fault: str = "none", new: bool = True, gone: int = 0) -> None:
        super().__init__()
        self.fault, self.new, self.gone = fault, new, gone
        self.model = network()

    def configure_model(self) -> None:
        if self.new and not isinstance(self.model, FSDPModule):
            self.model = sharded(self.model, mesh=self.device_mesh["data_parallel"])
        elif isinstance(self.trainer.strategy, OnCPU) and not isinstance(self.model, FullyShardedDataParallel):
            self.model = FullyShardedDataParallel(self.model, device_id=torch.device("cpu"), use_orig_params=True)

    def training_step(self, number: Tensor, index: int) -> Tensor:
        return loss_of(self.model, batch(int(number)), self.fault)

    def configure_optimizers(self) -> Any:
        return torch.optim.AdamW(self.parameters(), lr=0.01)

    def train_dataloader(self) -> Any:
        return DataLoader(Numbered(STEPS, self.gone))

    def validation_step(self, number: Tensor, index: int) -> None:
        self.log("val", loss_of(self.model, batch(int(number))))

    def val_dataloader(self) -> Any:
        return DataLoader(Numbered(5, 3 if self.gone else 0))


class OnCPU(FSDPStrategy):
    """Lightning wants a GPU for its own class alone."""


def fit(module: Module, *callbacks: pl.Callback, ckpt_path: Any = None, **options: Any) -> pl.Trainer:
    strategy = ModelParallelStrategy(world(), 1) if module.new else OnCPU(process_group_backend="gloo")
    trainer = pl.Trainer(
        accelerator="cpu", devices=world(), callbacks=list(callbacks), use_distributed_sampler=False,
        **{"strategy": strategy, "max_epochs": 1, "gradient_clip_val": 1.0 if module.new else None, **QUIET, **options},
    )  # fmt: skip
    trainer.fit(module, ckpt_path=ckpt_path)
    return trainer


def lightning(fault: str, new: bool) -> dict[str, Any]:
    module, robust = Module(fault, new), RobustDDP(f=1)
    fit(module, robust)
    return {"loss": held_out(module.model), "told": robust.reducer.record.line(1)}


def resumed() -> dict[str, Any]:
    """Two epochs at once, and with a break between them."""
    folder, found = shared_folder(), {}
    for name, whole in {"one file": True, "a folder": False}.items():
        ends = []
        for epochs, path in ((2, None), (1, None), (2, f"{folder}/{name}/last.ckpt")):
            module = Module()
            fit(
                module, RobustDDP(f=1), ModelCheckpoint(f"{folder}/{name}", save_last=True), ckpt_path=path,
                max_epochs=epochs, limit_train_batches=5, enable_checkpointing=True,
                strategy=ModelParallelStrategy(world(), 1, save_distributed_checkpoint=not whole),
            )  # fmt: skip
            ends.append(torch.cat([p.full_tensor().flatten() for p in module.parameters()]))
        found[name] = bool(torch.equal(ends[0], ends[2]))
    return found


def uneven() -> dict[str, Any]:
    """The data of one rank end early, for training and for validation."""
    robust = RobustDDP(f=1)
    module, watch = Module(gone=20), RankWatch()
    trainer = fit(module, robust, watch)
    rejected = dict(robust.reducer.record.rejected)
    return {"steps": trainer.global_step, "rejected": rejected, "val": float(trainer.callback_metrics["val"])}


def shared_gradient() -> bool:
    """One backward pass for two optimizers: both step."""
    model, reducer = sharded(network()), RobustReducer(f=1)
    reducer.attach(model)
    loss_of(model, batch(0)).backward()
    first, last = (torch.optim.SGD(layer.parameters(), lr=0.1) for layer in (model[0], model[4]))
    same = reducer.reduce(first) == reducer.reduce(last)
    return same and all(p.grad is not None for p in (*model[0].parameters(), *model[4].parameters()))


# Refused


def refused() -> dict[str, str]:
    def error(act: Callable[[], Any]) -> str:
        try:
            act()
        except ByzflowError as found:
            return str(found)
        return "nothing"

    def attach(model: nn.Module, *arguments: Any, **options: Any) -> str:
        return error(lambda: RobustReducer(*arguments, **options).attach(model))

    mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("data", "tensor"))
    split = network()
    parallelize_module(split, mesh["tensor"], {"0": ColwiseParallel()})
    fully_shard(split, mesh=mesh["data"])
    divided = sharded(network())
    for module in divided.modules():
        if isinstance(module, FSDPModule):
            module.set_gradient_divide_factor(3.0)

    def step() -> None:
        RobustReducer(f=1).attach(divided)
        loss_of(divided, batch(0)).backward()

    with mock.patch.object(FSDPModule, "set_custom_reduce_scatter", create=True):
        del FSDPModule.set_custom_reduce_scatter
        old = attach(sharded(network()), f=1)
    return {
        "a plain model": attach(network(), f=1),
        "gather": attach(sharded(network()), f=1, trust="gather"),
        "momentum": attach(sharded(network()), "momentum | median", 1),
        "too few": attach(sharded(network()), f=2),
        "tensor parallel": attach(split, f=1),
        "watch tensor parallel": error(lambda: RankWatch().attach(split)),
        "divide factor": error(step),
        "an old torch": old,
    }


# RankWatch


def watched(kind: str) -> dict[str, Any]:
    """Each fault, with the rank that is named; and whether gradients stay as they are."""
    found: dict[str, Any] = {}
    for fault in FAULTS:
        ends = []
        for watch in (None, RankWatch(every=2)):
            model: nn.Module = network()
            if kind == "DistributedDataParallel":
                model = DistributedDataParallel(model)
            elif kind == "FullyShardedDataParallel":
                model = FullyShardedDataParallel(model, device_id=torch.device("cpu"))
            elif kind == "fully_shard":
                model = sharded(model)  # type: ignore[arg-type]
            if watch is not None:
                watch.attach(model)
            torch.manual_seed(rank())
            for step in range(50 if fault != "NaN" else 7):
                model.zero_grad()
                data = blobs(32, seed=1000 * step + rank()).tensors
                loss_of(model, data, fault if fault != "NaN" or step > 4 else "none").backward()
                with torch.no_grad():
                    for p in model.parameters():
                        p -= 0.01 * p.grad
            mine = [p.to_local() if hasattr(p, "to_local") else p for p in model.parameters()]
            ends.append(torch.cat([each.detach().flatten() for each in mine]))
        found[fault] = {"same": torch.equal(ends[0].nan_to_num(9), ends[1].nan_to_num(9)), "named": watch.suspects()}
    return found


def main(arguments: list[str]) -> None:
    silence()
    if world() == 6:
        found: dict[str, Any] = hybrid()
    elif arguments[1:2] == ["watch"]:
        found = watched(arguments[2])
    elif arguments[1:] == ["train", "plain"]:
        found = {fault: train(fault) for fault in TRAINED_FAULTS}
    elif arguments[1:]:
        found = {fault: lightning(fault, new=arguments[2] == "ModelParallelStrategy") for fault in TRAINED_FAULTS}
    else:
        found = {
            "features": features(),
            "resumed": resumed(),
            "uneven": uneven(),
            "shared gradient": shared_gradient(),
            "refused": refused(),
        }
    if rank() == 0:
        Path(arguments[0]).write_text(json.dumps(found, indent=1))
