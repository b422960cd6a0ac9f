"""Run by three ranks: loops without a Trainer, each without byzflow, with the mean, with "auto", and beside a bad rank.

A loop gets a list of no or one reducer, and its batches. It returns its models, and numbers that it has observed.
"""

from __future__ import annotations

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
from byzflow_lightning.reducer.buffers import BufferAgreement
from byzflow_lightning.reducer.collectives import all_gather_rows
from tests.lightning.model import CLASSES, FEATURES, blobs
from tests.lightning.ranks import silence
from tests.lightning.run import device, rank, world
from tests.lightning.twins.harness import FAULTS, differences, of_all_ranks, spoil, whole
from tests.lightning.twins.upgrades import upgrades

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
        self.to(device())

    def forward(self, x):
        if hasattr(self, "positive"):
            self.positive += (x > 0).sum(0)
        hidden = self.norm(self.first(x)).relu()
        return checkpoint(self.last, hidden, use_reentrant=True) if self.recomputes else self.last(hidden) + 0


def batches(steps=STEPS, fault=None):
    data = [[part.to(device()) for part in blobs(8, seed=100 * step + rank()).tensors] for step in range(steps)]
    return data if fault is None else spoil(fault, data)


def sgd(*models):
    return torch.optim.SGD([p for model in models for p in model.parameters()], lr=0.1, momentum=0.5)


def plain(reducers, data, wrap=DistributedDataParallel, overlap=False, **options):
    module = Network(**options)
    model, norms = wrap(module), []
    optimizer = sgd(model)
    for reducer in reducers:
        reducer.attach(model, overlap)
    for x, y in data:
        optimizer.zero_grad()
        cross_entropy(model(x), y).backward()
        norms.append(float(whole(nn.utils.clip_grad_norm_(model.parameters(), 1.0))))
        optimizer.step()
    return [module], norms


def accumulating(reducers, data, quiet=False, overlap=False, views=False, zero=torch.optim.SGD.zero_grad):
    model, norms = DistributedDataParallel(Network(), gradient_as_bucket_view=views), []
    optimizer = sgd(model)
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


def zero_through_data(optimizer):
    for p in optimizer.param_groups[0]["params"]:
        p.grad.data.zero_()


def scaled(reducers, data, overlap=False):
    """All ranks overflow in the first steps, and one rank alone in the last one."""
    model, scales = DistributedDataParallel(Network()), []
    optimizer, scaler = sgd(model), torch.amp.GradScaler(device(), init_scale=2.0**22, backoff_factor=1 / 8)
    for reducer in reducers:
        reducer.attach(model, overlap)
    for step, (x, y) in enumerate(data):
        optimizer.zero_grad()
        with torch.autocast("cpu", torch.float16):
            loss = cross_entropy(model(x), y) * (1e6 if step == STEPS - 1 and rank() == 1 else 1)
        scaler.scale(loss).backward()
        scaler.step(optimizer)
        scaler.update()
        scales.append(scaler.get_scale())
    return [model.module], scales


def by_hand(reducers, data):
    model = DistributedDataParallel(Network())
    for reducer in reducers:
        reducer.attach(model)
    for x, y in data:
        model.zero_grad()
        cross_entropy(model(x), y).backward()
        for p in model.parameters():
            p.data -= 0.2 * p.grad
    return [model.module], []


def launch(callbacks, **options):
    fabric = Fabric(accelerator="cpu", devices=world(), strategy="ddp", callbacks=callbacks, **options)
    fabric.launch()
    return fabric


def in_fabric(reducers, data, count=1, compiled=False, half=False, **options):
    scaler = torch.amp.GradScaler("cpu", init_scale=2.0**20, backoff_factor=1 / 8)
    fabric = launch(reducers, plugins=MixedPrecision("16-mixed", "cpu", scaler) if half else None)
    modules = [Network(**options) for _ in range(count)]
    pairs = [fabric.setup(compile_(module) if compiled else module, sgd(module)) for module in modules]
    for x, y in data:
        fabric.backward(sum(cross_entropy(model(x), y) for model, _ in pairs))
        for _, optimizer in pairs:
            optimizer.step()
            optimizer.zero_grad()
    return modules, [scaler.get_scale()]


