"""Run by three ranks: SyncBatchNorm beside BatchNorm on the joined batch, late buffers, and steps that communicate."""

import copy
import json
import os
from pathlib import Path
from unittest import mock

import torch
import torch.distributed as dist
from lightning.pytorch.callbacks import ModelPruning
from torch import nn
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils.data import DataLoader

from byzflow.common.torch_internals import allow_sync_batch_norm_on_cpu
from byzflow_lightning import RobustDDP, RobustReducer
from byzflow_lightning.reducer.buffers.sync_batch_norm import SyncSettings, protect_sync_batch_norm
from byzflow_lightning.reducer.host import local_links
from byzflow_lightning.reducer.program_collectives import listen_to_collectives
from tests.lightning.ddp_scenarios import capture_log_lines
from tests.lightning.model import Net, make_blobs
from tests.lightning.rank_training import build_seeded, fit_on_ranks, get_rank, get_rank_device, get_world_size
from tests.lightning.ranks import silence_logs
from tests.lightning.twins.harness import gather_from_ranks


def measure_gap_to_batch_norm(counts, shape=(5, 3, 2), input_factor=1.0, grad_factor=1.0, excludes=False, **options):
    """Return the largest gap to BatchNorm on the joined batch of the healthy ranks. Rank 1 gets the factors."""
    generator = torch.Generator().manual_seed(0)
    inputs = [k + (1 + k) * torch.randn(count, *shape, generator=generator) for k, count in enumerate(counts)]
    grads = [torch.randn(x.shape, generator=generator) for x in inputs]
    joined = (nn.BatchNorm2d if len(shape) == 3 else nn.BatchNorm1d)(shape[0], **options)
    for parameter in joined.parameters():
        parameter.data.uniform_(0.5, 2, generator=generator)
    synced = nn.SyncBatchNorm.convert_sync_batchnorm(copy.deepcopy(joined)).to(get_rank_device())
    protect_sync_batch_norm(synced, SyncSettings(1, is_excluded=excludes and get_rank() == 1))
    factors = (input_factor, grad_factor) if get_rank() == 1 else (1.0, 1.0)
    own = (factors[0] * inputs[get_rank()]).to(get_rank_device()).requires_grad_()
    output = synced(own)
    output.backward((factors[1] * grads[get_rank()]).to(get_rank_device()))
    if factors != (1.0, 1.0):
        return max(gather_from_ranks(0.0))
    members = [k for k in range(get_world_size()) if k != 1 or input_factor == 1.0]
    if grad_factor != 1.0:
        grads[1].zero_()
    parts = {k: inputs[k].requires_grad_() for k in members}
    outputs = joined(torch.cat(list(parts.values()))).split([counts[k] for k in members])
    expected = outputs[members.index(get_rank())]
    own_grads = torch.autograd.grad(
        expected, [*joined.parameters(), parts[get_rank()]], grads[get_rank()], retain_graph=True
    )
    torch.autograd.backward(outputs, [grads[k] for k in members])
    pairs = [
        (output, expected),
        (own.grad, parts[get_rank()].grad),
        *zip(synced.buffers(), joined.buffers(), strict=True),
    ]
    pairs += zip([parameter.grad for parameter in synced.parameters()], own_grads, strict=False)
    gaps = torch.cat([(actual.detach().cpu() - wanted.detach()).flatten() for actual, wanted in pairs])
    return max(gather_from_ranks(float(gaps.abs().nan_to_num(1e9).max())))


def measure_local_centring_gap():
    """Return the gap to the formula: the statistics are those of all ranks, and the gradient's means the rank's own."""
    inputs, grads = torch.randn(2, get_world_size(), 6, 5, generator=torch.Generator().manual_seed(0))
    layer = nn.SyncBatchNorm(5).to(get_rank_device())
    protect_sync_batch_norm(layer, SyncSettings(1, min_local_batch_size=6))
    own, grad = inputs[get_rank()].to(get_rank_device()).requires_grad_(), grads[get_rank()]
    layer(own).backward(grad.to(get_rank_device()))
    deviation = (inputs.var((0, 1), correction=0) + layer.eps).sqrt()
    normalized = (inputs[get_rank()] - inputs.mean((0, 1))) / deviation
    expected = (grad - grad.mean(0) - normalized * (grad * normalized).mean(0)) / deviation
    return max(gather_from_ranks(float((own.grad.cpu() - expected).abs().max())))


