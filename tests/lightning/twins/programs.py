"""The catalogue of twin programs, by the features that Lightning's manual lists."""

from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

import lightning.pytorch as pl
import torch
from lightning.pytorch import callbacks
from lightning.pytorch.loggers import CSVLogger
from lightning.pytorch.plugins import MixedPrecision
from torch import nn
from torch.optim import lr_scheduler

from tests.lightning.rank_training import get_rank_device, make_accelerator
from tests.lightning.twins import modules as m

DEFAULTS = {
    "max_epochs": 2,
    "num_sanity_val_steps": 0,
    "logger": False,
    "enable_checkpointing": False,
    "enable_progress_bar": False,
    "enable_model_summary": False,
}


@dataclass(frozen=True)
class Program:
    """A module with its data, and the arguments of its Trainer."""

    make_module: Callable[[], m.Classifier] = m.Classifier
    options: dict[str, Any] | Callable[[Path], dict[str, Any]] = field(default_factory=dict)
    """Arguments of the Trainer, or a function that makes them from a folder for files."""
    stages: tuple[str, ...] = ("fit",)
    """Methods of the Trainer to call. "resume" fits a new module for one more epoch, from a checkpoint."""
    ddp: dict[str, Any] = field(default_factory=dict)
    """Arguments that DDPStrategy needs."""
    fsdp: bool = True
    """Whether the program runs with plain FSDP2, and that has something to do with it."""
    tolerance: float = 1e-5
    """Of a twin's numbers. In half precision, another order of a sum can change how a weight is rounded."""

    def build_module(self) -> m.Classifier:
        """Return a new module, always with the same weights."""
        torch.manual_seed(3)
        return self.make_module()

    def make_trainer_arguments(self, folder: Path) -> dict[str, Any]:
        """Return new arguments for a Trainer, without strategy and devices."""
        options = self.options(folder) if callable(self.options) else self.options
        return DEFAULTS | {"accelerator": make_accelerator()} | options


def make_callback_options(*makers: Callable[[], pl.Callback], **options: Any) -> Callable[[Path], dict[str, Any]]:
    return lambda folder: {"callbacks": [make() for make in makers], **options}


def make_float16_options(scale: float, **options: Any) -> Callable[[Path], dict[str, Any]]:
    def make_arguments(folder: Path) -> dict[str, Any]:
        scaler = torch.amp.GradScaler(get_rank_device(), init_scale=scale, growth_interval=4)
        return {"plugins": MixedPrecision("16-mixed", "cpu", scaler), **options}

    return make_arguments


def make_best_checkpoint_options(folder: Path) -> dict[str, Any]:
    best = callbacks.ModelCheckpoint(folder, "{epoch}-{val_loss:.3f}", monitor="val_loss", save_top_k=2)
    return {"callbacks": [best], "enable_checkpointing": True, "max_epochs": 3}


def make_step_checkpoint_options(folder: Path) -> dict[str, Any]:
    best = callbacks.ModelCheckpoint(folder, "{step}", monitor="train_loss_step", every_n_train_steps=2)
    return {"callbacks": [best], "enable_checkpointing": True}


def make_csv_logger_options(folder: Path) -> dict[str, Any]:
    monitor = callbacks.LearningRateMonitor("step")
    return {"logger": CSVLogger(folder, version=0), "log_every_n_steps": 1, "callbacks": [monitor]}


def bind_classifier_optimizer(kind: type, **options: Any) -> Callable[[], m.Classifier]:
    return partial(m.Classifier, optimizer=partial(kind, **options))


BATCH_NORM = partial(nn.BatchNorm1d, m.HIDDEN)
STEP_LR = partial(lr_scheduler.StepLR, step_size=1, gamma=0.8)
ONE_CYCLE = partial(lr_scheduler.OneCycleLR, max_lr=0.2, total_steps=100, pct_start=0.03)
PLATEAU = partial(lr_scheduler.ReduceLROnPlateau, patience=0, threshold=0.9, factor=0.5)
FIND_UNUSED_PARAMETERS = {"find_unused_parameters": True}
OWN_BUFFERS = {"broadcast_buffers": False}
ACCUMULATION = {"accumulate_grad_batches": 3, "max_epochs": 4}

