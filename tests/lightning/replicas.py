"""Run by every rank: trainings in which one replica changes, and those whose replicas differ on purpose.

`python -m tests.lightning.ranks 4 tests.lightning.replicas FILE`; with 6 ranks it tries hybrid sharding.
"""

import hashlib
import json
import logging
import signal
from contextlib import contextmanager, nullcontext, suppress
from functools import partial
from pathlib import Path
from unittest import mock

import lightning.pytorch as pl
import torch
import torch.distributed as dist
from lightning.fabric import Fabric
from lightning.pytorch.callbacks import ModelCheckpoint, OnExceptionCheckpoint
from lightning.pytorch.strategies import ModelParallelStrategy
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import FullyShardedDataParallel, ShardingStrategy, fully_shard
from torch.nn.functional import cross_entropy
from torch.nn.parallel import DistributedDataParallel
from torch.utils._pytree import tree_leaves

from byzflow_lightning import RobustDDP, RobustReducer
from byzflow_lightning.reducer import rendezvous
from byzflow_lightning.reducer.faults.fault_log import FaultLog
from byzflow_lightning.reducer.host.copies import view_as_bytes
from byzflow_lightning.reducer.replicas import healing, replica_check
from tests.lightning.model import Net, TwoOptimizerNet, make_blobs
from tests.lightning.rank_training import (
    build_seeded,
    fit_on_ranks,
    get_rank,
    get_world_size,
    make_float16_options,
    make_shared_folder,
)
from tests.lightning.ranks import silence_logs
from tests.lightning.twins.harness import gather_from_ranks
from tests.lightning.twins.loops import Network, make_batches

COMPARE_EVERY, STEPS = 2, 4  # a change before step 1 is healed within it; one before step 2 in step 3
SHORT_RUN_OPTIONS = {"enable_checkpointing": True, "max_steps": 2}
LOW_BIT, EXPONENT_BIT = 0, 30


def get_local_data(tensor):
    return getattr(tensor, "_local_tensor", tensor).data


def flip_bit(tensor, bit):
    get_local_data(tensor).view(-1).view(torch.int32)[3 % get_local_data(tensor).numel()] ^= torch.tensor(
        1 << bit, dtype=torch.int32
    )


def hash_tensors(tensors):
    return hashlib.sha256(
        b"".join(view_as_bytes(get_local_data(t)).cpu().numpy().tobytes() for t in tensors)
    ).hexdigest()


def hash_replica(module, *optimizers):
    states = [optimizer.state.get(p, {}) for optimizer in optimizers for p in module.parameters()]
    values = tree_leaves([state[key] for state in states for key in sorted(state)])
    return hash_tensors([*module.parameters(), *map(torch.as_tensor, values)])


@contextmanager
def capture_replica_log():
    """Collect the log's lines about replicas, from all ranks."""
    lines, logger, handler = [], logging.getLogger("byzflow_lightning"), logging.Handler()
    handler.emit = lambda record: lines.append(record.getMessage())
    handler.addFilter(lambda record: not record.name.endswith("verdict"))  # it repeats the faults
    logger.setLevel(logging.WARNING)
    with mock.patch.object(logger, "handlers", [handler]), mock.patch.object(logger, "propagate", False):
        yield lines
    lines[:] = [line for own in gather_from_ranks(lines) for line in own if "majority" in line or " replicas " in line]


def make_adam(module):
    return torch.optim.Adam([p for p in module.parameters() if p.requires_grad], lr=0.01)


def train_with_replica_change(
    change=None, *, ranks=(0,), steps=(1,), make=Network, optimize=make_adam, wrap=DistributedDataParallel, **options
):
    """Call `change(module, optimizer)` before some steps on some ranks. It may return "skip" to omit the step."""
    overlap, group = options.pop("overlap", False), options.pop("group", None)
    module, reducer = make(), RobustReducer(**{"f": 1, "compare_every": COMPARE_EVERY} | options)
    model = wrap(module) if group is None else wrap(module, process_group=group)
    optimizer = optimize(module)
    with capture_replica_log() as lines:
        reducer.attach(model, overlap)
        for step, (x, y) in enumerate(make_batches(STEPS)):
            is_skipped = change and get_rank() in ranks and step in steps and change(module, optimizer) == "skip"
            optimizer.zero_grad()
            cross_entropy(model(x), y).backward()
            if not is_skipped:
                optimizer.step()
    return {
        "replicas": gather_from_ranks(hash_replica(module, optimizer)),
        "finite": all(gather_from_ranks(all(bool(get_local_data(p).isfinite().all()) for p in module.parameters()))),
        "rejected": sum(reducer.record.rejected.values()),
        "lines": lines,
    }


