"""Run by three ranks: loops without a Trainer, each without byzflow, with the mean, with "auto", and beside a bad rank.

A loop gets a list of no or one reducer, and its batches. It returns its models, and numbers that it has observed.
"""

import json
from contextlib import nullcontext
from functools import partial
from pathlib import Path

import torch
import torch.distributed as dist
from lightning.fabric import Fabric
from lightning.fabric.plugins import MixedPrecision
from torch import nn
from torch.distributed._composable import replicate
from torch.distributed.fsdp import fully_shard
from torch.nn.functional import cross_entropy
from torch.nn.parallel import DistributedDataParallel
from torch.utils.checkpoint import checkpoint

import byzflow
from byzflow.errors import ByzflowError
from byzflow_lightning import RankWatch, RobustReducer
from byzflow_lightning.reducer.buffers.agreement import BufferAgreement
from byzflow_lightning.reducer.gathers import all_gather_rows
from tests.lightning.model import CLASSES, FEATURES, make_blobs
from tests.lightning.rank_training import get_rank, get_rank_device, get_world_size
from tests.lightning.ranks import silence_logs
from tests.lightning.twins.harness import (
    FAULTS,
    choose_aggregator,
    corrupt_batch,
    gather_from_ranks,
    gather_full_tensors,
    list_differences,
)
from tests.lightning.twins.upgrades import run_upgrade_scenarios

STEPS = 8


class Network(nn.Module):
    """With `counts`, it has BatchNorm, and an integer buffer that differs between ranks."""

    def __init__(self, counts=False, recomputes=False):
        super().__init__()
        torch.manual_seed(3)
        self.first, self.last = nn.Linear(FEATURES, 16), nn.Linear(16, CLASSES)
        self.norm, self.recomputes = nn.BatchNorm1d(16) if counts else nn.Identity(), recomputes
        if counts:
            self.register_buffer("positive", torch.zeros(FEATURES, dtype=torch.int64))
        self.to(get_rank_device())

    def forward(self, x):
        if hasattr(self, "positive"):
            self.positive += (x > 0).sum(0)
        hidden = self.norm(self.first(x)).relu()
        return checkpoint(self.last, hidden, use_reentrant=True) if self.recomputes else self.last(hidden) + 0


def make_batches(steps=STEPS, fault=None):
    data = [
        [part.to(get_rank_device()) for part in make_blobs(8, seed=100 * step + get_rank()).tensors]
        for step in range(steps)
    ]
    return data if fault is None else corrupt_batch(fault, data)


def make_sgd(*models):
    return torch.optim.SGD([p for model in models for p in model.parameters()], lr=0.1, momentum=0.5)


def train_plain_loop(reducers, data, wrap=DistributedDataParallel, overlap=False, **options):
    module = Network(**options)
    model, norms = wrap(module), []
    optimizer = make_sgd(model)
    for reducer in reducers:
        reducer.attach(model, overlap)
    for x, y in data:
        optimizer.zero_grad()
        cross_entropy(model(x), y).backward()
        norms.append(float(gather_full_tensors(nn.utils.clip_grad_norm_(model.parameters(), 1.0))))
        optimizer.step()
    return [module], norms


def train_with_accumulation(reducers, data, quiet=False, overlap=False, views=False, zero=torch.optim.SGD.zero_grad):
    model, norms = DistributedDataParallel(Network(), gradient_as_bucket_view=views), []
    optimizer = make_sgd(model)
    for reducer in reducers:
        reducer.attach(model, overlap)
    for step, (x, y) in enumerate(data):
        with model.no_sync() if quiet and step % 2 == 0 else nullcontext():
            cross_entropy(model(x), y).backward()
        if step % 2 or not quiet:
            norms.append(float(model.module.last.weight.grad.norm()))
        if step % 2:
            optimizer.step()
            zero(optimizer)
    return [model.module], norms


def zero_grads_through_data(optimizer):
    for p in optimizer.param_groups[0]["params"]:
        p.grad.data.zero_()


def train_with_grad_scaler(reducers, data, overlap=False):
    """All ranks overflow in the first steps, and one rank alone in the last one."""
    model, scales = DistributedDataParallel(Network()), []
    optimizer, scaler = (
        make_sgd(model),
        torch.amp.GradScaler(get_rank_device(), init_scale=2.0**22, backoff_factor=1 / 8),
    )
    for reducer in reducers:
        reducer.attach(model, overlap)
    for step, (x, y) in enumerate(data):
        optimizer.zero_grad()
        with torch.autocast("cpu", torch.float16):
            loss = cross_entropy(model(x), y) * (1e6 if step == STEPS - 1 and get_rank() == 1 else 1)
        scaler.scale(loss).backward()
        scaler.step(optimizer)
        scaler.update()
        scales.append(scaler.get_scale())
    return [model.module], scales


