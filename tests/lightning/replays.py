"""Run by every rank: trainings with `replay_every`, see `tests.lightning.ranks`. Arguments name the scenarios."""

import copy
import io
import itertools
import json
import logging
import random
from collections import Counter, namedtuple
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from unittest import mock

import lightning.pytorch as pl
import numpy as np
import torch
import torch.distributed as dist
import torchmetrics
from lightning.pytorch.callbacks import EarlyStopping
from lightning.pytorch.strategies import ModelParallelStrategy
from torch import nn
from torch.distributed.fsdp import FullyShardedDataParallel, MixedPrecision, MixedPrecisionPolicy, fully_shard
from torch.nn import functional
from torch.nn.parallel import DistributedDataParallel
from torch.utils.checkpoint import checkpoint
from torch.utils.data import DataLoader

import byzflow
from benchmarks.lightning.faulty_device import (
    CONVOLUTIONS,
    FAULTS,
    PRODUCTS,
    Device,
    Fault,
    SplitConvolution,
    flip_last_bit,
    negate_lane,
    scale_lane,
    write_nan,
    zero_run,
)
from byzflow.common.torch_internals import allow_sync_batch_norm_on_cpu
from byzflow.errors import SpecError
from byzflow_lightning import RankWatch, RobustDDP, RobustDDPStrategy, RobustReducer
from byzflow_lightning.reducer.faults import fault_log as fault_logs
from byzflow_lightning.reducer.faults.fault_log import FaultLog
from byzflow_lightning.reducer.replay import replay_check
from tests.lightning.rank_training import (
    fit_on_ranks,
    get_rank,
    get_rank_device,
    get_world_size,
    make_float16_options,
    make_shared_folder,
)
from tests.lightning.ranks import silence_logs

WIDTH = 16
LASTING_FAULT = Fault(PRODUCTS, False, negate_lane)
LASTING_FAULTS = {name: fault for name, fault in FAULTS.items() if fault.share == 1}
LASTING_FAULTS["activations"] = Fault({torch.ops.aten.relu}, False, negate_lane)
LASTING_FAULTS["NaN"] = Fault(PRODUCTS, True, write_nan)
CALLS: list[int] = []
Pair = namedtuple("Pair", "x scale")


@contextmanager
def capture_replay_reports():
    """Collect rank 0's log lines, and its reports of replays as [step, rank, evidence], also those that it omits."""
    captured = {"lines": [], "reports": []}
    logger, handler, report = logging.getLogger("byzflow_lightning"), logging.Handler(), FaultLog.report
    handler.emit = lambda record: captured["lines"].append(record.getMessage())
    logger.setLevel(logging.WARNING)

    def note_report(fault_log, faulty, kind, evidence, advice, *, step=None):
        if kind == "replay":
            captured["reports"].append([step, faulty, evidence])
        report(fault_log, faulty, kind, evidence, advice, step=step)

    with (
        mock.patch.multiple(logger, handlers=[handler], propagate=False),
        mock.patch.object(FaultLog, "report", note_report),
    ):
        yield captured
    captured["notices"] = [line for line in captured["lines"] if line.startswith("replay_every")]
    silence_logs()


def seed_all(seed):
    torch.manual_seed(seed)
    np.random.seed(seed)
    random.seed(seed)


def snapshot_training_state(module):
    """Return all that a training could see of a replay."""
    gradients = [p.grad for p in module.parameters() if p.grad is not None]
    tensors = [tensor.cpu().tolist() for tensor in (*module.state_dict().values(), *gradients)]
    extras = [part.list_side_effects() for part in module.modules() if hasattr(part, "list_side_effects")]
    return repr((tensors, extras, torch.rand(1).item(), np.random.rand(), random.random()))


def is_true_on_all_ranks(is_true):
    flag = torch.tensor([int(is_true)], device=get_rank_device())
    dist.all_reduce(flag, dist.ReduceOp.MIN)
    return bool(flag)


def count_replays(tool):
    return getattr(tool, "reducer", tool)._replay_log.replays


# Networks