def flip_weight_bit(bit, module, _):
    flip_bit(module.first.weight, bit)


def flip_optimizer_state_bit(key, bit, module, optimizer):
    flip_bit(optimizer.state[module.last.weight][key], bit)


def set_weight_to_nan(module, _):
    get_local_data(module.first.weight).view(-1)[3] = torch.nan


def add_weight_noise(module, _):
    get_local_data(module.last.weight).add_(
        torch.randn(4, 16, generator=torch.Generator().manual_seed(get_rank())), alpha=1e-3
    )


def nudge_two_weights(module, _):
    """Move one weight up and one down by the least amount, which cancels in a plain sum."""
    get_local_data(module.last.weight).view(-1).view(torch.int32)[:2] += torch.tensor([1, -1], dtype=torch.int32)


def move_weights_and_back(module, _):
    """As a schedule-free optimizer's `eval` and `train`."""
    for parameter in (module.first.weight, module.last.weight):
        parameter.data.lerp_(torch.ones_like(parameter), 1 - 1 / 0.9).lerp_(torch.ones_like(parameter), 1 - 0.9)


def round_and_flip(module, optimizer):
    move_weights_and_back(module, optimizer)
    flip_bit(module.first.weight, 22)


def round_and_average(module, optimizer):
    move_weights_and_back(module, optimizer)
    module.average.data.add_(1)


FAULTS = {
    "low bit of a weight": partial(flip_weight_bit, LOW_BIT),
    "exponent of a weight": partial(flip_weight_bit, EXPONENT_BIT),
    "low bit of exp_avg": partial(flip_optimizer_state_bit, "exp_avg", LOW_BIT),
    "exponent of exp_avg_sq": partial(flip_optimizer_state_bit, "exp_avg_sq", EXPONENT_BIT),
    "step": partial(flip_optimizer_state_bit, "step", 23),
    "lr": lambda _, optimizer: optimizer.param_groups[0].update(lr=0.5),
    "betas": lambda _, optimizer: optimizer.param_groups[0].update(betas=(0.1, 0.9)),
    "lost state": lambda _, optimizer: optimizer.state.clear(),
}


class SignMomentum(torch.optim.Optimizer):
    """An optimizer from outside of torch. With `is_sharded`, rank 0 keeps the momentum and sends the update."""

    def __init__(self, module, is_sharded=False):
        super().__init__(module.parameters(), {"lr": 0.01})
        self.is_sharded = is_sharded

    @torch.no_grad()
    def step(self):
        for p in self.param_groups[0]["params"]:
            (momentum,) = self.state[p].setdefault("moments", [torch.zeros_like(p)])
            if not self.is_sharded or get_rank() == 0:
                momentum.lerp_(p.grad, 0.1)
            update = momentum.sign()
            if self.is_sharded:
                dist.broadcast(update, 0)
            p -= 0.01 * update


def make_net_with_frozen_copy():
    module = Network()
    module.average = nn.Parameter(module.last.weight.detach().clone(), requires_grad=False)
    return module


def make_net_with_ignored_copy():
    module = make_net_with_frozen_copy()
    DistributedDataParallel._set_params_and_buffers_to_ignore_for_model(module, ["average"])
    return module


def corrupt_repair_broadcasts(corrupt_ranks):
    """Let some ranks send other bytes than they have, when they are the source."""
    broadcast = dist.broadcast

    def broadcast_corrupt_chunk(chunk, source, group):
        return broadcast(chunk.add_(1) if source == get_rank() and source in corrupt_ranks else chunk, source, group)

    return mock.patch.object(healing.dist, "broadcast", broadcast_corrupt_chunk)