def train_without_optimizer(reducers, data):
    model = DistributedDataParallel(Network())
    for reducer in reducers:
        reducer.attach(model)
    for x, y in data:
        model.zero_grad()
        cross_entropy(model(x), y).backward()
        for p in model.parameters():
            p.data -= 0.2 * p.grad
    return [model.module], []


def launch_fabric(callbacks, **options):
    fabric = Fabric(accelerator="cpu", devices=get_world_size(), strategy="ddp", callbacks=callbacks, **options)
    fabric.launch()
    return fabric


def train_in_fabric(reducers, data, count=1, compiled=False, half=False, **options):
    scaler = torch.amp.GradScaler("cpu", init_scale=2.0**20, backoff_factor=1 / 8)
    fabric = launch_fabric(reducers, plugins=MixedPrecision("16-mixed", "cpu", scaler) if half else None)
    modules = [Network(**options) for _ in range(count)]
    pairs = [fabric.setup(compile_eagerly(module) if compiled else module, make_sgd(module)) for module in modules]
    for x, y in data:
        fabric.backward(sum(cross_entropy(model(x), y) for model, _ in pairs))
        for _, optimizer in pairs:
            optimizer.step()
            optimizer.zero_grad()
    return modules, [scaler.get_scale()]


compile_eagerly = partial(torch.compile, backend="eager")
LOOPS = {
    "attach alone": train_plain_loop,
    "overlap": partial(train_plain_loop, overlap=True),
    "buffers": partial(train_plain_loop, counts=True),
    "reentrant checkpoint": partial(
        train_plain_loop, wrap=partial(DistributedDataParallel, bucket_cap_mb=1e-5), recomputes=True
    ),
    "static graph": partial(train_plain_loop, wrap=partial(DistributedDataParallel, static_graph=True)),
    "compiled": partial(
        train_plain_loop, wrap=lambda module: compile_eagerly(DistributedDataParallel(module)), counts=True
    ),
    "replicate": partial(train_plain_loop, wrap=replicate),
    "fully_shard": partial(train_plain_loop, wrap=fully_shard),
    "accumulation": train_with_accumulation,
    "accumulation in bucket views": partial(
        train_with_accumulation, views=True, zero=lambda optimizer: optimizer.zero_grad(False)
    ),
    "accumulation zeroed through data": partial(train_with_accumulation, zero=zero_grads_through_data),
    "accumulation with no_sync": partial(train_with_accumulation, quiet=True),
    "accumulation with overlap": partial(train_with_accumulation, overlap=True),
    "GradScaler": train_with_grad_scaler,
    "GradScaler with overlap": partial(train_with_grad_scaler, overlap=True),
    "no optimizer": train_without_optimizer,
    "Fabric": train_in_fabric,
    "Fabric compiled": partial(train_in_fabric, compiled=True),
    "Fabric 16-mixed": partial(train_in_fabric, half=True),
    "Fabric with two models": partial(train_in_fabric, count=2, counts=True),
}


def run_loop(loop, reducers, fault=None):
    modules, observed = loop(reducers, make_batches(fault=fault))
    for reducer in reducers:
        reducer.compare_replicas()
    return {"states": [gather_full_tensors(module.state_dict()) for module in modules], "observed": observed}


def compute_held_out_loss(state):
    network = Network(counts="positive" in state).cpu().eval()
    network.load_state_dict(state)
    x, y = make_blobs(400, seed=1).tensors
    return float(cross_entropy(network(x), y).detach())


