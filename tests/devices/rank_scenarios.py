"""Run by three ranks on the second device: `python -m tests.lightning.ranks 3 tests.devices.rank_scenarios FILE`.

Further arguments name the scenarios to run. The default is `SCENARIOS`, which leaves out those that take minutes.
"""

import json
import logging
from contextlib import contextmanager, nullcontext
from datetime import timedelta
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from unittest import mock
from weakref import WeakKeyDictionary

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed import fsdp
from torch.nn.functional import cross_entropy
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader

from byzflow_lightning import RankWatch, RobustDDP, RobustReducer
from byzflow_lightning.reducer import gathers
from byzflow_lightning.reducer.buffers.agreement import BufferAgreement
from byzflow_lightning.reducer.host import side_group
from tests.devices.rank_errors import lose_one_device, train_with_bad_labels
from tests.devices.rank_waits import ClassifierWithBuffers, LoggingClassifier, count_waits, make_fsdp2_options
from tests.lightning import replicas
from tests.lightning.rank_training import (
    build_seeded,
    disable_local_links,
    fit_on_ranks,
    get_rank,
    get_world_size,
    make_float16_options,
    make_shared_folder,
)
from tests.lightning.ranks import silence_logs
from tests.lightning.step_collectives import measure_sync_batch_norm_gaps, train_with_sync_batch_norm
from tests.lightning.twins import harness, loops
from tests.lightning.twins.harness import gather_from_ranks
from tests.lightning.twins.loops import Network, make_batches, make_sgd
from tests.lightning.twins.programs import PROGRAMS
from tests.second_device.device import SECOND, count_work, refuse_float64
from tests.second_device.process_group import BACKEND, report_backend_as_gloo

__all__ = ["BACKEND"]

COMPARED_PROGRAMS = {
    "ddp": ["batch norm", "logged torchmetrics", "resume"],
    "fsdp": ["codebook"],
    "loop": ["accumulation in bucket views"],
}


def compare_with_baselines(names=COMPARED_PROGRAMS):
    folder, reports = Path(make_shared_folder()), {}
    pairs = [(kind, name) for kind in names for name in names[kind]]
    for k, (kind, name) in enumerate(pairs):
        fault = harness.FAULTS[k % 2], k // 2 % get_world_size()
        if kind == "loop":
            reports[f"{kind}: {name}"] = loops.compare_with_baseline(name, *fault)
        else:
            reports[f"{kind}: {name}"] = harness.compare_with_baseline(PROGRAMS[name], kind, folder / str(k), *fault)
    return reports


def compare_all_with_baselines():
    """All but those that this device cannot run: DDP's search for unused parameters pins memory."""
    usable = [name for name, program in PROGRAMS.items() if "find_unused_parameters" not in program.ddp]
    names = {"ddp": usable, "fsdp": harness.list_programs("fsdp")}
    return compare_with_baselines(names | {"loop": [name for name in loops.LOOPS if "Fabric" not in name]})


@contextmanager
def capture_log_lines():
    lines, logger, handler = [], logging.getLogger("byzflow_lightning"), logging.Handler()
    handler.emit = lambda record: lines.append(record.getMessage())
    handler.addFilter(lambda record: not record.name.endswith("verdict"))  # it repeats the faults
    logger.setLevel(logging.WARNING)
    with mock.patch.object(logger, "handlers", [handler]), mock.patch.object(logger, "propagate", False):
        yield lines
    silence_logs()


def wrap_fsdp1(module, **options):
    return fsdp.FullyShardedDataParallel(module, device_id=SECOND, **options)