def run_loop_faults():
    results = {
        "sound": train_with_replica_change(),
        "sound, never compared": train_with_replica_change(compare_every=None),
    }
    for name, fault in FAULTS.items():
        results |= {
            f"{name} on rank {bad}": train_with_replica_change(fault, ranks=[bad])
            for bad in ((0, 2) if " of " in name else (0,))
        }
    results["not compared"] = train_with_replica_change(FAULTS["exponent of a weight"], compare_every=None)
    results["NaN"] = train_with_replica_change(set_weight_to_nan, steps=[1], compare_every=1000)
    results["NaN with overlap"] = train_with_replica_change(
        set_weight_to_nan, steps=[1], compare_every=1000, overlap=True
    )
    results["skipped step"] = train_with_replica_change(lambda *_: "skip", ranks=[1], steps=[1])
    results["wrong step"] = train_with_replica_change(add_weight_noise, ranks=[1], steps=[2])
    results["drift"] = train_with_replica_change(nudge_two_weights, ranks=[3], steps=range(4))
    results["rounding"] = train_with_replica_change(move_weights_and_back, steps=range(4))
    results["rounding and a flip"] = train_with_replica_change(round_and_flip)
    results["rounding and an average"] = train_with_replica_change(round_and_average, make=make_net_with_frozen_copy)
    results["frozen"] = train_with_replica_change(
        lambda module, _: flip_bit(module.average, LOW_BIT), make=make_net_with_frozen_copy
    )
    results["own optimizer"] = train_with_replica_change(
        lambda module, optimizer: optimizer.state[module.last.weight]["moments"][0].sub_(9.0),
        steps=[2], optimize=SignMomentum,
    )  # fmt: skip
    for name, corrupt_ranks in {"lying source": [0], "all sources lie": [0, 1, 3]}.items():
        with corrupt_repair_broadcasts(corrupt_ranks):
            results[name] = train_with_replica_change(FAULTS["low bit of exp_avg"], ranks=[2], steps=[3])
    results["not healed"] = train_with_replica_change(
        FAULTS["low bit of exp_avg"], ranks=[2], steps=[3], compare_every=None
    )
    with (
        mock.patch.object(replica_check, "compute_digests", return_value=[2**40]) if get_rank() == 1 else nullcontext()
    ):
        results["malformed digests"] = train_with_replica_change(FAULTS["low bit of a weight"], ranks=[1])
    return results


def train_with_intended_differences():
    """Each program with and without the comparison."""
    pair, always = dist.new_subgroups(2)[0], range(STEPS)

    def update_average(module, _):
        module.average.data.lerp_(module.last.weight.data, 0.5)

    def store_rank_in_optimizer(module, optimizer):
        optimizer.param_groups[0]["is_main"] = get_rank() == 0
        if get_rank() == 0 and optimizer.state:
            optimizer.state[module.last.weight]["seen"] = 1

    programs = {
        "noise on each rank": partial(train_with_replica_change, add_weight_noise, ranks=range(4), steps=always),
        "half of the ranks": partial(train_with_replica_change, FAULTS["lr"], ranks=[0, 1]),
        "two ranks": partial(train_with_replica_change, add_weight_noise, group=pair, aggregator="mean", f=None),
        "average on rank 0": partial(
            train_with_replica_change, update_average, steps=always, make=make_net_with_frozen_copy
        ),
        "ignored by DDP": partial(
            train_with_replica_change, lambda module, _: flip_bit(module.average, 0), make=make_net_with_ignored_copy
        ),
        "sharded state": partial(train_with_replica_change, optimize=partial(SignMomentum, is_sharded=True)),
        "notes in the optimizer": partial(
            train_with_replica_change, store_rank_in_optimizer, ranks=range(4), steps=always
        ),
    }
    return {name: [program(), program(compare_every=None)] for name, program in programs.items()}


def train_with_corrupt_aggregator_state():
    """With trust="gather" each rank keeps the aggregator's whole state."""
    model, reducer = (
        DistributedDataParallel(Network()),
        RobustReducer("momentum | mean", trust="gather", compare_every=2),
    )
    reducer.attach(model)
    optimizer = make_adam(model)
    with capture_replica_log() as lines:
        for step in range(6):
            x, y = make_blobs(8, seed=100 * step + get_rank()).tensors
            optimizer.zero_grad()
            cross_entropy(model(x), y).backward()
            reducer.reduce(optimizer)
            optimizer.step()
            if step == 0 and get_rank() == 1:
                for vector in next(
                    v for v in reducer.get_gradient_buffer(optimizer).state.values() if isinstance(v, list)
                ):
                    vector += 1
    return {"replicas": gather_from_ranks(hash_replica(model, optimizer)), "lines": lines}


def repair_two_fabric_models():
    reducer = RobustReducer(f=1)
    fabric = Fabric(accelerator="cpu", devices=get_world_size(), strategy="ddp", callbacks=[reducer])
    fabric.launch()
    modules = [Network(), Network()]
    pairs = [fabric.setup(module, make_adam(module)) for module in modules]
    for model, optimizer in pairs:
        fabric.backward(model(make_blobs(8, seed=get_rank()).tensors[0]).square().mean())
        optimizer.step()

    def hash_both_models():
        return [
            hash_replica(module, optimizer.optimizer) for module, (_, optimizer) in zip(modules, pairs, strict=True)
        ]

    before = hash_both_models()
    with capture_replica_log() as lines:
        if get_rank() == 0:
            flip_bit(modules[0].first.weight, EXPONENT_BIT)
            flip_optimizer_state_bit("exp_avg", LOW_BIT, modules[1], pairs[1][1].optimizer)
        reducer.compare_replicas()
    is_healed = all(gather_from_ranks(hash_both_models() == before))
    with capture_replica_log() as lone_rank_lines, mock.patch.object(rendezvous, "TIMEOUT_S", 0.05):
        if get_rank() == 0:
            reducer.compare_replicas()
    return {"healed": is_healed, "lines": lines, "alone": lone_rank_lines}


