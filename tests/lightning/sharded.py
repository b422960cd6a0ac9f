"""Run by every rank: trains with FSDP while one rank is broken, and writes what came out.

`python -m tests.lightning.ranks 4 tests.lightning.sharded FILE`; with 6 ranks it tries hybrid sharding alone.
"""

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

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
from byzflow_lightning.reducer.gathers import all_gather_rows
from tests.lightning.model import CLASSES, FEATURES, make_blobs
from tests.lightning.rank_training import QUIET_OPTIONS, get_rank, get_world_size, make_shared_folder
from tests.lightning.ranks import silence_logs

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


def make_network() -> nn.Sequential:
    torch.manual_seed(3)
    return nn.Sequential(nn.Linear(FEATURES, 16), nn.ReLU(), nn.Linear(16, 15), nn.ReLU(), nn.Linear(15, CLASSES))


def compute_loss(model: nn.Module, batch: tuple[Tensor, ...], fault: str = "none") -> Tensor:
    scores = model(batch[0]) + 0  # FSDP warns of views
    if get_rank() == get_world_size() - 1 and scores.requires_grad:
        scores.register_hook(FAULTS[fault])
    return nn.functional.cross_entropy(scores, batch[1])


def make_batch(step: int) -> tuple[Tensor, ...]:
    return make_noisy_samples(32, seed=1000 * step + get_rank())


def make_noisy_samples(count: int, seed: int) -> tuple[Tensor, ...]:
    """Samples of which a third has a random label, so that no loss comes near to 0."""
    x, y = make_blobs(count, seed).tensors
    generator = torch.Generator().manual_seed(seed + 1)  # those of `make_blobs` are the labels
    other = torch.randint(CLASSES, (count,), generator=generator)
    return x, torch.where(torch.rand(count, generator=generator) < 1 / 3, other, y)


# One gradient, beside byzflow's own aggregate of the whole gradients


def shard_model(model: nn.Sequential, by_layer: bool = True, **options: Any) -> nn.Module:
    for layer in model if by_layer else ():
        if isinstance(layer, nn.Linear):
            fully_shard(layer, **options)
    return fully_shard(model, **options)


def gather_full_gradient(model: nn.Module) -> Tensor:
    grads = [p.grad for p in model.parameters()]
    return torch.cat([(g.full_tensor() if hasattr(g, "full_tensor") else g).flatten() for g in grads])


def measure_aggregate_error(
    build: Callable[[nn.Sequential], nn.Module] = shard_model,
    *,
    fault: str = "garbage",
    aggregator: str = "arc | caf",
    f: int = 1,
    by_layer: bool = True,
    passes: int = 1,
    last: bool = False,
    teams: int = 1,
) -> float:
    """The largest difference to the aggregate that `aggregate_round` finds, relative to the largest coordinate.

    With `last`, only the last of several backward passes is reduced.
    """
    model = make_network()
    rows, layers = [], [sum(p.numel() for p in layer.parameters()) for layer in model[::2]]
    torch.manual_seed(get_rank())
    for step in range(passes):
        compute_loss(model, make_batch(step), fault).backward()
        if not last or step == passes - 1:
            rows.append(all_gather_rows(gather_full_gradient(model), dist.group.WORLD))
            model.zero_grad()
    rule = resolve_aggregator(aggregator, f)
    expected = torch.zeros(sum(layers))
    for row in rows:
        for team in row.chunk(teams):
            parts = team.split(layers, 1) if by_layer else [team]
            expected += torch.cat([aggregate_round(rule, list(part), f=f).value for part in parts]) / teams
    model.zero_grad()
    sharded_model = build(model)
    reducer = RobustReducer(aggregator, f)
    reducer.attach(sharded_model)
    torch.manual_seed(get_rank())
    for step in range(passes):
        if last:
            sharded_model.set_requires_gradient_sync(step == passes - 1)
        compute_loss(sharded_model, make_batch(step), fault).backward()
    reducer.reduce(torch.optim.SGD(sharded_model.parameters(), lr=0.1))
    if isinstance(sharded_model, FullyShardedDataParallel):
        actual = all_gather_rows(next(sharded_model.parameters()).grad, dist.group.WORLD).flatten()[: len(expected)]
    else:
        actual = gather_full_gradient(sharded_model)
    return float((actual - expected).abs().max() / expected.abs().max())