class Net(nn.Module):
    def __init__(self, norm=nn.BatchNorm1d):
        super().__init__()
        self.first = nn.Linear(WIDTH, WIDTH)
        self.rest = nn.Sequential(norm(WIDTH), nn.ReLU(inplace=True), nn.Dropout(0.2), nn.Linear(WIDTH, WIDTH))

    def forward(self, x):
        return self.rest(self.first(x))


class ConvAttentionNet(nn.Module):
    """Convolutions and attention. The biases before BatchNorm have gradients of pure rounding errors."""

    def __init__(self):
        super().__init__()
        layers = [nn.Conv2d(1, 4, 3, padding=1), nn.BatchNorm2d(4), nn.ReLU(), nn.Conv2d(4, 8, 3, padding=1)]
        self.convolutions = nn.Sequential(*layers, nn.BatchNorm2d(8), nn.MaxPool2d(2))
        self.block = nn.TransformerEncoderLayer(8, 2, 16, batch_first=True)
        self.head = nn.Sequential(nn.Flatten(), nn.Linear(32, WIDTH), nn.BatchNorm1d(WIDTH))

    def forward(self, x):
        return self.head(self.block(self.convolutions(x.view(-1, 1, 4, 4)).flatten(2).mT))


class NetWithSideEffects(Net):
    class_calls = 0

    def __init__(self):
        super().__init__()
        CALLS.clear()
        NetWithSideEffects.class_calls = self.calls = 0
        self.history, self.counts, self.total = [], Counter(), torch.zeros((), device=get_rank_device())
        self.generators = [random.Random(get_rank()), np.random.default_rng(get_rank())]
        self.register_buffer("queue", torch.zeros(4, WIDTH))
        self.metric = torchmetrics.MeanMetric(sync_on_compute=False)
        self.table = nn.Embedding(4, WIDTH, max_norm=0.5)
        self.hooked = []
        self.first.register_forward_hook(lambda *_: self.hooked.append("forward"))
        self.first.weight.register_hook(lambda _: self.hooked.append("backward"))

    def forward(self, x):
        CALLS.append(len(x))
        NetWithSideEffects.class_calls += 1
        self.calls += 1
        self.counts["samples"] += len(x)
        self.history.append(len(x))
        self.total += x.sum()
        self.queue = torch.cat([self.queue[1:], x[:1]])
        self.metric.update(x)
        noise = sum(generator.random() for generator in self.generators) + random.random() + np.random.rand()
        return super().forward(x * noise + self.queue.mean(0) + self.table(x.argmax(1) % 4))

    def list_side_effects(self):
        numbers = [self.calls, self.class_calls, self.total.item(), self.metric.compute().item()]
        return [CALLS, self.history, self.counts, self.hooked, numbers]


class NetWithGenerator(Net):
    def __init__(self):
        super().__init__()
        self.generator = torch.Generator().manual_seed(get_rank())

    def forward(self, x):
        return super().forward(x + torch.randn(x.shape, generator=self.generator))


class RankDependentNet(Net):
    """The program, not the device, differs on rank 1: in a constant, in a tensor, and in its operations."""

    def __init__(self):
        super().__init__()
        self.factor = 1.5 if get_rank() == 1 else 1.0
        self.offset = torch.full((WIDTH,), self.factor)

    def forward(self, x):
        x = self.first(x * self.factor + self.offset)
        return self.rest(x.tanh() if get_rank() == 1 else x)


class NetWithIterator(Net):
    def __init__(self):
        super().__init__()
        self.numbers = itertools.count()

    def forward(self, x):
        return super().forward(x + next(self.numbers))


class NetWithAllReduce(Net):
    def forward(self, x):
        mean = x.mean(0)
        dist.all_reduce(mean)
        return super().forward(x - mean)


class NetWithBarrier(Net):
    """It communicates by objects, which no tensor shows."""

    def forward(self, x):
        dist.barrier()
        dist.all_gather_object([None] * get_world_size(), len(x))
        return super().forward(x)