class ReplicaChangeCallback(pl.Callback):
    """Calls `change(trainer, module)` on one rank after a step."""

    def __init__(self, change, bad_rank, step):
        self.change, self.bad_rank, self.step = change, bad_rank, step

    def on_train_batch_end(self, trainer, module, *_):
        if self.bad_rank in (get_rank(), None) and trainer.global_step == self.step:
            self.change(trainer, module)


def resume_after_fault(fault=None, bad_rank=0, options=dict):
    """Change a replica just before a checkpoint, and resume from that."""
    make = partial(Net, optimizer="adam", lr=0.01)
    folder, module = make_shared_folder(), build_seeded(make)
    changes = [ReplicaChangeCallback(lambda trainer, module: fault(module, trainer), bad_rank, 2)] if fault else []
    checkpoint = ModelCheckpoint(folder, "first", every_n_train_steps=2)
    with capture_replica_log() as lines:
        fit_on_ranks(module, {}, SHORT_RUN_OPTIONS | options(), RobustDDP(f=1), checkpoint, *changes)
        module = build_seeded(make)
        trainer = fit_on_ranks(
            module, {}, {"max_steps": 4, "max_epochs": 2} | options(), RobustDDP(f=1), ckpt_path=f"{folder}/first.ckpt"
        )
    scaler = getattr(trainer.precision_plugin, "scaler", None)
    return {
        "replicas": gather_from_ranks(hash_replica(module, *trainer.optimizers)),
        "scale": scaler and scaler.get_scale(),
        "lines": lines,
    }


def change_replica_at_end_of_fit():
    """A wrong last step is healed. Later, a flipped bit is too, but not what the program does to rank 0."""
    folder, module = make_shared_folder(), build_seeded(TwoOptimizerNet)
    with capture_replica_log() as lines:
        change = ReplicaChangeCallback(lambda _, module: add_weight_noise(module, None), 0, 4)
        trainer = fit_on_ranks(module, {"find_unused_parameters": True}, {"max_steps": 4}, RobustDDP(f=1), change)
    results = {"replicas": gather_from_ranks(hash_replica(module, *trainer.optimizers)), "lines": lines}
    for name, change in {"flip": partial(flip_weight_bit, EXPONENT_BIT), "program": add_weight_noise}.items():
        healthy_weight = module.first.weight.clone()
        if get_rank() == 0:
            change(module, None)
        own = module.last.weight.clone()
        trainer.save_checkpoint(f"{folder}/end.ckpt")
        saved = torch.load(f"{folder}/end.ckpt", weights_only=True)["state_dict"]
        results[name] = saved["first.weight"].equal(healthy_weight) and saved["last.weight"].equal(own)
    return results


def save_emergency_checkpoints():
    """The comparisons that checkpoints have asked for on an exception and in a signal's handler, and the files."""
    folder = Path(make_shared_folder())

    def signal_and_raise(trainer, _):
        previous = signal.signal(signal.SIGUSR2, lambda *_: trainer.save_checkpoint(folder / "signal.ckpt"))
        signal.raise_signal(signal.SIGUSR2)
        signal.signal(signal.SIGUSR2, previous)
        raise ZeroDivisionError

    callbacks = RobustDDP(f=1), ReplicaChangeCallback(signal_and_raise, None, 2), OnExceptionCheckpoint(folder, "error")
    with mock.patch.object(rendezvous, "wait_for_ranks") as wait, suppress(ZeroDivisionError):
        fit_on_ranks(build_seeded(Net), {}, {"enable_checkpointing": True}, *callbacks)
    return {"comparisons": wait.call_count, "files": sorted(path.name for path in folder.iterdir())}


def run_trainer_faults():
    def adapt_fault_to_trainer(name):
        return lambda module, trainer: FAULTS[name](module, trainer.optimizers[0])

    cases = (("exponent of a weight", 0), ("low bit of a weight", 2), ("exponent of exp_avg_sq", 0))
    results = {f"{name} on rank {bad}": resume_after_fault(adapt_fault_to_trainer(name), bad) for name, bad in cases}
    results |= {"sound": resume_after_fault(), "sound scaler": resume_after_fault(options=make_float16_options)}
    return results | {
        "scaler": resume_after_fault(
            lambda _, trainer: flip_bit(trainer.precision_plugin.scaler._scale, 29), options=make_float16_options
        )
    }