def measure_error_by_feature() -> dict[str, float]:
    half = MixedPrecisionPolicy(reduce_dtype=torch.bfloat16)

    def shard_by_fsdp1(model: nn.Sequential) -> nn.Module:
        return FullyShardedDataParallel(model, device_id=torch.device("cpu"))

    return {
        "each layer": measure_aggregate_error(),
        "a rank with NaN": measure_aggregate_error(fault="NaN"),
        "the model at once": measure_aggregate_error(lambda model: shard_model(model, by_layer=False), by_layer=False),
        "kept whole after the forward pass": measure_aggregate_error(
            lambda model: shard_model(model, reshard_after_forward=False)
        ),
        "each backward pass reduced": measure_aggregate_error(passes=2),
        "the last backward pass reduced": measure_aggregate_error(passes=2, last=True),
        "median": measure_aggregate_error(aggregator="median"),
        "nnm | trimmed_mean": measure_aggregate_error(aggregator="nnm | trimmed_mean"),
        "FullyShardedDataParallel": measure_aggregate_error(shard_by_fsdp1, by_layer=False),
        "bfloat16": measure_aggregate_error(lambda model: shard_model(model, mp_policy=half)),
    }


def run_hybrid_sharding() -> dict[str, Any]:
    """Two replicas of three ranks each, and a broken rank in the second one."""
    mesh = init_device_mesh("cpu", (2, 3), mesh_dim_names=("replica", "shard"))
    difference = measure_aggregate_error(lambda model: shard_model(model, mesh=mesh), teams=2)
    reducer, model = RobustReducer("arc | caf", f=1), shard_model(make_network(), mesh=mesh)
    reducer.attach(model)
    for step in range(12):
        compute_loss(model, make_batch(step), "garbage").backward()
        audit = reducer.reduce(torch.optim.SGD(model.parameters(), lr=0.1))
    return {
        "tensor parallel": collect_tensor_parallel_errors(),
        "difference": difference,
        "weights": audit.weights,
        "suspects": list(reducer.record.suspects(1)),
    }


def collect_tensor_parallel_errors() -> list[str]:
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


def compute_held_out_loss(model: nn.Module) -> float:
    x, y = make_noisy_samples(4000, seed=1)
    with torch.no_grad():
        return float(nn.functional.cross_entropy(model(x), y))


def train_in_plain_loop(fault: str) -> dict[str, Any]:
    """A plain loop."""
    model, reducer = shard_model(make_network()), RobustReducer(f=1)
    reducer.attach(model)
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    for step in range(STEPS):
        optimizer.zero_grad()
        compute_loss(model, make_batch(step), fault).backward()
        reducer.reduce(optimizer)
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
    return {"loss": compute_held_out_loss(model), "summary": reducer.record.line(1)}


class BatchIndexDataset(Dataset[int]):
    """Numbers of batches. The data of the last rank may end early."""

    def __init__(self, steps: int, missing_batches: int = 0) -> None:
        self.steps = steps - (missing_batches if get_rank() == get_world_size() - 1 else 0)

    def __len__(self) -> int:
        return self.steps

    def __getitem__(self, index: int) -> int:
        if index >= self.steps:
            raise IndexError(index)
        return index