# Some programs of each group below. The others run once a week.
TYPICAL_PROGRAMS = (
    "plateau scheduler", "accumulation", "16-mixed overflows", "unused layer", "batch norm", "two optimizers",
    "logged torchmetrics", "predict", "best checkpoints", "resume", "buffers pooled in on_before_optimizer_step",
)  # fmt: skip
PROGRAMS = {
    # Optimizers and schedulers
    "plain": Program(),
    "adamw": Program(bind_classifier_optimizer(torch.optim.AdamW, lr=0.03)),
    "scheduler by epoch": Program(partial(m.Classifier, scheduler=STEP_LR)),
    "scheduler by step": Program(partial(m.Classifier, scheduler=ONE_CYCLE, interval="step")),
    "plateau scheduler": Program(
        partial(m.ValidatingClassifier, scheduler=PLATEAU, monitor="val_loss"), {"max_epochs": 3}
    ),
    # Flags of the Trainer
    "accumulation": Program(options={"accumulate_grad_batches": 2, "max_epochs": 3}),
    "clip norm": Program(options={"gradient_clip_val": 0.8}),
    "clip value": Program(options={"gradient_clip_val": 0.1, "gradient_clip_algorithm": "value"}, fsdp=False),
    "max steps": Program(options={"max_steps": 5}),
    "validation within epochs": Program(m.ValidatingClassifier, {"val_check_interval": 2, "num_sanity_val_steps": 1}),
    "reloaded loaders": Program(m.ShufflingClassifier, {"reload_dataloaders_every_n_epochs": 1}),
    # Precision
    "bf16-mixed": Program(options={"precision": "bf16-mixed"}),
    "64-true": Program(options={"precision": "64-true"}, fsdp=False),
    "16-mixed": Program(m.GradientReader, make_float16_options(1024.0, gradient_clip_val=1.0), fsdp=False),
    "16-mixed overflows": Program(options=make_float16_options(2.0**20, max_epochs=4), fsdp=False),
    "16-mixed fused": Program(
        bind_classifier_optimizer(torch.optim.Adam, lr=0.03, fused=True), make_float16_options(1024.0), fsdp=False
    ),
    # Hooks of the module
    "warm-up by global_step": Program(m.LossWarmUpModule),
    "batch transfer hooks": Program(m.BatchTransferHookModule),
    "hooks read gradients": Program(m.GradientReader),
    "hook changes gradients": Program(m.GradientNormalizer),
    "own optimizer_step": Program(m.CustomOptimizerStepModule),
    "own backward": Program(m.CustomBackwardModule),
    "own clipping": Program(m.CustomClippingModule),
    "epochs ended early": Program(m.LastBatchSkipper, {"max_epochs": 3}),
    "should_stop": Program(m.SelfStoppingClassifier, {"max_epochs": 4}),
    # Models
    "dropout": Program(partial(m.Classifier, partial(nn.Dropout, 0.1))),
    "activation checkpointing": Program(m.ActivationCheckpointModule),
    "gradient penalty": Program(m.GradientPenaltyModule, fsdp=False),
    "unused layer": Program(m.ModuleWithUnusedLayer, ddp=FIND_UNUSED_PARAMETERS),
    "frozen layer": Program(m.ModuleWithFrozenLayer),
    "tied weights": Program(m.ModuleWithTiedWeights, fsdp=False),
    "teacher": Program(m.ModuleWithEmaTeacher),
    "static graph": Program(ddp={"static_graph": True}, fsdp=False),
    "many buckets": Program(ddp={"bucket_cap_mb": 1e-4, "gradient_as_bucket_view": False}, fsdp=False),
    # Buffers
    "batch norm": Program(partial(m.ValidatingClassifier, BATCH_NORM), fsdp=False),
    "buffers of inf and nan": Program(m.ModuleWithMaskBuffers, fsdp=False),
    "codebook": Program(m.ModuleWithCodebook),
    "replaced buffer": Program(m.BufferReplacingModule, fsdp=False),
    # Manual optimization
    "manual": Program(partial(m.ManualOptimizationModule, scheduler=STEP_LR)),
    "manual plain optimizer": Program(partial(m.ManualOptimizationModule, wrapped=False)),
    "manual clipping": Program(m.ManualClippingModule),
    "manual accumulation": Program(m.ManualAccumulationModule),
    "manual accumulation without sync": Program(partial(m.ManualAccumulationModule, quiet=True), fsdp=False),
    "manual closure": Program(m.ManualClosureModule),
    "manual 16-mixed": Program(m.ManualOptimizationModule, make_float16_options(1024.0), fsdp=False),
    "two passes": Program(m.SharpnessAwareClassifier),
    "two optimizers": Program(m.TwoOptimizerModule, ddp=FIND_UNUSED_PARAMETERS, fsdp=False),
    "two optimizers, one backward": Program(partial(m.TwoOptimizerModule, shared=True)),
    # Data
    "iterable dataset": Program(m.StreamingClassifier),
    "combined loaders": Program(m.CombinedLoaderModule),
    # Metrics
    "logged means": Program(m.ValidatingClassifier, stages=("fit", "validate", "test")),
    "two validation loaders": Program(m.TwoValidationLoaderModule),
    "logged without sync": Program(m.UnsyncedLoggingModule),
    "logged sums and extremes": Program(m.ReduceFxLoggingModule),
    "all_gather": Program(m.LossGatheringModule),
    "logged torchmetrics": Program(m.MetricObjectLoggingModule),
    "computed torchmetrics": Program(m.MetricComputingModule),
    "unequal test shards": Program(
        m.UnequalTestShardModule, {"use_distributed_sampler": False}, ("fit", "test"), fsdp=False
    ),
    "predict": Program(m.PredictingClassifier, stages=("fit", "predict"), fsdp=False),
    "predict equal shards": Program(partial(m.PredictingClassifier, 47), stages=("fit", "predict")),
    # Callbacks, loggers and checkpoints
    "early stopping": Program(
        m.ValidatingClassifier,
        make_callback_options(partial(callbacks.EarlyStopping, "val_loss", 5.0, patience=2), max_epochs=6),
    ),
    "best checkpoints": Program(m.ValidatingClassifier, make_best_checkpoint_options),
    "checkpoints by step": Program(m.ValidatingClassifier, make_step_checkpoint_options, fsdp=False),
    "resume": Program(partial(m.ExtraCheckpointStateModule, scheduler=STEP_LR), stages=("fit", "resume")),
    "csv logger": Program(partial(m.ValidatingClassifier, scheduler=STEP_LR), make_csv_logger_options),
    "accumulation scheduler": Program(
        options=make_callback_options(partial(callbacks.GradientAccumulationScheduler, {0: 3, 1: 1}), max_epochs=3)
    ),
    "weight averaging": Program(
        partial(m.Classifier, BATCH_NORM),
        make_callback_options(partial(callbacks.StochasticWeightAveraging, 0.05, swa_epoch_start=2), max_epochs=3),
        fsdp=False,
    ),
    # Batches that vary
    "short last batch": Program(m.ModuleWithShortLastBatch),
    "short last batch, accumulated": Program(m.ModuleWithShortLastBatch, ACCUMULATION),
    "masked samples": Program(m.LabelMaskingModule),
    "masked samples, accumulated": Program(m.LabelMaskingModule, ACCUMULATION),
    "changing shapes": Program(m.VaryingBatchShapeModule),
    "changing shapes, accumulated": Program(m.VaryingBatchShapeModule, ACCUMULATION),
    # Buffers that a hook sums over the ranks
    **{
        f"buffers pooled in {hook}": Program(partial(m.ModuleWithExpertCounts, hook), ddp=OWN_BUFFERS, fsdp=False)
        for hook in m.POOLING_HOOKS
    },
}