class NetWithFailingReplay(Net):
    """As for lack of memory, in the middle of rank 1's replay."""

    def forward(self, x):
        x = self.first(x)
        if get_rank() == 1 and not self.first._forward_hooks.keys().isdisjoint(self.first._forward_hooks_always_called):
            raise torch.OutOfMemoryError("no memory")
        return self.rest(x)


class MixtureOfExperts(nn.Module):
    """Nearly equal scores choose the experts, so rounding changes the result by any amount."""

    def __init__(self):
        super().__init__()
        self.router, self.experts = nn.Linear(WIDTH, 2).requires_grad_(False), nn.Linear(WIDTH, 2 * WIDTH)
        self.router.weight[1], self.router.bias[1] = self.router.weight[0], self.router.bias[0]
        self.head = nn.Linear(WIDTH, WIDTH)

    def forward(self, x):
        first, second = self.experts(x).chunk(2, 1)
        return self.head(torch.where(self.router(x).argmax(1, keepdim=True) == 0, first, second))


class TensorCreatingNet(Net):
    def forward(self, x):
        return super().forward(x @ torch.eye(WIDTH))


class CheckpointedNet(Net):
    def __init__(self, is_reentrant):
        super().__init__()
        self.is_reentrant = is_reentrant

    def forward(self, x):
        return checkpoint(self.rest, self.first(x), use_reentrant=self.is_reentrant)


class NetWithHiddenParameter(Net):
    """A list holds the training's own parameter, whose gradient would reach DDP's hooks."""

    def __init__(self):
        super().__init__()
        self.tied = [self.first.weight]

    def forward(self, x):
        return super().forward(x @ self.tied[0])


class RecurrentNet(nn.Module):
    def __init__(self):
        super().__init__()
        self.lstm, self.head = nn.LSTM(WIDTH, WIDTH), nn.utils.spectral_norm(nn.Linear(WIDTH, WIDTH))

    def forward(self, x):
        return self.head(self.lstm(x)[0])


@dataclass
class Sample:
    rows: list
    name: str


class NetWithNestedInputs(Net):
    def forward(self, sample, *, pair, options):
        x = torch.stack(sample.rows).to(options["dtype"]) * pair.scale + pair.x
        return {"result": (options["activation"](super().forward(x))[options["order"]], sample.name)}


def call_with_nested_inputs(model, x):
    options = {"dtype": torch.float32, "activation": torch.tanh, "order": np.arange(len(x)), 3: None}
    output = model(
        Sample(list(x), f"of rank {get_rank()}"), pair=Pair(x.T.contiguous().T, get_rank() + 1), options=options
    )
    return output["result"][0]


# Loops of the user's own


def train_loop(make_net, tool, steps=3, call=lambda model, x: model(x), wrap=lambda model: model, before_step=None):
    seed_all(0)
    net = make_net().to(get_rank_device())
    with allow_sync_batch_norm_on_cpu():
        model = wrap(DistributedDataParallel(net))
    optimizer = torch.optim.SGD(net.parameters(), lr=0.05)
    tool.attach(model)
    seed_all(get_rank() + 1)
    for step in range(steps):
        if before_step is not None:
            before_step(step)
        x = torch.randn(8 + get_rank() + step % 2, WIDTH).to(get_rank_device())
        optimizer.zero_grad()
        functional.mse_loss(call(model, x).float(), x).backward()
        optimizer.step()
    return snapshot_training_state(net)


def call_in_bfloat16(model, x):
    with torch.autocast(get_rank_device(), torch.bfloat16):
        return model(x)