class ShardedModule(pl.LightningModule):
    """A module for either FSDP: it shards itself for ModelParallelStrategy."""

    def __init__(self, fault: str = "none", uses_fsdp2: bool = True, missing_batches: int = 0) -> None:
        super().__init__()
        self.fault, self.uses_fsdp2, self.missing_batches = fault, uses_fsdp2, missing_batches
        self.model = make_network()

    def configure_model(self) -> None:
        if self.uses_fsdp2 and not isinstance(self.model, FSDPModule):
            self.model = shard_model(self.model, mesh=self.device_mesh["data_parallel"])
        elif isinstance(self.trainer.strategy, CpuFSDPStrategy) and not isinstance(
            self.model, FullyShardedDataParallel
        ):
            self.model = FullyShardedDataParallel(self.model, device_id=torch.device("cpu"), use_orig_params=True)

    def training_step(self, number: Tensor, index: int) -> Tensor:
        return compute_loss(self.model, make_batch(int(number)), self.fault)

    def configure_optimizers(self) -> Any:
        return torch.optim.AdamW(self.parameters(), lr=0.01)

    def train_dataloader(self) -> Any:
        return DataLoader(BatchIndexDataset(STEPS, self.missing_batches))

    def validation_step(self, number: Tensor, index: int) -> None:
        self.log("val", compute_loss(self.model, make_batch(int(number))), sync_dist=True)

    def val_dataloader(self) -> Any:
        return DataLoader(BatchIndexDataset(5, 3 if self.missing_batches else 0))


class CpuFSDPStrategy(FSDPStrategy):
    """Lightning wants a GPU for its own class alone."""


def fit_sharded(module: ShardedModule, *callbacks: pl.Callback, ckpt_path: Any = None, **options: Any) -> pl.Trainer:
    strategy = (
        ModelParallelStrategy(get_world_size(), 1)
        if module.uses_fsdp2
        else CpuFSDPStrategy(process_group_backend="gloo")
    )
    trainer = pl.Trainer(
        accelerator="cpu",
        devices=get_world_size(),
        callbacks=list(callbacks),
        use_distributed_sampler=False,
        **{
            "strategy": strategy,
            "max_epochs": 1,
            "gradient_clip_val": 1.0 if module.uses_fsdp2 else None,
            **QUIET_OPTIONS,
            **options,
        },
    )
    trainer.fit(module, ckpt_path=ckpt_path)
    return trainer


def train_in_trainer(fault: str, uses_fsdp2: bool) -> dict[str, Any]:
    module, robust = ShardedModule(fault, uses_fsdp2), RobustDDP(f=1)
    fit_sharded(module, robust)
    return {"loss": compute_held_out_loss(module.model), "summary": robust.reducer.record.line(1)}


def compare_resumed_runs() -> dict[str, Any]:
    """Two epochs at once, and with a break between them."""
    folder, reports = make_shared_folder(), {}
    for name, whole in {"one file": True, "a folder": False}.items():
        final_weights = []
        for epochs, path in ((2, None), (1, None), (2, f"{folder}/{name}/last.ckpt")):
            module = ShardedModule()
            fit_sharded(
                module,
                RobustDDP(f=1),
                ModelCheckpoint(f"{folder}/{name}", save_last=True),
                ckpt_path=path,
                max_epochs=epochs,
                limit_train_batches=5,
                enable_checkpointing=True,
                strategy=ModelParallelStrategy(get_world_size(), 1, save_distributed_checkpoint=not whole),
            )
            final_weights.append(torch.cat([p.full_tensor().flatten() for p in module.parameters()]))
        reports[name] = bool(torch.equal(final_weights[0], final_weights[2]))
    return reports


def train_on_uneven_data() -> dict[str, Any]:
    """The data of one rank end early, for training and for validation."""
    robust = RobustDDP(f=1)
    module, watch = ShardedModule(missing_batches=20), RankWatch()
    trainer = fit_sharded(module, robust, watch)
    rejected = dict(robust.reducer.record.rejected)
    return {"steps": trainer.global_step, "rejected": rejected, "val": float(trainer.callback_metrics["val"])}


def check_optimizers_share_gradient() -> bool:
    """One backward pass for two optimizers: both step."""
    model, reducer = shard_model(make_network()), RobustReducer(f=1)
    reducer.attach(model)
    compute_loss(model, make_batch(0)).backward()
    first, last = (torch.optim.SGD(layer.parameters(), lr=0.1) for layer in (model[0], model[4]))
    same = reducer.reduce(first) == reducer.reduce(last)
    return same and all(p.grad is not None for p in (*model[0].parameters(), *model[4].parameters()))