# Hybrid sharding


class HybridShardedNet(Net):
    def configure_model(self):
        if not hasattr(self.first.weight, "device_mesh"):
            fully_shard(self, mesh=init_device_mesh("cpu", (3, 2), mesh_dim_names=("replica", "shard")))


def save_hybrid_checkpoint(bad_rank):
    folder, module = make_shared_folder(), build_seeded(partial(HybridShardedNet, optimizer="adam"))
    strategy = ModelParallelStrategy(get_world_size(), 1, save_distributed_checkpoint=False)
    change = ReplicaChangeCallback(lambda _, module: flip_bit(module.first.weight, EXPONENT_BIT), bad_rank, 2)
    checkpoint = ModelCheckpoint(folder, "first", every_n_train_steps=2)
    with capture_replica_log() as lines:
        fit_on_ranks(module, {}, SHORT_RUN_OPTIONS | {"strategy": strategy}, RobustDDP("mean"), change, checkpoint)
    saved = torch.load(f"{folder}/first.ckpt", weights_only=True)["state_dict"]
    return {"checkpoint": hash_tensors(saved.values()), "lines": lines}


def train_fsdp1_with_flipped_bit(heal, **options):
    """The check by itself, as `RankWatch` has it: the reducer refuses FSDP1 with copies."""
    module, fault_log = Network(), FaultLog()
    model = FullyShardedDataParallel(module, device_id=torch.device("cpu"), **options)
    fault_log.attach(model, dist.group.WORLD)
    (check,) = replica_check.create_replica_checks(model, fault_log, COMPARE_EVERY, heal)
    optimizer = make_adam(model)
    with capture_replica_log() as lines:
        for step in range(STEPS):
            x, y = make_blobs(8, seed=100 * step + get_rank()).tensors
            if step == 2 and get_rank() == 3:
                flip_bit(next(p for p in model.parameters() if p.numel()), 20)
            optimizer.zero_grad()
            cross_entropy(model(x), y).backward()
            check.end_backward()
            optimizer.step()
    return {"replicas": gather_from_ranks(hash_replica(model, optimizer)), "suspects": check.suspects, "lines": lines}


def run_hybrid_sharding_faults():
    three_replica_mesh, two_replica_mesh = (
        init_device_mesh("cpu", shape, mesh_dim_names=("replica", "shard")) for shape in ((3, 2), (2, 3))
    )
    train_three_replicas = partial(
        train_with_replica_change, wrap=partial(fully_shard, mesh=three_replica_mesh), aggregator="mean", f=None
    )
    sharding = {"sharding_strategy": ShardingStrategy.HYBRID_SHARD, "device_mesh": three_replica_mesh}
    return {
        "sound": train_three_replicas(),
        "weight": train_three_replicas(partial(flip_weight_bit, 22), ranks=[0]),
        "NaN": train_three_replicas(set_weight_to_nan, ranks=[5], steps=[1]),
        "state": train_three_replicas(FAULTS["exponent of exp_avg_sq"], ranks=[3]),
        "lost state": train_three_replicas(FAULTS["lost state"], ranks=[3]),
        "two replicas": train_with_replica_change(
            partial(flip_weight_bit, 22), ranks=[4], wrap=partial(fully_shard, mesh=two_replica_mesh)
        ),
        "no copies": train_with_replica_change(wrap=fully_shard),
        "checkpoints": [save_hybrid_checkpoint(bad_rank) for bad_rank in (-1, 1)],
        "FSDP1": train_fsdp1_with_flipped_bit(True, **sharding),
        "FSDP1 with original parameters": train_fsdp1_with_flipped_bit(True, use_orig_params=True, **sharding),
        "FSDP1 watched": train_fsdp1_with_flipped_bit(False, **sharding),
    }


def main(arguments):
    silence_logs()
    if get_world_size() == 6:
        results = run_hybrid_sharding_faults()
    else:
        results = {
            "loops": run_loop_faults(),
            "on_purpose": train_with_intended_differences(),
            "aggregator_state": train_with_corrupt_aggregator_state(),
            "fabric_with_two_models": repair_two_fabric_models(),
            "trainers": run_trainer_faults(),
            "end_of_fit": change_replica_at_end_of_fit(),
            "emergency_checkpoints": save_emergency_checkpoints(),
        }
    if get_rank() == 0:
        Path(arguments[0]).write_text(json.dumps(results, indent=1))
