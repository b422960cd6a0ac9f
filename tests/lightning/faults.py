"""Run by every rank: trains a small GPT while the last rank is faulty, and writes the log and the file of faults.

`python -m tests.lightning.ranks 4 tests.lightning.faults FILE CASE` runs a case that needs its own ranks.
An error ends the run, except for "late hook".
"""

import json
from dataclasses import replace
from functools import partial
from pathlib import Path
from unittest import mock

import lightning.pytorch as pl
import msgspec
import torch
import torch.distributed as dist
from lightning.fabric import Fabric
from lightning.pytorch.loggers import CSVLogger
from lightning.pytorch.strategies import ModelParallelStrategy
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader

from benchmarks.lightning import small_gpt
from benchmarks.lightning.rank_watch import draw_noise, flip_exponent_bits
from byzflow.errors import NotEnoughSenders, SpecError
from byzflow_lightning import RankWatch, RobustDDP, RobustReducer
from byzflow_lightning.reducer import reducer_rule
from byzflow_lightning.reducer.faults.reduction_monitor import MIN_CUTS, RARE_SAMPLES_RULE
from byzflow_lightning.reducer.gathers import all_gather_rows
from tests.core.fault_files import read_faults
from tests.lightning import sharded
from tests.lightning.ddp_scenarios import capture_log_lines
from tests.lightning.rank_training import fit_on_ranks, get_rank, get_world_size
from tests.lightning.ranks import silence_logs

FIRST_FAULTY_STEP = 12  # the first faulty step
GRADIENT_FAULTS = {
    "NaN": lambda g: g * torch.nan,
    "flipped bits": flip_exponent_bits,
    "garbage": partial(draw_noise, length=100),
}
LASTING_FAULTS = ("garbage", "corrupt shard")


class FaultyGPT(pl.LightningModule):
    """On the last rank, a fault happens in step START, or from then on."""

    def __init__(self, fault="none"):
        super().__init__()
        self.net, self.fault, self.is_faulty = small_gpt.SmallGPT(), fault, False
        self.batches = {kind: small_gpt.draw_batches(0, get_rank(), kind) for kind in ("code", "random")}
        self.net.positions.register_hook(self.corrupt_gradient)

    def corrupt_gradient(self, gradient):
        if self.is_faulty and self.fault == "error in backward":
            self.is_faulty = False
            raise torch.OutOfMemoryError("no memory\x1b[2J")
        return GRADIENT_FAULTS[self.fault](gradient) if self.is_faulty and self.fault in GRADIENT_FAULTS else None

    def forward(self, step):
        self.is_faulty = get_rank() == get_world_size() - 1 and (
            step >= FIRST_FAULTY_STEP if self.fault in LASTING_FAULTS else step == FIRST_FAULTY_STEP
        )
        if self.is_faulty and self.fault == "error":
            raise ValueError("bad batch")
        if self.is_faulty and self.fault == "flipped weight":
            self.net.positions.data.view(torch.int32)[0, 0] ^= 1 << 10
        return self.net(*next(self.batches["random" if self.is_faulty and self.fault == "corrupt shard" else "code"]))

    def configure_model(self):
        if isinstance(self.trainer.strategy, ModelParallelStrategy):
            fully_shard(self.net, mesh=self.device_mesh["data_parallel"])

    def training_step(self, batch, index):
        return self(self.global_step)

    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters(), lr=0.003)

    def train_dataloader(self):
        return DataLoader(range(1000))


class LateNaNHookCallback(pl.Callback):
    """Spoils a gradient of the last rank in step START, by a hook that is younger than those of `RankWatch`."""

    def on_train_start(self, trainer, module):
        module.net.positions.register_hook(lambda g: g * torch.nan if module.is_faulty else None)
        list(module.parameters())[-1].requires_grad_(False)

    def on_train_batch_start(self, trainer, module, *_):
        module.requires_grad_(True)


def fit_with_late_nan_hook():
    """Return the faults of such a training, and the refusal of two ranks."""
    faults = fit_faulty_gpt("late", "none", RankWatch(), LateNaNHookCallback(), max_steps=FIRST_FAULTY_STEP + 1)[0][
        "faults"
    ]
    pair, refusal = dist.new_group([0, 1]), None
    if get_rank() < 2:
        try:
            RobustReducer("median", f=1).attach(DistributedDataParallel(sharded.make_network(), process_group=pair))
        except NotEnoughSenders as error:
            refusal = str(error)
    return {"faults": faults, "refusal": refusal}


def list_faults(path):
    return msgspec.to_builtins(read_faults(path)) if get_rank() == 0 and path.exists() else []


def choose_step_count(fault):
    return FIRST_FAULTY_STEP + (20 if fault in LASTING_FAULTS else 8 if fault in ("none", "flipped weight") else 1)


