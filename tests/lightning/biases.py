"""Run by four ranks: the last one adds an offset to one layer's gradient."""

import io
from collections import Counter
from contextlib import ExitStack, nullcontext
from unittest import mock

import lightning.pytorch as pl
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader

import byzflow
from byzflow_lightning import RobustDDP, RobustReducer
from byzflow_lightning.reducer import gathers
from tests.lightning.ddp_scenarios import capture_log_lines
from tests.lightning.exclusions import list_rule_differences
from tests.lightning.rank_training import disable_local_links, fit_on_ranks, get_rank
from tests.lightning.twins.harness import gather_from_ranks, list_differences

ONSET, SAVED_STEP, STEPS = 20, 30, 56
WAYS = ("overlap", "after backward", "gather", "accumulation", "loss scale", "two optimizers", "unused", "FSDP")
OFFSET = torch.randn(12, 12, generator=torch.Generator().manual_seed(0))


class Noise(nn.Module):
    """Its gradients are a common value, noise, and `bias` times an offset in `second.weight`."""

    def __init__(self):
        super().__init__()
        self.first, self.second, self.rare = nn.Linear(12, 12), nn.Linear(12, 12), nn.Linear(3, 1)

    def forward(self, seed, bias=0.0, uses_all=True):
        generator = torch.Generator().manual_seed(seed)
        layers = (self.first, self.second, self.rare)[: 2 + uses_all]
        terms = [p * (1 + torch.randn(p.shape, generator=generator)) for layer in layers for p in layer.parameters()]
        return sum(term.sum() for term in terms) + bias * (self.second.weight * OFFSET).sum()


def train(way, steps=range(STEPS), state=None, aggregator="auto", biased_ranks=(3,)):
    """The gradients do not depend on the model, so a run can resume without it."""
    module = Noise()
    if way == "FSDP":
        model = fully_shard(module)
    else:
        model = DistributedDataParallel(module, bucket_cap_mb=5e-4, find_unused_parameters=way == "unused")
    exchangeable = True if aggregator == "auto" else None
    reducer = RobustReducer(aggregator, 1, trust="gather" if way == "gather" else "shard", exchangeable=exchangeable)
    reducer.attach(model, overlap=way not in ("after backward", "two optimizers"))
    if state is not None:
        reducer.load_state_dict(state)
    parts = [module.first, nn.ModuleList([module.second, module.rare])] if way == "two optimizers" else [module]
    optimizers = [torch.optim.SGD(part.parameters(), 0.0) for part in parts]
    if way == "two optimizers":
        reducer.load_gradient_buffers(optimizers)
    scaler = torch.amp.GradScaler("cpu", 4.0, growth_interval=9, enabled=way == "loss scale")
    weights, saved = [], None
    for step in steps:
        if step == SAVED_STEP:
            torch.save(reducer.state_dict(), file := io.BytesIO())
            saved = torch.load(io.BytesIO(file.getvalue()), weights_only=True)
        bias = (0.7, -0.7, 2.1, -2.1)[3 - get_rank()] if get_rank() in biased_ranks and step >= ONSET else 0.0
        model.zero_grad()
        for part, context in enumerate([model.no_sync, nullcontext] if way == "accumulation" else [nullcontext]):
            with context():
                uses_all = way != "unused" or (step + get_rank()) % 3 == 0
                scaler.scale(model(100 * step + 10 * part + get_rank(), bias, uses_all)).backward()
        for optimizer in optimizers:
            if way == "two optimizers":
                reducer.reduce(optimizer)
            scaler.step(optimizer)
        scaler.update()
        weights.append(reducer.audit.weights)
    return reducer, weights, saved


def train_and_resume(way):
    with capture_log_lines() as lines:
        reducer, weights, saved = train(way)
    states = gather_from_ranks(saved)
    resumed, resumed_weights, _ = train(way, range(SAVED_STEP, STEPS), states[0])
    return {
        "weights": weights,
        "resumed weights": resumed_weights,
        "log": [line for line in lines if line.startswith("step")],
        "verdict": None if get_rank() else str(byzflow.make_verdict(reducer)),
        "states differ": [line for state in states for line in list_rule_differences(saved, state, 0)],
        "resumed state differs": list_rule_differences(reducer.state_dict(), resumed.state_dict(), 1e-4),
    }


def compare_ways():
    """Return how the state depends on the exchange, also after an exclusion has moved the shards."""
    first, *others = (train(way)[0].state_dict() for way in ("gather", "overlap", "after backward"))
    tables = [[*state["memories"], *state.get("model_memories", ())] for state in (first, *others)]
    return [line for table in tables[1:] for line in list_differences(tables[0], table, tolerance=1e-3)]


def train_with_drifting_ranks():
    with capture_log_lines() as lines:
        _, weights, _ = train("overlap", biased_ranks=range(4))
    return {"log": [line for line in lines if line.startswith("step")], "weights": weights}


def count_collective_calls(aggregator):
    names = ("all_reduce", "all_to_all_single", "broadcast", "all_gather", "all_gather_into_tensor", "isend")
    with disable_local_links(), ExitStack() as stack:
        spies = {name: stack.enter_context(mock.patch.object(dist, name, wraps=getattr(dist, name))) for name in names}
        train("overlap", range(3), aggregator=aggregator)
    return Counter({name: spy.call_count for name, spy in spies.items()}).total()


def sum_with_and_without_a_sketch():
    """Return whether appended numbers leave the bits of the others, in a gather and in gloo's all_reduce."""
    numbers = torch.randn(3000, dtype=torch.float64, generator=torch.Generator().manual_seed(get_rank()))
    place = dist.group.WORLD, torch.device("cpu")
    answers = []
    for limit in (0, 1 << 20):
        with disable_local_links(), mock.patch.object(gathers, "MAX_GATHERED_SUM_BYTES", limit):
            for size in (1, 29, 1121):
                joint = gathers.sum_on_host(numbers.clone(), *place, appended=len(numbers) - size)
                answers.append(torch.equal(joint[:size], gathers.sum_on_host(numbers[:size].clone(), *place)))
                answers.append(torch.allclose(joint, gathers.sum_on_host(numbers.clone(), *place)))
    return answers


class NoiseModule(pl.LightningModule):
    def __init__(self, event=None):
        super().__init__()
        self.net, self.event = Noise(), event

    def training_step(self, batch, index):
        if self.event is not None:
            self.event(self)
        return self.net(100 * self.global_step + self.global_rank, 0.7 * (self.global_rank == 3 and self.event is None))

    def train_dataloader(self):
        return DataLoader(torch.arange(4 * 10), shuffle=True)

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.01)


def fit(checkpoint=None, event=None, epochs=4, aggregator=None):
    callback = RobustDDP(aggregator)
    fit_on_ranks(NoiseModule(event), {}, {"max_epochs": epochs}, callback, ckpt_path=checkpoint)
    verdict = None if get_rank() else byzflow.make_verdict(callback)
    return str(callback.reducer.aggregator), verdict


def fit_with_own_weights(ends_equal):
    def change_weights(module):
        if module.global_step == 0:
            module.net.rare.bias.data.fill_(module.global_rank)
        if module.global_step == 25 and ends_equal:
            module.net.rare.bias.data.zero_()

    return fit(event=change_weights, epochs=3)[1]