def measure_varying_batch_gap():
    """Return the gap to the exact pass for small batches that follow a large one, also before its backward pass."""
    gradients = []
    for settings in (SyncSettings(1), SyncSettings(1, min_local_batch_size=6)):
        generator = torch.Generator().manual_seed(get_rank())
        layer = nn.SyncBatchNorm(5).to(get_rank_device())
        protect_sync_batch_norm(layer, settings)
        sizes = [8, 1, (8, 2, 3)[get_rank()], 8]
        inputs = [torch.randn(size, 5, generator=generator).to(get_rank_device()).requires_grad_() for size in sizes]
        sum(layer(x).sin().sum() for x in inputs).backward()
        gradients.append(torch.cat([inputs[1].grad, inputs[2].grad]).cpu())
    return max(gather_from_ranks(float(torch.dist(*gradients))))


class OperationCounter(TorchDispatchMode):
    count = 0

    def __torch_dispatch__(self, function, types, args=(), kwargs=None):
        self.count += not function.is_view
        return function(*args, **kwargs or {})


def count_sync_batch_norm_costs():
    """Operations without views, collectives and warnings of a forward and a backward pass."""
    reports = {}
    for spec, batch_size in (("auto", 16), ("auto", 2), ("median", 4), ("median", 2), ("mean", 16)):
        layer, x = nn.SyncBatchNorm(5), torch.randn(batch_size, 5, 3, requires_grad=True)
        with allow_sync_batch_norm_on_cpu():
            model = nn.parallel.DistributedDataParallel(layer)
        RobustReducer(spec, int(spec != "mean"), exchangeable=True if spec == "auto" else None).attach(model)
        with capture_log_lines() as lines:
            layer(x)
        with listen_to_collectives(listener := mock.Mock()), OperationCounter() as counter:
            torch.autograd.grad(layer(x), x, x)
        reports[f"{spec}, {batch_size}"] = [counter.count, listener.call_count, len(lines)]
    return reports


def measure_sync_batch_norm_gaps():
    return {
        "peace": measure_gap_to_batch_norm([4, 6, 5]),
        "one sample each": measure_gap_to_batch_norm([1, 1, 1], (5,)),
        "an empty batch": measure_gap_to_batch_norm([4, 0, 5]),
        "no weights": measure_gap_to_batch_norm([4, 6, 5], affine=False, momentum=None),
        "no statistics": measure_gap_to_batch_norm([4, 6, 5], track_running_stats=False),
        "NaN forwards": measure_gap_to_batch_norm([4, 6, 5], input_factor=torch.nan),
        "garbage forwards": measure_gap_to_batch_norm([4, 6, 5], input_factor=100.0),
        "overflow forwards": measure_gap_to_batch_norm([4, 6, 5], input_factor=1e30),
        "an excluded rank": measure_gap_to_batch_norm([4, 6, 5], input_factor=2.0, excludes=True),
        "local centring": measure_local_centring_gap(),
        "changing batches": measure_varying_batch_gap(),
        "NaN backwards": measure_gap_to_batch_norm([4, 6, 5], grad_factor=torch.nan),
        "garbage backwards": measure_gap_to_batch_norm([4, 6, 5], grad_factor=100.0),
    }


class NetWithCorruptInputs(Net):
    def __init__(self, factor):
        super().__init__(norm=True)
        self.factor = factor

    def training_step(self, batch, index):
        x, y = batch
        return super().training_step((self.factor * x.flip(0) if get_rank() == 0 else x, y), index)