def wrap_fsdp2(module, is_hybrid=False, **options):
    shape = {"replica": get_world_size() // 3, "shard": 3} if is_hybrid else {"shard": get_world_size()}
    mesh = dist.init_device_mesh(SECOND.type, tuple(shape.values()), mesh_dim_names=tuple(shape))
    return fsdp.fully_shard(module, mesh=mesh, **options)


NO_SHARD = {"sharding_strategy": fsdp.ShardingStrategy.NO_SHARD}
OFFLOAD = {"cpu_offload": fsdp.CPUOffload(offload_params=True)}
WRAPPERS = {
    "DDP": DistributedDataParallel,
    "FSDP1": wrap_fsdp1,
    "FSDP1, CPU offload": partial(wrap_fsdp1, **OFFLOAD),
    "FSDP1, NO_SHARD": partial(wrap_fsdp1, **NO_SHARD),
    "FSDP1, NO_SHARD, CPU offload": partial(wrap_fsdp1, **NO_SHARD, **OFFLOAD),
    "FSDP2, hybrid": partial(wrap_fsdp2, is_hybrid=True),
    "FSDP2, CPU offload": partial(wrap_fsdp2, offload_policy=fsdp.CPUOffloadPolicy(pin_memory=False)),
}


def train_wrapped_model(wrap, tool, data):
    """Return the outputs for one batch after a training."""
    model = wrap(Network(counts=True))
    optimizer = make_sgd(model)
    if tool is not None:
        tool.attach(model)
    for x, y in data:
        optimizer.zero_grad()
        cross_entropy(model(x), y).backward()
        optimizer.step()
    with torch.no_grad():
        return model(data[0][0]).cpu()


def make_faulty_data():
    """Return four batches. Rank 1 has NaN in the last two."""
    return make_batches(2) + make_batches(2, "nan" if get_rank() == 1 else None)


def gather_output_differences(expected, actual):
    return [line for lines in gather_from_ranks(harness.list_differences(expected, actual)) for line in lines]


def compare_wrappers():
    """Each way to distribute a model: with the mean, with the default beside NaN, and watched."""
    reports, healthy, faulty = {}, make_batches(2), make_faulty_data()
    expected = train_wrapped_model(DistributedDataParallel, RobustReducer(f=1), faulty)
    for name, wrap in WRAPPERS.items():
        plain, reducer, watch = train_wrapped_model(wrap, None, healthy), RobustReducer(f=1), RankWatch(every=2)
        with capture_log_lines() as lines:
            robust = train_wrapped_model(wrap, reducer, faulty)
        train_wrapped_model(wrap, watch, faulty[:3])
        reports[name] = {
            "mean": gather_output_differences(plain, train_wrapped_model(wrap, RobustReducer("mean"), healthy)),
            "robust": gather_output_differences(expected, robust),
            "rejected": reducer.record.rejected,
            "lines": lines,
            "suspects": watch.suspects(),
        }
    return reports


@contextmanager
def use_default_device():
    torch.set_default_device(SECOND)
    try:
        yield
    finally:
        torch.set_default_device(None)


@contextmanager
def break_gloo_side_group():
    """Rank 2 cannot open a side group, and the others wait for it in vain."""
    names = vars(dist) | {"ProcessGroupGloo": mock.Mock(side_effect=RuntimeError("no route"))}
    refusal = mock.patch.object(side_group, "dist", SimpleNamespace(**names))
    with (
        disable_local_links(),
        refusal if get_rank() == 2 else nullcontext(),
        mock.patch.multiple(side_group, CONNECT_TIMEOUT=timedelta(seconds=0.2), _SIDE_GROUPS=WeakKeyDictionary()),
    ):
        yield


@contextmanager
def use_only_gloo():
    """The group is gloo, and each message counts as a large one."""
    with report_backend_as_gloo(), mock.patch.object(gathers, "MAX_SMALL_BYTES", 0):
        yield


OWN_DATA = {"use_distributed_sampler": False}


class ClassifierWithPreloadedData(ClassifierWithBuffers):
    """Makes its data before the default device changes: their generator is one of the CPU."""

    def __init__(self):
        super().__init__()
        self.data = make_faulty_data()

    def train_dataloader(self):
        return DataLoader(self.data, batch_size=None)


def compare_environments():
    """The same trainings without float64, with the device as the default one, and on each path for small messages."""
    data, reports = make_faulty_data(), {}

    def train_in_context(context, has_loss_scale):
        module, watch = build_seeded(ClassifierWithPreloadedData), RankWatch(every=1)
        with capture_log_lines() as lines, context():
            outputs = [
                train_wrapped_model(WRAPPERS[name], RobustReducer(aggregator, 1, compare_every=2), data)
                for name, aggregator in (("DDP", "accidents"), ("FSDP1", "median"), ("FSDP2, hybrid", None))
            ]
            train_wrapped_model(DistributedDataParallel, watch, data[:3])
            options = make_float16_options() if has_loss_scale else {}
            trainer = fit_on_ranks(module, {}, options | OWN_DATA, RobustDDP(f=1), RankWatch(every=1))
            outputs += [
                harness.gather_full_tensors(module.state_dict()),
                harness.select_user_metrics(trainer.callback_metrics),
            ]
            suspects = watch.suspects()
        return [outputs, suspects], lines

    expected = {has_loss_scale: train_in_context(nullcontext, has_loss_scale)[0] for has_loss_scale in (False, True)}
    contexts = {
        "refuse_float64": refuse_float64,
        "default_device": use_default_device,
        "without_local_links": disable_local_links,
        "without_gloo": break_gloo_side_group,
        "only_gloo": use_only_gloo,
    }
    for name, context in contexts.items():
        has_loss_scale = context is not refuse_float64  # torch's scaler needs float64
        actual, lines = train_in_context(context, has_loss_scale)
        notices = [line for line in lines if "GLOO_SOCKET_IFNAME" in line]
        differences = gather_output_differences(expected[has_loss_scale], actual)
        reports[name] = {"differences": differences, "notices": len(notices)}
    return reports


def train_with_corrupt_replicas():
    results = {"sound": replicas.train_with_replica_change()}
    for name in ("exponent of a weight", "low bit of exp_avg", "lost state"):
        results[name] = replicas.train_with_replica_change(replicas.FAULTS[name], ranks=[0])
    results["scaler"] = replicas.resume_after_fault(
        lambda _, t: replicas.flip_bit(t.precision_plugin.scaler._scale, 29), options=make_float16_options
    )
    for name in ("FSDP1, NO_SHARD", "FSDP1, NO_SHARD, CPU offload"):
        flip_low_bit = lambda module, _: replicas.flip_bit(next(module.parameters()), replicas.LOW_BIT)  # noqa: E731
        results[name] = replicas.train_with_replica_change(flip_low_bit, ranks=[2], wrap=WRAPPERS[name])
    return results | {"state resumes": loops.resume_without_reduce()}


class ClassifierWithEmptyBatch(LoggingClassifier):
    """On rank 1, the second loss is the mean of nothing: it is NaN, and its gradient is zero."""

    def loss(self, batch):
        count = 0 if get_rank() == 1 and self.trainer.fit_loop.epoch_loop.batch_idx == 2 else None
        loss = cross_entropy(self(batch[0]), batch[1], reduction="none")[:count].mean()
        self.trainer.strategy.reducer.note_loss(loss)
        return loss


def count_nan_loss_rejections():
    """The rejections where only the loss shows the fault."""
    reports = {}
    accumulate = partial(dict, accumulate_grad_batches=2)
    for name, options in {
        "overlap": dict,
        "loss scale": make_float16_options,
        "accumulation": accumulate,
        "FSDP": make_fsdp2_options,
    }.items():
        robust = RobustDDP(f=1)
        fit_on_ranks(build_seeded(ClassifierWithEmptyBatch), {}, options(), robust)
        reports[name] = robust.reducer.record.rejected
    return reports


def synchronize_large_buffer():
    """A buffer that is compared on the device: its value on all ranks, and the waits, after each change."""
    module = nn.Linear(1, 1)
    module.register_buffer("codes", torch.zeros(200, 200))
    agreement, reports = BufferAgreement(module.to(SECOND), 1, dist.group.WORLD, shared=True), {}
    changes = {"all": 1 + 0.01 * get_rank(), "none": 0, "rank 0": 50 * (get_rank() == 0), "none again": 0}
    for name, change in changes.items():
        module.codes.data += change
        with count_work() as work:
            agreement.agree_on_values(ends_step=True)
            agreement.write_agreed_values()
        reports[name] = {"values": gather_from_ranks(float(module.codes.mean())), "waits": work.waits.total()}
    return reports


def capture_late_reports():
    """The log of a watched loop that never waits: right after the faulty step, and after each way to go on."""
    reports, data = {}, make_faulty_data()
    for end in ("suspects", "a later step", "an error", "exit"):
        model, watch = DistributedDataParallel(Network()), RankWatch()
        optimizer = make_sgd(model)
        watch.attach(model)
        with capture_log_lines() as lines:
            for x, y in data[:3]:
                (loss := cross_entropy(model(x), y)).backward()
                optimizer.step()
            early = list(lines)
            if end == "suspects":
                watch.suspects()
            else:
                loss.item()  # meanwhile, a real device would get there by itself
            if end == "a later step":
                model(data[0][0]).sum().backward()
            elif end == "an error":
                watch.on_exception(None, None, KeyboardInterrupt())
            elif end == "exit":
                watch._at_exit()
            reports[end] = [early, list(lines)]
            watch.detach()
    return reports


SCENARIOS = {
    "count_waits": count_waits,
    "wrappers": compare_wrappers,
    "healing": train_with_corrupt_replicas,
    "nan_losses": count_nan_loss_rejections,
    "large_buffers": synchronize_large_buffer,
    "late_reports": capture_late_reports,
    "sync_batch_norm_gaps": measure_sync_batch_norm_gaps,
    "bad_labels": train_with_bad_labels,
}
LONG_SCENARIOS = {
    "twins": compare_with_baselines,
    "all_twins": compare_all_with_baselines,
    "environments": compare_environments,
    "sync_batch_norm_trainings": train_with_sync_batch_norm,
}


def main(arguments):
    silence_logs()
    file, *names = arguments
    scenarios = SCENARIOS | LONG_SCENARIOS
    reports = {name: scenarios[name]() for name in names or SCENARIOS}
    if get_rank() == 0:
        Path(file).write_text(json.dumps(reports, indent=1))
    if not names:
        lose_one_device(file)