def compare_with_baseline(name, fault, bad_rank):
    loop, has_loss_scale = LOOPS[name], "GradScaler" in name or "16-mixed" in name
    expected = gather_from_ranks(run_loop(loop, []))[0]  # DDP's buffers are those of rank 0
    mean = run_loop(loop, [RobustReducer("mean")])
    auto = run_loop(loop, [RobustReducer("auto", f=1)])
    reducer = RobustReducer(choose_aggregator(fault, has_loss_scale), f=1)
    attacked = run_loop(loop, [reducer], fault if get_rank() == bad_rank else None)
    rank_results = gather_from_ranks((list_differences(expected, mean, f"rank {get_rank()}"), attacked))
    states = (Network().state_dict(), expected["states"][-1], attacked["states"][-1])
    return {
        "differences": [line for lines, _ in rank_results for line in lines],
        "differences with auto": list_differences(expected, auto),
        "disagreements": [line for _, other in rank_results for line in list_differences(attacked, other, tolerance=0)],
        "not finite": [name for state in attacked["states"] for name in state if not state[name].isfinite().all()],
        "losses": [compute_held_out_loss(state) for state in states],
        "reductions": reducer.record.steps,
        "fault": fault,
    }


# Scenarios without a twin


def train_through_nan_step():
    """Whether a step in which all ranks have NaN changes nothing, and the next one trains again."""
    results = {}
    wrappers = {"after": DistributedDataParallel, "overlap": DistributedDataParallel, "fully_shard": fully_shard}
    for name, wrap in wrappers.items():
        model, reducer = wrap(Network(counts=True)), RobustReducer(f=1)
        reducer.attach(model, overlap=name == "overlap")
        optimizer, moved = torch.optim.AdamW(model.parameters()), []
        for x, y in [*make_batches(1), *make_batches(1, "nan"), *make_batches(1)]:
            before = gather_full_tensors(list(model.parameters()))
            optimizer.zero_grad()
            cross_entropy(model(x), y).backward()
            optimizer.step()
            moved.append(bool(list_differences(before, gather_full_tensors(list(model.parameters())), tolerance=0)))
        finite = all(bool(value.isfinite().all()) for value in gather_full_tensors(model.state_dict()).values())
        results[name] = {"moved": moved, "finite": finite, "skipped": reducer.record.skipped}
    return results


def measure_reduce_gaps():
    """The largest gap between the gradients after `reduce` and the aggregate of the ranks' own sums, by optimizer."""
    gaps = {}
    for spec in ("arc | caf", "momentum | median"):
        module, own = Network(), Network()
        model, reducer = (
            DistributedDataParallel(module, gradient_as_bucket_view=True),
            RobustReducer(spec, f=1, trust="gather"),
        )
        reducer.attach(model)
        optimizers = {layer: make_sgd(getattr(module, layer)) for layer in ("last", "first")}
        states, gaps[spec] = {layer: {} for layer in optimizers}, 0.0
        for step, (x, y) in enumerate(make_batches(6)):
            for network in (model, own):
                cross_entropy(network(x), y).backward()
            for layer, optimizer in optimizers.items() if step % 2 else ():
                if step == 3 and get_rank() == 2:  # after the backward pass
                    for network in (module, own):
                        for p in getattr(network, layer).parameters():
                            p.grad.fill_(5.0)
                reducer.reduce(optimizer)
                rows = all_gather_rows(flatten_gradient(getattr(own, layer)), dist.group.WORLD)
                expected = byzflow.parse(spec, f=1).explain(rows, **states[layer])
                states[layer] = expected.state
                gaps[spec] = max(
                    gaps[spec], float((flatten_gradient(getattr(module, layer)) - expected.value).abs().max())
                )
                optimizer.zero_grad()
                getattr(own, layer).zero_grad()
        gaps[f"{spec} steps"] = reducer.record.steps
    return gaps


def count_alternating_steps():
    """The steps that the record counts, where each pass gives gradients to two optimizers and one of them steps."""
    model, reducer = DistributedDataParallel(Network()), RobustReducer(f=1)
    reducer.attach(model)
    optimizers = make_sgd(model.module.last), make_sgd(model.module.first)
    for step, (x, y) in enumerate(make_batches(4)):
        model.zero_grad()
        cross_entropy(model(x), y).backward()
        reducer.reduce(optimizers[step % 2])
    return reducer.record.steps


def flatten_gradient(module):
    return torch.cat([p.grad.flatten() for p in module.parameters()])


def resume_without_reduce():
    """Whether an aggregator's state goes through a checkpoint, in a loop that never shows its optimizer."""

    def compute_gradient_and_state(data, state=None):
        model, reducer = DistributedDataParallel(Network()), RobustReducer("momentum | median")
        reducer.attach(model)
        if state is not None:
            reducer.load_state_dict(state)
        for x, y in data:
            model.zero_grad()
            cross_entropy(model(x), y).backward()
        return flatten_gradient(model), gather_from_ranks(reducer.state_dict())[0]

    data = make_batches(4)
    straight, state = compute_gradient_and_state(data)[0], compute_gradient_and_state(data[:2])[1]
    return [
        torch.equal(straight, compute_gradient_and_state(data[2:], saved_state)[0]) for saved_state in (state, None)
    ]