def train_with_sync_batch_norm():
    reports = {}
    for name, factor in (("NaN", torch.nan), ("garbage", 1e3)):
        module = build_seeded(lambda factor=factor: NetWithCorruptInputs(factor))
        with capture_log_lines() as lines:
            fit_on_ranks(module, {}, {"max_epochs": 4, "sync_batchnorm": True}, RobustDDP(f=1))
        reports[name] = {"accuracy": module.cpu().accuracy(), "notices": sum("an attacker can" in x for x in lines)}
    return reports


class NetWithLateTeacher(Net):
    """Copies a teacher after the reducer was attached. Rank 0 feeds it NaN."""

    def on_fit_start(self):
        self.teacher = nn.BatchNorm1d(12, affine=False)

    def training_step(self, batch, index):
        self.teacher(batch[0] * (torch.nan if get_rank() == 0 else 1))
        return super().training_step(batch, index)


class NetWithTeacherOnOneRank(Net):
    def on_fit_start(self):
        if get_rank() == 1:
            self.teacher = nn.BatchNorm1d(12, affine=False)


def train_with_late_buffers():
    reports = {}
    for norm in (True, False):
        fit_on_ranks(module := NetWithLateTeacher(norm=norm), {}, {}, RobustDDP(f=1))
        means = gather_from_ranks(module.teacher.running_mean.tolist())
        reports[f"teacher, norm={norm}"] = means == [means[0]] * get_world_size()  # never so with NaN
    torch.manual_seed(get_rank())
    module = Net(norm=True)
    settings = {"amount": lambda epoch: 0.5 * (epoch == 0), "use_lottery_ticket_hypothesis": False}
    pruning = ModelPruning("random_unstructured", [(module.first, "weight")], **settings)
    fit_on_ranks(module, {}, {"max_epochs": 2}, RobustDDP(f=1), pruning)
    masks = gather_from_ranks((module.first.weight == 0).tolist())
    reports["pruning"] = masks == [masks[0]] * get_world_size()
    reports["on one rank"] = fit_on_ranks(NetWithTeacherOnOneRank(), {}, {}, RobustDDP(f=1)).global_step == 5
    return reports


class NetWithCollectives(Net):
    """Rank 1 fails after the step's last collective operation, or has fewer batches."""

    def __init__(self, is_short=False, operations=1, failed_step=2):
        super().__init__()
        self.is_short, self.operations, self.failed_step = is_short, operations, failed_step

    def training_step(self, batch, index):
        loss = super().training_step(batch, index)
        if self.is_short:
            return self.all_gather(loss, sync_grads=True).mean()
        for _ in range(self.operations):
            dist.all_reduce(torch.ones(1))
        if (get_rank(), index) == (1, self.failed_step):
            raise ValueError("after the last one")
        return loss

    def train_dataloader(self):
        return DataLoader(make_blobs(24 if self.is_short and get_rank() == 1 else 40), batch_size=8)


def train_with_collectives_in_steps():
    reports = {}
    modules = {
        "late error": NetWithCollectives(),
        "fewer batches": NetWithCollectives(is_short=True),
        "error after 20 operations": NetWithCollectives(operations=20),
        "the same in the first step": NetWithCollectives(operations=20, failed_step=0),
    }
    for name, module in modules.items():
        robust = RobustDDP(f=1)
        trainer = fit_on_ranks(module, {}, {"use_distributed_sampler": False}, robust)
        reports[name] = [trainer.global_step, dict(robust.reducer.record.rejected)]
    return reports


def has_links_after_switch():
    with mock.patch.dict(os.environ, {local_links.SWITCH_ENV_VAR: str(int(get_rank() == 2))}):
        return local_links.get_local_links(dist.new_group(), torch.device("cpu")) is not None


def main(arguments):
    silence_logs()
    reports = {
        "sync_batch_norm_gaps": measure_sync_batch_norm_gaps(),
        "sync_batch_norm_trainings": train_with_sync_batch_norm(),
        "late_buffers": train_with_late_buffers(),
        "survived_steps": train_with_collectives_in_steps(),
        "has_links_after_switch": has_links_after_switch(),
        "sync_batch_norm_costs": count_sync_batch_norm_costs(),
    }
    if get_rank() == 0:
        Path(arguments[0]).write_text(json.dumps(reports, indent=1))
