"""Counts the waits of the host in each whole step of a training on the second device. All ranks call these."""

from collections import Counter
from functools import cache, partial

import lightning.pytorch as pl
import torch
from lightning.pytorch.strategies import ModelParallelStrategy
from torch import nn
from torch.distributed.fsdp import FullyShardedDataParallel
from torch.distributed.fsdp.wrap import ModuleWrapPolicy
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader

from byzflow_lightning import RankWatch, RobustDDP, RobustReducer
from tests.lightning.model import make_blobs
from tests.lightning.rank_training import build_seeded, fit_on_ranks, get_rank, get_world_size, make_float16_options
from tests.lightning.twins import modules
from tests.lightning.twins.loops import Network, make_batches, make_sgd
from tests.second_device.device import SECOND, count_work
from tests.second_device.process_group import BACKEND

STEPS = 6
COMPARED_STEP, LOGGED_STEP = 3, 4  # from 0; the first step sets things up
OPTIONS = {"f": 1, "compare_every": COMPARED_STEP + 1}


class LoggingClassifier(modules.Classifier):
    def training_step(self, batch, index):
        loss = self.loss(batch)
        self.log_dict({"loss": loss, "root": loss.sqrt(), "square": loss.square()})
        return loss

    def train_dataloader(self):
        return DataLoader(make_blobs(8 * STEPS * get_world_size()), batch_size=8)


class ClassifierWithBuffers(LoggingClassifier):
    def __init__(self):
        super().__init__(lambda: nn.Sequential(*(nn.BatchNorm1d(modules.HIDDEN) for _ in range(3))))
        self.register_buffer("mask", torch.ones(200, 200).tril())


class ManuallyOptimizedClassifier(LoggingClassifier):
    def __init__(self):
        super().__init__()
        self.automatic_optimization = False

    def training_step(self, batch, index):
        self.optimizers().zero_grad()
        self.manual_backward(super().training_step(batch, index))
        self.optimizers().step()


class ClassifierWithNanLoss(LoggingClassifier):
    def loss(self, batch):
        return super().loss(batch) * (torch.nan if get_rank() == 1 else 1)


class WaitCounter(pl.Callback):
    def __init__(self, work):
        self.work, self.steps = work, []

    def on_train_batch_start(self, *_):
        self.steps.append(Counter(self.work.waits))
        self.work.waits.clear()


def count_waits_in_trainer(make_module, make_callbacks, options=dict):
    """Return the waits by line from the start of each step to that of the next one."""
    with count_work() as work:
        counter = WaitCounter(work)
        fit_on_ranks(
            build_seeded(make_module),
            {},
            {"log_every_n_steps": LOGGED_STEP + 1} | options(),
            counter,
            *make_callbacks(),
        )
    return counter.steps[1:]


def count_waits_in_fsdp1(make_tools):
    policy = ModuleWrapPolicy([nn.Linear])
    model = FullyShardedDataParallel(Network(), device_id=SECOND, auto_wrap_policy=policy, limit_all_gathers=False)
    optimizer, steps = make_sgd(model), []
    for tool in make_tools():
        tool.attach(model)
    for x, y in make_batches(STEPS - 1):
        with count_work() as work:
            cross_entropy(model(x), y).backward()
            optimizer.step()
            optimizer.zero_grad()
        steps.append(work.waits)
    return steps


def make_fsdp2_options():
    return {"strategy": ModelParallelStrategy(get_world_size(), 1, process_group_backend=BACKEND)}


def count_waits():
    """Case -> the waits of each step without byzflow, and with it."""

    def make_robust_factory(aggregator="arc | caf"):
        return lambda: [RobustDDP(aggregator, **OPTIONS)]

    def make_watch_callbacks():
        return [RankWatch()]

    count_default, count_scaled = (
        partial(count_waits_in_trainer, LoggingClassifier),
        partial(count_waits_in_trainer, LoggingClassifier, options=make_float16_options),
    )
    count_sharded = partial(count_waits_in_trainer, LoggingClassifier, options=make_fsdp2_options)
    cases = {
        "arc | caf": (count_default, make_robust_factory()),
        "accidents": (count_default, make_robust_factory("accidents")),
        "auto": (count_default, make_robust_factory("auto")),
        "median": (count_default, make_robust_factory("median")),
        "buffers": (partial(count_waits_in_trainer, ClassifierWithBuffers), make_robust_factory()),
        "loss scale": (count_scaled, make_robust_factory()),
        "buffers and loss scale": (
            partial(count_waits_in_trainer, ClassifierWithBuffers, options=make_float16_options),
            make_robust_factory(),
        ),
        "auto, buffers and loss scale": (
            partial(count_waits_in_trainer, ClassifierWithBuffers, options=make_float16_options),
            make_robust_factory("auto"),
        ),
        "auto, a rank with NaN": (partial(count_waits_in_trainer, ClassifierWithNanLoss), make_robust_factory("auto")),
        "manual optimization": (partial(count_waits_in_trainer, ManuallyOptimizedClassifier), make_robust_factory()),
        "a rank with NaN": (partial(count_waits_in_trainer, ClassifierWithNanLoss), make_robust_factory()),
        "RankWatch, loss scale": (count_scaled, make_watch_callbacks),
        "RobustDDP and RankWatch": (count_default, lambda: make_robust_factory()() + make_watch_callbacks()),
        "FSDP2, 2 modules": (count_sharded, make_robust_factory("auto")),
        "FSDP2, RankWatch": (count_sharded, make_watch_callbacks),
        "FSDP1, 2 modules": (count_waits_in_fsdp1, lambda: [RobustReducer(**OPTIONS)]),
    }
    count_plain = cache(lambda count: count(list))
    return {name: {"plain": count_plain(count), "byzflow": count(tools)} for name, (count, tools) in cases.items()}