# Refused


def collect_refusals() -> dict[str, str]:
    def catch_error_text(act: Callable[[], Any]) -> str:
        try:
            act()
        except ByzflowError as refusal:
            return str(refusal)
        return "nothing"

    def catch_attach_error(model: nn.Module, *arguments: Any, **options: Any) -> str:
        return catch_error_text(lambda: RobustReducer(*arguments, **options).attach(model))

    mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("data", "tensor"))
    split = make_network()
    parallelize_module(split, mesh["tensor"], {"0": ColwiseParallel()})
    fully_shard(split, mesh=mesh["data"])
    divided = shard_model(make_network())
    for module in divided.modules():
        if isinstance(module, FSDPModule):
            module.set_gradient_divide_factor(3.0)

    def run_backward_with_divide_factor() -> None:
        RobustReducer(f=1).attach(divided)
        compute_loss(divided, make_batch(0)).backward()

    return {
        "a plain model": catch_attach_error(make_network(), f=1),
        "gather": catch_attach_error(shard_model(make_network()), f=1, trust="gather"),
        "momentum": catch_attach_error(shard_model(make_network()), "momentum | median", 1),
        "too few": catch_attach_error(shard_model(make_network()), f=2),
        "tensor parallel": catch_attach_error(split, f=1),
        "watch tensor parallel": catch_error_text(lambda: RankWatch().attach(split)),
        "divide factor": catch_error_text(run_backward_with_divide_factor),
    }


# RankWatch


def train_with_rank_watch(kind: str) -> dict[str, Any]:
    """Each fault, with the rank that is named; and whether gradients stay as they are."""
    reports: dict[str, Any] = {}
    for fault in FAULTS:
        final_weights = []
        for watch in (None, RankWatch(every=2, exchangeable=True)):
            model: nn.Module = make_network()
            if kind == "DistributedDataParallel":
                model = DistributedDataParallel(model)
            elif kind == "FullyShardedDataParallel":
                model = FullyShardedDataParallel(model, device_id=torch.device("cpu"))
            elif kind == "fully_shard":
                model = shard_model(model)  # type: ignore[arg-type]
            if watch is not None:
                watch.attach(model)
            torch.manual_seed(get_rank())
            for step in range(50 if fault != "NaN" else 7):
                model.zero_grad()
                data = make_blobs(32, seed=1000 * step + get_rank()).tensors
                compute_loss(model, data, fault if fault != "NaN" or step > 4 else "none").backward()
                with torch.no_grad():
                    for p in model.parameters():
                        p -= 0.01 * p.grad
            own_shards = [p.to_local() if hasattr(p, "to_local") else p for p in model.parameters()]
            final_weights.append(torch.cat([shard.detach().flatten() for shard in own_shards]))
        reports[fault] = {
            "same": torch.equal(final_weights[0].nan_to_num(9), final_weights[1].nan_to_num(9)),
            "named": watch.suspects(),
        }
    return reports


def main(arguments: list[str]) -> None:
    silence_logs()
    if get_world_size() == 6:
        reports: dict[str, Any] = run_hybrid_sharding()
    elif arguments[1:2] == ["watch"]:
        reports = train_with_rank_watch(arguments[2])
    elif arguments[1:] == ["train", "plain"]:
        reports = {fault: train_in_plain_loop(fault) for fault in TRAINED_FAULTS}
    elif arguments[1:]:
        reports = {
            fault: train_in_trainer(fault, uses_fsdp2=arguments[2] == "ModelParallelStrategy")
            for fault in TRAINED_FAULTS
        }
    else:
        reports = {
            "features": measure_error_by_feature(),
            "resumed": compare_resumed_runs(),
            "uneven": train_on_uneven_data(),
            "shared gradient": check_optimizers_share_gradient(),
            "refused": collect_refusals(),
        }
    if get_rank() == 0:
        Path(arguments[0]).write_text(json.dumps(reports, indent=1))