def fit_faulty_gpt(name, fault, *callbacks, ckpt_path=None, **options):
    logger = CSVLogger(name, version=0)
    options = {"max_steps": choose_step_count(fault), "logger": logger, "use_distributed_sampler": False, **options}
    with capture_log_lines() as lines:
        trainer = fit_on_ranks(FaultyGPT(fault), {}, options, *callbacks, ckpt_path=ckpt_path)
    path = Path(logger.log_dir, "faults.jsonl")
    return {"log": lines, "faults": list_faults(path), "file": path.exists(), "steps": trainer.global_step}, trainer


def train_faulty_gpt_in_loop(name, fault, make_tool, host="DDP", passes=1):
    path, module = Path(name, "faults.jsonl"), FaultyGPT(fault)
    tool = make_tool(audit_file=path)
    if host == "FSDP":
        fully_shard(module)
    model = DistributedDataParallel(module) if host == "DDP" else module
    optimizer = module.configure_optimizers()
    if host == "Fabric":
        fabric = Fabric(accelerator="cpu", devices=get_world_size(), strategy="ddp", callbacks=[tool])
        fabric.launch()
        model, optimizer = fabric.setup(module, optimizer)
    else:
        tool.attach(model)
    with capture_log_lines() as lines:
        for step in range(choose_step_count(fault)):
            optimizer.zero_grad()
            for _ in range(passes):
                loss = model(step)
                if host == "FSDP" and module.is_faulty and fault in GRADIENT_FAULTS:  # FSDP replaces the parameter
                    loss.register_hook(lambda g: g * (100 if fault == "garbage" else torch.nan))
                loss.backward()
            optimizer.step()
    suspects = tool.suspects() if isinstance(tool, RankWatch) else {}
    return {"log": lines, "faults": list_faults(path), "file": path.exists(), "suspects": suspects}


def train_with_fault(run):
    """Return the report of a run such as "FSDP/NaN", whose name is also its folder."""
    tool, fault = run.split("/")
    match tool, fault:
        case "RobustDDP", _:
            return fit_faulty_gpt(run, fault, RobustDDP("accidents", f=1))[0]
        case "RankWatch", _:
            return train_faulty_gpt_in_loop(run, fault, partial(RankWatch, exchangeable=True))
        case "both", "NaN":
            return fit_faulty_gpt(run, fault, RankWatch(), RobustDDP(f=1), accumulate_grad_batches=2)[0]
        case "both", _:
            return fit_faulty_gpt(run, fault, RobustDDP(f=1), RankWatch(every=1), max_steps=FIRST_FAULTY_STEP + 3)[0]
        case "Fabric", _:
            return train_faulty_gpt_in_loop(run, fault, partial(RobustReducer, "arc | caf", 1), "Fabric")
        case "accumulation", _:
            return train_faulty_gpt_in_loop(run, fault, partial(RobustReducer, f=1), passes=2)
        case "FSDP", _:
            return train_faulty_gpt_in_loop(run, fault, partial(RobustReducer, "accidents", 1), "FSDP")
        case "resumed", _:
            fit_faulty_gpt("first", "none", max_steps=FIRST_FAULTY_STEP - 2)[1].save_checkpoint("first.ckpt")
            return fit_faulty_gpt(run, fault, RankWatch(), ckpt_path="first.ckpt", max_epochs=2)[0]
    raise KeyError(run)


class RareClassModule(pl.LightningModule):
    """In each step, another rank has the only positive sample."""

    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.net, self.generator = torch.nn.Linear(32, 1), torch.Generator().manual_seed(get_rank())

    def forward(self, step):
        labels = ((torch.arange(16) == 0) & (step % get_world_size() == get_rank())).float()[:, None]
        outputs = self.net(torch.randn(16, 32, generator=self.generator) + labels)
        return torch.nn.functional.binary_cross_entropy_with_logits(outputs, labels, pos_weight=torch.tensor(500.0))

    def training_step(self, batch, index):
        return self(index)

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=1e-4)

    def train_dataloader(self):
        return DataLoader(range(1000))