def find_buffer_source_ranks():
    """Buffer -> the rank whose value all ranks have in the end, or None. Rank 0 lies in some of the buffers."""
    module = nn.Linear(1, 1)
    generator = torch.Generator().manual_seed(get_rank())
    mask = torch.full((4, 4), -torch.inf).triu(1)
    honest = {
        "codes": torch.randn(8, 8, generator=generator),
        "counts": torch.randint(100, (64,), generator=generator) + 2**40,
        "flags": torch.arange(64) % 2 == 0,
        "mask": mask + torch.randn(4, 4, generator=generator),
        "phases": torch.randn(32, dtype=torch.complex64, generator=generator),
        "narrow": torch.randn(33, generator=generator).bfloat16(),
    }
    falsified = {"codes": honest["codes"] + 50, "counts": -honest["counts"], "flags": ~honest["flags"], "mask": -mask}
    for name, value in honest.items():
        module.register_buffer(name, torch.zeros_like(value))
    buffers, owners = BufferAgreement(module, 1, dist.group.WORLD, shared=True), {}
    for case, values in {"peace": honest, "lies": honest | falsified if get_rank() == 0 else honest}.items():
        for name, value in values.items():
            setattr(module, name, value.clone())
        buffers.agree_on_values(ends_step=True)
        buffers.write_agreed_values()
        rank_results = gather_from_ranks((values, dict(module.named_buffers())))
        owners[case] = {
            name: next(
                (
                    r
                    for r, (sent, _) in enumerate(rank_results)
                    if all(e[1][name].equal(sent[name]) for e in rank_results)
                ),
                None,
            )
            for name in values
        }
    return owners


def list_suspects_in_fabric():
    """The suspects of a RankWatch among Fabric's callbacks, where the first of two models is broken on rank 1."""
    watch = RankWatch(every=1, exchangeable=True)
    fabric = launch_fabric([watch])
    broken, healthy = fabric.setup(Network()), fabric.setup(Network())
    for x, y in make_batches(20):
        fabric.backward(cross_entropy(broken(x), y) * (1000 if get_rank() == 1 else 1) + cross_entropy(healthy(x), y))
    return list(watch.suspects())


def collect_refusals():
    def catch_attach_error(model, step=lambda model: None):
        try:
            RobustReducer(f=1).attach(model)
            step(model)
        except ByzflowError as error:
            return str(error)
        return "nothing"

    def run_backward(model, scale=lambda loss: loss):
        scale(model(make_batches(1)[0][0]).sum()).backward()

    def run_backward_in_join(model):
        with model.join():
            run_backward(model)

    partly_sharded, partly_replicated, twice = Network(), Network(), DistributedDataParallel(Network())
    fully_shard(partly_sharded.first)
    partly_replicated.first = DistributedDataParallel(partly_replicated.first)
    RobustReducer(f=1).attach(twice)
    return {
        "partly sharded": catch_attach_error(partly_sharded),
        "partly replicated": catch_attach_error(partly_replicated),
        "compiled alone": catch_attach_error(compile_eagerly(Network())),
        "twice": catch_attach_error(twice),
        "join": catch_attach_error(DistributedDataParallel(Network()), run_backward_in_join),
        "scaler with FSDP": catch_attach_error(
            fully_shard(Network()), partial(run_backward, scale=torch.amp.GradScaler("cpu").scale)
        ),
    }


def compare_loop(name):
    index = list(LOOPS).index(name)
    bad_rank = 1 if "GradScaler" in name else index // 2 % get_world_size()  # which overflows there anyway
    return compare_with_baseline(name, FAULTS[index % 2], bad_rank)


def main(arguments):
    silence_logs()
    reports = {
        "skipped_steps": train_through_nan_step(),
        "reduced_steps": measure_reduce_gaps(),
        "alternating_steps": count_alternating_steps(),
        "resumes_without_reduce": resume_without_reduce(),
        "agreed_buffers": find_buffer_source_ranks(),
        "watched_in_fabric": list_suspects_in_fabric(),
        "refusals": collect_refusals(),
        "upgrades": run_upgrade_scenarios(),
    }
    if get_rank() == 0:
        Path(arguments[0]).write_text(json.dumps(reports, indent=1))