LOOPS = {
    "side effects": (NetWithSideEffects, {}),
    "own generator": (NetWithGenerator, {}),
    "nested inputs": (NetWithNestedInputs, {"call": call_with_nested_inputs}),
    "bfloat16": (ConvAttentionNet, {"call": call_in_bfloat16}),
    "SyncBatchNorm": (partial(Net, nn.SyncBatchNorm), {}),
    "activation checkpoint": (partial(CheckpointedNet, False), {}),
    "reentrant checkpoint": (partial(CheckpointedNet, True), {}),
    "hidden parameter": (NetWithHiddenParameter, {}),
    "LSTM and spectral norm": (RecurrentNet, {}),
    "iterator": (NetWithIterator, {}),
    "collective": (NetWithAllReduce, {}),
    "barrier": (NetWithBarrier, {}),
    "error on one rank": (NetWithFailingReplay, {}),
    "one rank's program differs": (RankDependentNet, {}),
}
NOTICES = {  # a pattern of the warning that a loop gives
    "side effects": "other values",  # `max_norm` changes each rank's embedding in its own way
    "iterator": "NetWithIterator .*holds an iterator",
    "collective": "NetWithAllReduce .*communicates",
    "barrier": "NetWithBarrier .*communicates",
    "error on one rank": "rank 1 .*replay NetWithFailingReplay",
    "one rank's program differs": "rank 1 has other values",
}


def compare_with_and_without_replays(train, make_tool):
    """Train without replays, with them, and with them on a faulty last rank."""
    plain = train(make_tool(replay_every=None))
    tool = make_tool(replay_every=1)
    with capture_replay_reports() as captured:
        is_equal = is_true_on_all_ranks(train(tool) == plain)
    with (
        capture_replay_reports() as faulty,
        Device(0, fault=LASTING_FAULT) if get_rank() == get_world_size() - 1 else nullcontext(),
    ):
        train(make_tool(replay_every=1))
    named = sorted({report[1] for report in faulty["reports"]})
    return captured | {"is_equal": is_equal, "replays": count_replays(tool), "named": named}


def compare_replays_in_loops(names=LOOPS):
    make_tool = partial(RobustReducer, "mean", compare_every=None)
    return {
        name: compare_with_and_without_replays(partial(train_loop, LOOPS[name][0], **LOOPS[name][1]), make_tool)
        for name in names
    }


def train_with_fault(tool, fault, faulty_rank, steps, rounds=False, start=2, **options):
    simulated_device = Device(get_rank(), rounds)

    def set_fault_for_step(step):
        simulated_device.fault = fault if get_rank() == faulty_rank and step >= start else None

    with capture_replay_reports() as captured, simulated_device:
        train_loop(ConvAttentionNet, tool, steps, before_step=set_fault_for_step, **options)
    verdict = byzflow.make_verdict(tool) if get_rank() == 0 else None
    return captured | {"suspects": verdict and verdict.suspects, "replays": count_replays(tool)}


def train_with_lasting_faults(names=LASTING_FAULTS):
    results = {}
    for name in names:
        k = list(LASTING_FAULTS).index(name)
        tool = RankWatch(replay_every=1) if k % 2 else RobustReducer("mean", replay_every=1)
        results[name] = train_with_fault(tool, LASTING_FAULTS[name], k % get_world_size(), 2, rounds=k < 3, start=1)
        results[name]["rank"] = k % get_world_size()
    return results


def train_with_rounding_noise(names=("routing", "float32", "bfloat16", "float32, one rank", "bfloat16, one rank")):
    results = {}
    for name in names:
        options = {"call": call_in_bfloat16} if "bfloat16" in name else {}
        rounds = get_rank() == 1 or name in ("float32", "bfloat16")
        with capture_replay_reports() as captured, Device(get_rank(), rounds):
            tool = RobustReducer("mean", replay_every=1)
            train_loop(MixtureOfExperts if name == "routing" else ConvAttentionNet, tool, 4, **options)
        results[name] = captured | {"replays": count_replays(tool)}
    return results


def train_with_recovering_device():
    results = {}
    for aggregator in ("auto", "median"):
        reducer, simulated_device = RobustReducer(aggregator, 1, replay_every=20), Device(0)

        def set_fault_for_step(step, simulated_device=simulated_device):  # it recovers, and stays excluded
            is_faulty = get_rank() == 0 and 5 <= step < 25
            simulated_device.fault = FAULTS["products, forward: every 32nd value 1% off"] if is_faulty else None

        with capture_replay_reports() as captured, simulated_device if get_rank() == 0 else nullcontext():
            train_loop(Net, reducer, 28, before_step=set_fault_for_step)
        verdict = byzflow.make_verdict(reducer) if get_rank() == 0 else None
        results[aggregator] = captured | {
            "rejected": list(reducer.audit.rejected),
            "verdict": verdict and verdict.lines(),
        }
    return results