compile_ = partial(torch.compile, backend="eager")
LOOPS = {
    "attach alone": plain,
    "overlap": partial(plain, overlap=True),
    "buffers": partial(plain, counts=True),
    "reentrant checkpoint": partial(plain, wrap=partial(DistributedDataParallel, bucket_cap_mb=1e-5), recomputes=True),
    "static graph": partial(plain, wrap=partial(DistributedDataParallel, static_graph=True)),
    "compiled": partial(plain, wrap=lambda module: compile_(DistributedDataParallel(module)), counts=True),
    "replicate": partial(plain, wrap=replicate),
    "fully_shard": partial(plain, wrap=fully_shard),
    "accumulation": accumulating,
    "accumulation in bucket views": partial(accumulating, views=True, zero=lambda each: each.zero_grad(False)),
    "accumulation zeroed through data": partial(accumulating, zero=zero_through_data),
    "accumulation with no_sync": partial(accumulating, quiet=True),
    "accumulation with overlap": partial(accumulating, overlap=True),
    "GradScaler": scaled,
    "GradScaler with overlap": partial(scaled, overlap=True),
    "no optimizer": by_hand,
    "Fabric": in_fabric,
    "Fabric compiled": partial(in_fabric, compiled=True),
    "Fabric 16-mixed": partial(in_fabric, half=True),
    "Fabric with two models": partial(in_fabric, count=2, counts=True),
}


def outcome_of(loop, reducers, fault=None):
    modules, observed = loop(reducers, batches(fault=fault))
    return {"states": [whole(module.state_dict()) for module in modules], "observed": observed}


def held_out_loss(state):
    network = Network(counts="positive" in state).cpu().eval()
    network.load_state_dict(state)
    x, y = blobs(400, seed=1).tensors
    return float(cross_entropy(network(x), y).detach())


def compare(loop, fault, bad_rank):
    expected = of_all_ranks(outcome_of(loop, []))[0]  # DDP's buffers are those of rank 0
    mean = outcome_of(loop, [RobustReducer("mean")])
    auto = outcome_of(loop, [RobustReducer("auto", f=1)])
    reducer = RobustReducer(f=1)
    attacked = outcome_of(loop, [reducer], fault if rank() == bad_rank else None)
    everyone = of_all_ranks((differences(expected, mean, f"rank {rank()}"), attacked))
    states = (Network().state_dict(), expected["states"][-1], attacked["states"][-1])
    return {
        "differences": [line for lines, _ in everyone for line in lines],
        "differences with auto": differences(expected, auto),
        "disagreements": [line for _, other in everyone for line in differences(attacked, other, tolerance=0)],
        "not finite": [name for state in attacked["states"] for name in state if not state[name].isfinite().all()],
        "losses": [held_out_loss(state) for state in states],
        "reductions": reducer.record.steps,
        "fault": fault,
    }


# Scenarios without a twin


def skipped_steps():
    """Whether a step in which all ranks have NaN changes nothing, and the next one trains again."""
    results = {}
    wrappers = {"after": DistributedDataParallel, "overlap": DistributedDataParallel, "fully_shard": fully_shard}
    for name, wrap in wrappers.items():
        model, reducer = wrap(Network(counts=True)), RobustReducer(f=1)
        reducer.attach(model, overlap=name == "overlap")
        optimizer, moved = torch.optim.AdamW(model.parameters()), []
        for x, y in [*batches(1), *batches(1, "nan"), *batches(1)]:
            before = whole(list(model.parameters()))
            optimizer.zero_grad()
            cross_entropy(model(x), y).backward()
            optimizer.step()
            moved.append(bool(differences(before, whole(list(model.parameters())), tolerance=0)))
        finite = all(bool(value.isfinite().all()) for value in whole(model.state_dict()).values())
        results[name] = {"moved": moved, "finite": finite, "skipped": reducer.record.skipped}
    return results


def reduced_steps():
    """The largest gap between the gradients after `reduce` and the aggregate of the ranks' own sums, by optimizer."""
    gaps = {}
    for spec in ("arc | caf", "momentum | median"):
        module, own = Network(), Network()
        model, reducer = (
            DistributedDataParallel(module, gradient_as_bucket_view=True),
            RobustReducer(spec, f=1, trust="gather"),
        )
        reducer.attach(model)
        optimizers = {layer: sgd(getattr(module, layer)) for layer in ("last", "first")}
        states, gaps[spec] = {layer: {} for layer in optimizers}, 0.0
        for step, (x, y) in enumerate(batches(6)):
            for network in (model, own):
                cross_entropy(network(x), y).backward()
            for layer, optimizer in optimizers.items() if step % 2 else ():
                if step == 3 and rank() == 2:  # after the backward pass
                    for network in (module, own):
                        for p in getattr(network, layer).parameters():
                            p.grad.fill_(5.0)
                reducer.reduce(optimizer)
                rows = all_gather_rows(gradient_of(getattr(own, layer)), dist.group.WORLD)
                expected = byzflow.parse(spec, f=1).explain(rows, **states[layer])
                states[layer] = expected.state
                gaps[spec] = max(gaps[spec], float((gradient_of(getattr(module, layer)) - expected.value).abs().max()))
                optimizer.zero_grad()
                getattr(own, layer).zero_grad()
        gaps[f"{spec} steps"] = reducer.record.steps
    return gaps