def collect_rare_sample_logs():
    """Return the lines that speak of rare samples or blame a rank, for each kind of reduction."""
    rules = ("accidents", "layerwise(rule=arc | caf)", RARE_SAMPLES_RULE)
    make_reducer = partial(RobustReducer, "arc | caf", 1)
    reducers = {name: make_reducer() for name in ("deferred", "overlap", "FSDP")}
    reducers |= {rule: RobustReducer(rule, 1) for rule in rules} | {"mean": RobustReducer("mean")}
    reducers |= {"gather": make_reducer(trust="gather"), "reduce": make_reducer(aggregate_in="reduce")}
    logs, steps = {}, MIN_CUTS + 6
    for name, reducer in reducers.items():
        module = RareClassModule()
        model = fully_shard(module) if name == "FSDP" else DistributedDataParallel(module)
        optimizer = module.configure_optimizers()
        reducer.attach(model, overlap=name == "overlap")
        with capture_log_lines() as logs[name]:
            for step in range(steps):
                optimizer.zero_grad()
                model(step).backward()
                if name == "reduce":
                    reducer.reduce(optimizer)
                optimizer.step()
    for rule in ("arc | caf", "median"):  # a Trainer computes the median's weights in every tenth step
        with capture_log_lines() as logs[f"RobustDDP/{rule}"]:
            fit_on_ranks(RareClassModule(), {}, {"max_steps": steps + 10}, RobustDDP(rule, f=1), RankWatch())
    return {name: [line for line in lines if line.startswith("step")] for name, lines in logs.items()}


def measure_excluded_rank_gaps():
    """Return the distance of the gradient to the mean of the other ranks' gradients, and the faults of the log."""
    own = sharded.make_network()
    sharded.compute_loss(own, sharded.make_batch(0)).backward()
    expected = all_gather_rows(sharded.gather_full_gradient(own), dist.group.WORLD)[1:].mean(0)
    gaps = {}
    for host in ("DDP", "overlap", "FSDP"):
        model = (
            fully_shard(sharded.make_network()) if host == "FSDP" else DistributedDataParallel(sharded.make_network())
        )
        reducer = RobustReducer("accidents", 1, exclude_ranks=[0], audit_file="excluded.jsonl")
        reducer.attach(model, host == "overlap")
        sharded.compute_loss(model, sharded.make_batch(0)).backward()
        gaps[host] = float((sharded.gather_full_gradient(model) - expected).abs().max())
    verdict = reducer.__verdict__()  # None on all ranks but the first
    return {"gaps": gaps, "file": Path("excluded.jsonl").exists(), "verdict": verdict and verdict.as_dict()}


def collect_refusals():
    errors = {}
    cases = {"range": {"exclude_ranks": [4]}, "half": {"exclude_ranks": [0, 1]}, "folder": {"audit_file": "."}}
    for name, options in cases.items():
        try:
            RobustReducer(f=1, **options).attach(DistributedDataParallel(sharded.make_network()))
        except SpecError as error:
            errors[name] = str(error)
    return errors


def list_hybrid_sharding_faults():
    """Two replicas of two ranks. The first rank hears of the other replica's faults."""
    model, reducer = sharded.make_network(), RobustReducer("mean", audit_file="hybrid.jsonl")
    reducer.attach(fully_shard(model, mesh=init_device_mesh("cpu", (2, 2), mesh_dim_names=("replica", "shard"))))
    sharded.compute_loss(model, sharded.make_batch(0), "NaN").backward()
    return list_faults(Path("hybrid.jsonl"))


class CorruptingAllGather:
    def allocate(self, size, *, dtype, device):
        return torch.empty(*size, dtype=dtype, device=device)

    def __call__(self, output_tensor, input_tensor, group, async_op=False):
        output_tensor.copy_(all_gather_rows(input_tensor + 5 * (get_rank() == get_world_size() - 1), group).flatten())


def train_with_faulty_shard_owner(fault):
    """Return the loss of a training with FSDP, whose last rank treats its part of the model wrongly."""
    model, aggregate = fully_shard(sharded.make_network()), reducer_rule.aggregate_round
    RobustReducer("accidents", 1).attach(model)
    if fault == "wrong parameters":
        model.set_custom_all_gather(CorruptingAllGather())
    is_faulty = get_rank() == get_world_size() - 1

    def aggregate_wrongly(*args, **kwargs):
        result = aggregate(*args, **kwargs)
        return replace(result, value=result.value + 5 * (is_faulty and fault == "wrong aggregation"))

    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    with mock.patch.object(reducer_rule, "aggregate_round", aggregate_wrongly):
        for step in range(10):
            optimizer.zero_grad()
            sharded.compute_loss(model, sharded.make_batch(step)).backward()
            optimizer.step()
            if is_faulty and fault == "wrong step":
                for parameter in model.parameters():
                    parameter.detach().to_local().add_(0.5)
    return sharded.compute_held_out_loss(model)


def main(arguments):
    silence_logs()
    if arguments[1:] == ["FSDP"]:
        fit_faulty_gpt(
            "ended", "error", RobustDDP("accidents", f=1), strategy=ModelParallelStrategy(get_world_size(), 1)
        )
    elif arguments[1:] == ["late hook"]:
        results = fit_with_late_nan_hook()
        if get_rank() == 0:
            Path(arguments[0]).write_text(json.dumps(results))
    else:
        fit_faulty_gpt("ended", "error", RankWatch())