def count_replays_after_nan():
    """A NaN in step 3 is a report of another kind."""
    reducer = RobustReducer("median", 1, replay_every=20)
    steps = itertools.count()
    train_loop(Net, reducer, 10, lambda model, x: model(x) * (torch.nan if (next(steps), get_rank()) == (3, 1) else 1))
    return count_replays(reducer)


def run_two_rank_faults():
    faults = {"lasting": LASTING_FAULT, "unsteady": Fault(PRODUCTS, False, zero_run), "healthy": None}
    results = {
        name: train_with_fault(RobustReducer("mean", replay_every=1), fault, 0, 3, rounds=fault is None)
        for name, fault in faults.items()
    }
    reducer = RobustReducer("auto", 1, replay_every=1)
    results["auto"] = train_with_fault(reducer, faults["unsteady"], 0, 4, start=1) | {
        "rejected": reducer.audit.rejected
    }
    reducer = RobustReducer("auto", 1, replay_every=1)
    results["auto, lasting"] = train_with_fault(reducer, LASTING_FAULT, 0, 4, start=1) | {
        "rejected": reducer.audit.rejected
    }
    return results | {"RankWatch": train_with_fault(RankWatch(replay_every=1), faults["unsteady"], 1, 3)}


def summarize_verdict(tool):
    if get_rank():
        return {}
    verdict = byzflow.make_verdict(tool)
    findings = [[int(finding.participant.split()[1]), finding.kind] for finding in verdict.findings]
    suspects = len(getattr(tool, "reducer", tool).fault_log.training.suspects)
    return {"findings": findings, "suspects": suspects, "verdict": str(verdict)}


@contextmanager
def use_other_device_model():
    with mock.patch.object(replay_check, "read_device_model", return_value="other"), SplitConvolution():
        yield


DEVICE_VARIANTS = {  # the device of rank 1, and the place of its report
    "healthy": (nullcontext, None),
    "one last bit": (partial(Device, 0, fault=Fault(PRODUCTS, True, flip_last_bit)), "head.1 (mm, backward)"),
    "activations": (partial(Device, 0, fault=Fault({torch.ops.aten.relu}, False, scale_lane)), "(relu, forward)"),
    "another algorithm": (SplitConvolution, "convolutions.3 (convolution, forward)"),
    "atomic sums": (partial(Device, 0, fault=Fault(CONVOLUTIONS, True, flip_last_bit)), None),
    "another device model": (use_other_device_model, None),
}


def train_with_device_variants(names=DEVICE_VARIANTS):
    results = {}
    for name in names:
        make_device, _ = DEVICE_VARIANTS[name]
        reducer = RobustReducer("auto", 1, replay_every=1)
        uuid = mock.patch.object(fault_logs, "read_device_uuid", return_value=f"abc-{get_rank()}")
        with uuid, Device(0), make_device() if get_rank() == 1 else nullcontext():
            train_loop(ConvAttentionNet, reducer, 3, call_in_bfloat16)
        results[name] = summarize_verdict(reducer) | {"rejected": reducer.audit.rejected}
    return results


def collect_coverage_verdicts():
    reducer = RobustReducer("mean", replay_every=1)
    with capture_replay_reports() as captured:
        train_loop(partial(nn.Embedding, WIDTH, WIDTH), reducer, 2, lambda model, x: model(x.argmax(1)))
    results = {"nothing": captured | summarize_verdict(reducer)}
    watch = RankWatch(replay_every=1)
    seed_all(0)
    watch.attach(net := Net())
    net(torch.randn(8, WIDTH)).sum().backward()
    results["without DDP"] = summarize_verdict(watch)
    robust = RobustDDP("mean", replay_every=1)
    for _ in range(2):
        train_module(partial(DistillationModule, 2), {}, robust)
    return results | {"second fit": summarize_verdict(robust)}