def alternating_steps():
    """The steps that the record counts, where each pass gives gradients to two optimizers and one of them steps."""
    model, reducer = DistributedDataParallel(Network()), RobustReducer(f=1)
    reducer.attach(model)
    optimizers = sgd(model.module.last), sgd(model.module.first)
    for step, (x, y) in enumerate(batches(4)):
        model.zero_grad()
        cross_entropy(model(x), y).backward()
        reducer.reduce(optimizers[step % 2])
    return reducer.record.steps


def gradient_of(module):
    return torch.cat([p.grad.flatten() for p in module.parameters()])


def resumes_without_reduce():
    """Whether an aggregator's state goes through a checkpoint, in a loop that never shows its optimizer."""

    def gradients(data, state=None):
        model, reducer = DistributedDataParallel(Network()), RobustReducer("momentum | median")
        reducer.attach(model)
        if state is not None:
            reducer.load_state_dict(state)
        for x, y in data:
            model.zero_grad()
            cross_entropy(model(x), y).backward()
        return gradient_of(model), of_all_ranks(reducer.state_dict())[0]

    data = batches(4)
    straight, state = gradients(data)[0], gradients(data[:2])[1]
    return [torch.equal(straight, gradients(data[2:], each)[0]) for each in (state, None)]


def agreed_buffers():
    """Buffer -> the rank whose value all ranks have in the end, or None. Rank 0 lies in some of the buffers."""
    module = nn.Linear(1, 1)
    draw = torch.Generator().manual_seed(rank())
    mask = torch.full((4, 4), -torch.inf).triu(1)
    honest = {
        "codes": torch.randn(8, 8, generator=draw),
        "counts": torch.randint(100, (64,), generator=draw) + 2**40,
        "flags": torch.arange(64) % 2 == 0,
        "mask": mask + torch.randn(4, 4, generator=draw),
        "phases": torch.randn(32, dtype=torch.complex64, generator=draw),
        "narrow": torch.randn(33, generator=draw).bfloat16(),
    }
    lies = {"codes": honest["codes"] + 50, "counts": -honest["counts"], "flags": ~honest["flags"], "mask": -mask}
    for name, value in honest.items():
        module.register_buffer(name, torch.zeros_like(value))
    buffers, owners = BufferAgreement(module, 1, dist.group.WORLD, shared=True), {}
    for case, values in {"peace": honest, "lies": honest | lies if rank() == 0 else honest}.items():
        for name, value in values.items():
            setattr(module, name, value.clone())
        buffers.agree_on_values()
        everyone = of_all_ranks((values, dict(module.named_buffers())))
        owners[case] = {
            name: next(
                (r for r, (sent, _) in enumerate(everyone) if all(e[1][name].equal(sent[name]) for e in everyone)), None
            )
            for name in values
        }
    return owners


def watched_in_fabric():
    """The suspects of a RankWatch among Fabric's callbacks, where the first of two models is broken on rank 1."""
    watch = RankWatch(every=1)
    fabric = launch([watch])
    broken, sound = fabric.setup(Network()), fabric.setup(Network())
    for x, y in batches(20):
        fabric.backward(cross_entropy(broken(x), y) * (1000 if rank() == 1 else 1) + cross_entropy(sound(x), y))
    return list(watch.suspects())


def refusals():
    def error_of(model, step=lambda model: None):
        try:
            RobustReducer(f=1).attach(model)
            step(model)
        except ByzflowError as error:
            return str(error)
        return "nothing"

    def backward(model, scale=lambda loss: loss):
        scale(model(batches(1)[0][0]).sum()).backward()

    def joined(model):
        with model.join():
            backward(model)

    partly_sharded, partly_replicated, twice = Network(), Network(), DistributedDataParallel(Network())
    fully_shard(partly_sharded.first)
    partly_replicated.first = DistributedDataParallel(partly_replicated.first)
    RobustReducer(f=1).attach(twice)
    return {
        "partly sharded": error_of(partly_sharded),
        "partly replicated": error_of(partly_replicated),
        "compiled alone": error_of(compile_(Network())),
        "twice": error_of(twice),
        "join": error_of(DistributedDataParallel(Network()), joined),
        "scaler with FSDP": error_of(
            fully_shard(Network()), partial(backward, scale=torch.amp.GradScaler("cpu").scale)
        ),
    }


def main(arguments):
    silence()
    reports = {}
    for k, (name, loop) in enumerate(LOOPS.items()):
        print(name, flush=True)
        bad_rank = 1 if "GradScaler" in name else k // 2 % world()  # which overflows there anyway
        reports[name] = compare(loop, FAULTS[k % 2], bad_rank)
    scenarios = (
        skipped_steps,
        reduced_steps,
        alternating_steps,
        resumes_without_reduce,
        agreed_buffers,
        watched_in_fabric,
        refusals,
        upgrades,
    )
    reports |= {scenario.__name__: scenario() for scenario in scenarios}
    if rank() == 0:
        Path(arguments[0]).write_text(json.dumps(reports, indent=1))