def count_steps_until_early_stop():
    """The fault begins in the second epoch, before the loggers' first step."""
    simulated_device = Device(0)

    class ModuleWithLateFault(DistillationModule):
        def on_train_epoch_start(self):
            simulated_device.fault = LASTING_FAULT if (get_rank(), self.current_epoch) == (1, 1) else None

    stop = EarlyStopping("robust/suspects", divergence_threshold=0, patience=10**9)
    with simulated_device:
        return fit_on_ranks(
            ModuleWithLateFault(2), {}, {"max_epochs": 4}, RobustDDP("auto", 1, replay_every=2), stop
        ).global_step


def shard_by_fsdp2(net, dtype=None, replicas=()):
    shape = (*replicas, get_world_size() // max(replicas, default=1))
    mesh = dist.init_device_mesh(get_rank_device(), shape, mesh_dim_names=("replicas", "shards")[-len(shape) :])
    for module in (net.first, net):
        fully_shard(module, mesh=mesh, mp_policy=MixedPrecisionPolicy(dtype, torch.float32))
    return net


def shard_by_fsdp1(net):
    precision = MixedPrecision(torch.bfloat16, torch.float32)
    return FullyShardedDataParallel(net, device_id=torch.device("cpu"), mixed_precision=precision)


def train_sharded(wrap, tool, call=lambda model, x: model(x), steps=3):
    seed_all(0)
    model = wrap(Net(nn.LayerNorm).to(get_rank_device()))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
    tool.attach(model)
    seed_all(get_rank() + 1)
    for _ in range(steps):
        x = torch.randn(8, WIDTH).to(get_rank_device())
        optimizer.zero_grad()
        functional.mse_loss(call(model, x).float(), x).backward()
        optimizer.step()
    return snapshot_shards(model)


def snapshot_shards(model):
    shards = [p.to_local() if hasattr(p, "to_local") else p for p in model.parameters()]
    return [tensor.cpu().tolist() for tensor in shards], torch.rand(1).item()


def fit_sharded(tool):
    class ShardedModule(pl.LightningModule):
        steps = 3
        train_dataloader = DistillationModule.train_dataloader
        configure_optimizers = DistillationModule.configure_optimizers

        def configure_model(self):
            self.net = fully_shard(Net(nn.LayerNorm), mesh=self.device_mesh["data_parallel"])

        def training_step(self, x, index):
            return functional.mse_loss(self.net(x), x)

    seed_all(0)
    fit_on_ranks(
        module := ShardedModule(),
        {},
        {"strategy": ModelParallelStrategy(get_world_size(), 1), "precision": "bf16-mixed"},
        tool,
    )
    return snapshot_shards(module)


make_auto_reducer = partial(RobustReducer, "auto", 1)
SHARDED_SETUPS = {  # the training, the tool, and the dtype of the products
    "float32": (partial(train_sharded, shard_by_fsdp2), make_auto_reducer, "float32"),
    "policy": (partial(train_sharded, partial(shard_by_fsdp2, dtype=torch.float16)), make_auto_reducer, "float16"),
    "autocast": (partial(train_sharded, shard_by_fsdp2, call=call_in_bfloat16), RankWatch, "bfloat16"),
    "FSDP1": (partial(train_sharded, shard_by_fsdp1), make_auto_reducer, "bfloat16"),
    "Trainer": (fit_sharded, partial(RobustDDP, "auto", 1), "bfloat16"),
}


def compare_sharded_replays(train, make_tool):
    healthy, faulty = make_tool(replay_every=1), make_tool(replay_every=1)
    is_equal = is_true_on_all_ranks(train(healthy) == train(make_tool()))
    with Device(0, fault=Fault(PRODUCTS, True, negate_lane)) if get_rank() == get_world_size() - 1 else nullcontext():
        train(faulty)
    audit = getattr(getattr(faulty, "reducer", faulty), "audit", None)
    results = {"healthy": summarize_verdict(healthy), "faulty": summarize_verdict(faulty)}
    return results | {"is_equal": is_equal, "rejected": audit and audit.rejected}


def compare_sharded_setups(names=SHARDED_SETUPS):
    return {name: compare_sharded_replays(*SHARDED_SETUPS[name][:2]) for name in names}


def compare_hybrid_sharding():
    return compare_sharded_replays(partial(train_sharded, partial(shard_by_fsdp2, replicas=(2,))), make_auto_reducer)


def collect_refusals():
    results = {}
    try:
        fit_on_ranks(DistillationModule(), {}, {}, RobustDDP("auto", 1, replay_every=5), RankWatch(replay_every=5))
    except SpecError as error:
        results["twice"] = str(error)
    return results


# Trainers


class DistillationModule(pl.LightningModule):
    """It calls its modules in several ways, logs, and copies itself."""

    def __init__(self, steps=4):
        super().__init__()
        self.steps = steps
        self.net = Net()
        self.layers = nn.ModuleList([nn.Linear(WIDTH, WIDTH)])
        self.teacher = nn.TransformerEncoderLayer(WIDTH, 2, 8, batch_first=True).requires_grad_(False).eval()
        self.logged = []

    def forward(self, x):
        return self.layers[0].forward(self.net.rest(self.net.first(x)))

    def compute_loss(self, x):
        with torch.no_grad():
            target = self.teacher(x[None])[0]
        return functional.mse_loss(self(x).float(), target.float())

    def training_step(self, x, index):
        loss = self.compute_loss(x)
        self.log("loss", loss)
        return loss

    def on_train_batch_end(self, *_):
        self.logged.append(float(self.trainer.callback_metrics.get("loss", 0)))

    def list_side_effects(self):
        return self.logged

    def train_dataloader(self):
        return DataLoader(torch.randn(8 * self.steps * get_world_size(), WIDTH), batch_size=8, shuffle=True)

    def configure_optimizers(self):
        return torch.optim.SGD([p for p in self.parameters() if p.requires_grad], lr=0.05)


class SelfSavingModule(DistillationModule):
    def training_step(self, x, index):
        copied = copy.deepcopy(self.net)
        copied.first.weight.data.zero_()
        assert torch.equal(copied.first(x)[0], copied.first.bias) or get_rank() == get_world_size() - 1
        torch.save(self.net, file := io.BytesIO())
        assert b"byzflow" not in file.getvalue()
        return super().training_step(x, index)


class ModuleWithFailedSteps(DistillationModule):
    """In each step, the rank whose turn it is to send its call has none."""

    def training_step(self, x, index):
        if index == get_rank() == 1:
            raise RuntimeError("out of memory")
        return None if index == get_rank() == 2 else super().training_step(x, index)


class UnevenStream(torch.utils.data.IterableDataset):
    def __iter__(self):
        return iter(torch.randn(12 if get_rank() == 0 else 30 - get_rank(), WIDTH))


class StreamingModule(DistillationModule):
    def train_dataloader(self):
        return DataLoader(UnevenStream(), batch_size=8)


class ManualOptimizationModule(DistillationModule):
    def __init__(self):
        super().__init__(steps=2)
        self.automatic_optimization = False

    def training_step(self, x, index):
        for _ in range(2):
            self.optimizers().zero_grad()
            self.manual_backward(self.compute_loss(x))
            self.optimizers().step()


class TensorCreatingModule(DistillationModule):
    def __init__(self):
        super().__init__(steps=2)
        self.net = TensorCreatingNet()

    def forward(self, x):
        return self.layers[0](self.net(x))


def train_module(make_module, options, tool):
    seed_all(0)
    module = make_module()
    seed_all(get_rank() + 1)
    options = options() if callable(options) else options
    if isinstance(tool, RobustDDPStrategy):
        fit_on_ranks(module, {}, options | {"strategy": tool})
    else:
        fit_on_ranks(module, {}, options, tool)
    return snapshot_training_state(module)


make_mean_callback = partial(RobustDDP, "mean", compare_every=None)
TRAINERS = {
    "accumulation": (SelfSavingModule, {"accumulate_grad_batches": 2}, partial(RobustDDPStrategy, "mean")),
    "failed steps": (ModuleWithFailedSteps, {}, make_mean_callback),
    "uneven streams": (StreamingModule, {}, make_mean_callback),
    "float16": (DistillationModule, make_float16_options, make_mean_callback),
    "bf16-true": (TensorCreatingModule, {"precision": "bf16-true"}, make_mean_callback),
    "manual optimization": (ManualOptimizationModule, {"precision": "bf16-mixed"}, make_mean_callback),
    "RankWatch": (DistillationModule, {"accumulate_grad_batches": 2}, RankWatch),
}


def compare_replays_in_trainers(names=TRAINERS):
    return {
        name: compare_with_and_without_replays(partial(train_module, *TRAINERS[name][:2]), TRAINERS[name][2])
        for name in names
    }


def resume_on_faulty_device():
    """RankWatch beside RobustDDP reports to its file. The resumed run replays at once."""
    folder = Path(make_shared_folder())
    seed_all(0)
    fit_on_ranks(DistillationModule(), {}, {}, RobustDDP("auto", 1, replay_every=3)).save_checkpoint(
        folder / "last.ckpt"
    )
    callbacks = RobustDDP("auto", 1, audit_file=folder / "faults.jsonl"), RankWatch(replay_every=100)
    with Device(0, fault=LASTING_FAULT) if get_rank() == 1 else nullcontext():
        fit_on_ranks(DistillationModule(), {}, {"max_epochs": 2}, *callbacks, ckpt_path=folder / "last.ckpt")
    return (folder / "faults.jsonl").read_text().splitlines() if get_rank() == 0 else None


def count_compilations(backends=("aot_eager",)):
    """Count the compilations in 9 steps, with a replay in every second one."""
    graphs = []

    def count_graph(graph, inputs):
        graphs.append(graph)
        return torch._dynamo.lookup_backend(backends[0])(graph, inputs)

    compile_module = partial(torch.compile, backend=count_graph)

    class CompilableModule(DistillationModule):
        def forward(self, x):
            return self.layers[0](self.net(x))

        def training_step(self, x, index):
            return self(x).square().mean()

    def compile_child(module):
        module.net = compile_module(module.net)
        return module

    def compile_in_place(module):
        module.net.compile(backend=count_graph)
        return module

    def train_compiled(kind, steps, every):
        torch._dynamo.reset()
        graphs.clear()
        tool = RobustDDP("mean", replay_every=every)
        return train_module(lambda: kind(CompilableModule(steps)), {}, tool), len(graphs), every and count_replays(tool)

    results = {}
    for name, kind in {"child": compile_child, "in place": compile_in_place, "module": compile_module}.items():
        plain, plain_graphs, _ = train_compiled(kind, 9, None)
        with capture_replay_reports() as captured:
            state, replay_graphs, replays = train_compiled(kind, 9, 2)
        results[name] = captured | {"is_equal": is_true_on_all_ranks(state == plain), "replays": replays}
        results[name]["graphs"] = [plain_graphs, replay_graphs]
    return results


SCENARIOS = {
    "loops": compare_replays_in_loops,
    "faults": train_with_lasting_faults,
    "rounding": train_with_rounding_noise,
    "exclusion": train_with_recovering_device,
    "alert": count_replays_after_nan,
    "two_ranks": run_two_rank_faults,
    "votes": train_with_device_variants,
    "coverage": collect_coverage_verdicts,
    "stopping": count_steps_until_early_stop,
    "sharded": compare_sharded_setups,
    "hybrid": compare_hybrid_sharding,
    "refusals": collect_refusals,
    "trainers": compare_replays_in_trainers,
    "resume": resume_on_faulty_device,
    "compiled": count_compilations,
}


def main(arguments):
    silence_logs()
    results = {}
    for argument in arguments[1:]:  # "loops", or "loops=iterator;collective"
        name, _, cases = argument.partition("=")
        results[name] = SCENARIOS[name](cases.split(";")) if cases else SCENARIOS[name]()
    if get_rank() == 0:
        Path(arguments[0]).write_text(json.dumps(results, indent=1))
