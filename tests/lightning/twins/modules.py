"""LightningModules of the twin programs. All classify the points of `make_blobs`, and bring their own data."""

import copy

import lightning.pytorch as pl
import torch
import torch.distributed as dist
import torchmetrics
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.checkpoint import checkpoint
from torch.utils.data import DataLoader, IterableDataset, Subset, TensorDataset
from torchmetrics.utilities import dim_zero_cat

from tests.lightning.model import CLASSES, FEATURES, make_blobs

SAMPLES, BATCH, HIDDEN = 72, 8, 16  # three steps in an epoch on three ranks


def make_sgd(parameters):
    return torch.optim.SGD(parameters, lr=0.1, momentum=0.5)


class Classifier(pl.LightningModule):
    """Two layers. `seen` collects numbers that hooks observe, which a twin must observe too."""

    def __init__(self, middle=nn.Identity, optimizer=make_sgd, scheduler=None, **scheduler_config):
        super().__init__()
        self.first, self.middle, self.last = nn.Linear(FEATURES, HIDDEN), middle(), nn.Linear(HIDDEN, CLASSES)
        self.make_optimizer, self.make_scheduler, self.scheduler_config = optimizer, scheduler, scheduler_config
        self.seen = []

    def configure_model(self):
        """Shard the layers, if the strategy is ModelParallelStrategy."""
        if self.device_mesh is not None:
            from torch.distributed.fsdp import FSDPModule, fully_shard

            for layer in self.children():
                if isinstance(layer, nn.Linear) and not isinstance(layer, FSDPModule):
                    fully_shard(layer, mesh=self.device_mesh["data_parallel"])

    def forward(self, x):
        return self.last(self.middle(self.first(x)).relu())

    def loss(self, batch):
        return cross_entropy(self(batch[0]), batch[1])

    def training_step(self, batch, index):
        return self.loss(batch)

    def configure_optimizers(self):
        optimizer = self.make_optimizer([p for p in self.parameters() if p.requires_grad])
        if self.make_scheduler is None:
            return optimizer
        scheduler = {"scheduler": self.make_scheduler(optimizer), **self.scheduler_config}
        return {"optimizer": optimizer, "lr_scheduler": scheduler}

    def train_dataloader(self):
        return DataLoader(make_blobs(SAMPLES), batch_size=BATCH)

    def compute_gradient_norm(self):
        gradients = [p.grad for p in self.parameters() if p.grad is not None]
        whole = [g.full_tensor() if hasattr(g, "full_tensor") else g for g in gradients]
        return float(torch.cat([g.flatten() for g in whole]).norm())


# The training step and its hooks


class LossWarmUpModule(Classifier):
    def training_step(self, batch, index):
        self.seen.append([self.global_step, self.current_epoch, index])
        return {"loss": self.loss(batch) * min(1.0, self.global_step / 2)}


class BatchTransferHookModule(Classifier):
    def on_before_batch_transfer(self, batch, index):
        return {"x": batch[0], "y": batch[1]}

    def on_after_batch_transfer(self, batch, index):
        return 1.5 * batch["x"], batch["y"]


class GradientReader(Classifier):
    def on_after_backward(self):
        self.seen.append(self.compute_gradient_norm())

    def on_before_optimizer_step(self, optimizer):
        self.seen.append(self.compute_gradient_norm())


class GradientNormalizer(Classifier):
    def on_after_backward(self):
        norm = self.compute_gradient_norm()
        for p in self.parameters():
            p.grad /= norm + 1e-6


class CustomOptimizerStepModule(Classifier):
    def optimizer_step(self, epoch, index, optimizer, closure):
        for group in optimizer.param_groups:
            group["lr"] = 0.1 * min(1.0, (self.trainer.global_step + 1) / 3)
        optimizer.step(closure=closure)

    def optimizer_zero_grad(self, epoch, index, optimizer):
        optimizer.zero_grad(set_to_none=False)


class CustomBackwardModule(Classifier):
    def backward(self, loss):
        (2 * loss).backward()


class CustomClippingModule(Classifier):
    def configure_gradient_clipping(self, optimizer, gradient_clip_val=None, gradient_clip_algorithm=None):
        self.clip_gradients(optimizer, 0.5 + self.current_epoch, "norm")


class LastBatchSkipper(Classifier):
    """Ends each epoch before its last batch."""

    def on_train_batch_start(self, batch, index):
        return -1 if index == 2 else None


class SelfStoppingClassifier(Classifier):
    def on_train_batch_end(self, *_):
        if self.global_step == 5:
            self.trainer.should_stop = True


class ActivationCheckpointModule(Classifier):
    def forward(self, x):
        return self.last(checkpoint(lambda x: self.first(x).relu(), x, use_reentrant=False))


class GradientPenaltyModule(Classifier):
    def training_step(self, batch, index):
        x = batch[0].clone().requires_grad_()
        loss = self.loss((x, batch[1]))
        (slope,) = torch.autograd.grad(loss, x, create_graph=True)
        return loss + slope.square().sum()


class ModuleWithUnusedLayer(Classifier):
    """Uses a layer in every second step alone. Weight decay shows whether its gradient is None or zero."""

    def __init__(self):
        super().__init__(optimizer=lambda parameters: torch.optim.SGD(parameters, lr=0.1, weight_decay=0.1))
        self.spare = nn.Linear(FEATURES, CLASSES)

    def training_step(self, batch, index):
        return self.loss(batch) + (cross_entropy(self.spare(batch[0]), batch[1]) if index % 2 else 0)


class ModuleWithFrozenLayer(Classifier):
    def __init__(self):
        super().__init__(optimizer=lambda parameters: torch.optim.SGD(parameters, lr=0.3))
        self.first.requires_grad_(False)


class ModuleWithTiedWeights(Classifier):
    def __init__(self):
        super().__init__(lambda: nn.Sequential(nn.Linear(HIDDEN, HIDDEN), nn.Linear(HIDDEN, HIDDEN)))
        self.middle[1].weight = self.middle[0].weight
        nn.init.eye_(self.middle[0].weight)


class ModuleWithEmaTeacher(Classifier):
    """Keeps a running mean of its last layer, as BYOL does."""

    def __init__(self):
        super().__init__()
        self.teacher = copy.deepcopy(self.last).requires_grad_(False)

    @torch.no_grad()
    def on_train_batch_end(self, *_):
        for slow, fast in zip(self.teacher.parameters(), self.last.parameters(), strict=True):
            slow.lerp_(fast, 0.5)


# Buffers


class ModuleWithMaskBuffers(Classifier):
    """Has BatchNorm, and buffers that hold -inf, NaN and booleans."""

    def __init__(self):
        super().__init__(lambda: nn.BatchNorm1d(HIDDEN))
        self.register_buffer("mask", torch.full((4, 4), -torch.inf).triu(1))
        self.register_buffer("unset", torch.full((2,), torch.nan))
        self.register_buffer("causal", torch.ones(4, 4, dtype=torch.bool).tril(), persistent=False)


POOLING_HOOKS = ("on_after_backward", "on_before_optimizer_step", "on_train_batch_end")


class ModuleWithExpertCounts(Classifier):
    """Counts its choices in a buffer, and sums that over the ranks in a hook, to balance them by an offset."""

    def __init__(self, hook):
        super().__init__()
        self.hook = hook
        self.register_buffer("counts", torch.zeros(CLASSES))
        self.register_buffer("offsets", torch.zeros(CLASSES))

    def forward(self, x):
        scores = super().forward(x) + self.offsets
        if self.training:
            self.counts += torch.bincount(scores.argmax(1), minlength=CLASSES)
        return scores

    def pool_counts(self, hook):
        if hook == self.hook:
            if dist.is_initialized():
                dist.all_reduce(self.counts)
            self.seen.append(self.counts.tolist())
            self.offsets += 0.002 * (self.counts.mean() - self.counts)
            self.counts.zero_()

    def on_after_backward(self):
        self.pool_counts("on_after_backward")

    def on_before_optimizer_step(self, optimizer):
        self.pool_counts("on_before_optimizer_step")

    def on_train_batch_end(self, *_):
        self.pool_counts("on_train_batch_end")


class ModuleWithCodebook(Classifier):
    """Takes codes from its first batch, moves them, and counts their uses in an integer buffer."""

    def __init__(self):
        super().__init__()
        self.register_buffer("codes", torch.zeros(4, FEATURES))
        self.register_buffer("uses", torch.zeros(4, dtype=torch.int64))

    def training_step(self, batch, index):
        if self.global_step == 0:
            self.codes.copy_(batch[0][:4])
        nearest = torch.cdist(batch[0], self.codes).argmin(1)
        self.codes.index_add_(0, nearest, 0.05 * (batch[0] - self.codes[nearest]))
        self.uses += nearest.bincount(minlength=4)
        return self.loss(batch)


class BufferReplacingModule(Classifier):
    """Assigns a new tensor to a buffer in each step, and uses it."""

    def __init__(self):
        super().__init__()
        self.register_buffer("center", torch.zeros(FEATURES))

    def training_step(self, batch, index):
        loss = self.loss((batch[0] - self.center, batch[1]))
        self.center = 0.9 * self.center + 0.1 * batch[0].mean(0)
        return loss


# Manual optimization


class ManualOptimizationModule(Classifier):
    def __init__(self, wrapped=True, **options):
        super().__init__(**options)
        self.automatic_optimization, self.wrapped = False, wrapped

    def training_step(self, batch, index):
        optimizer = self.optimizers(use_pl_optimizer=self.wrapped)
        optimizer.zero_grad()
        self.manual_backward(self.loss(batch))
        optimizer.step()
        if self.make_scheduler is not None:
            self.lr_schedulers().step()


class ManualClippingModule(ManualOptimizationModule):
    def training_step(self, batch, index):
        optimizer = self.optimizers()
        optimizer.zero_grad()
        self.manual_backward(self.loss(batch))
        self.seen.append(self.compute_gradient_norm())
        nn.utils.clip_grad_norm_(self.parameters(), 0.8)
        optimizer.step()


class ManualAccumulationModule(ManualOptimizationModule):
    """Communicates in each backward pass, or with `quiet` in the last one of a step alone."""

    def __init__(self, quiet=False):
        super().__init__()
        self.quiet = quiet

    def training_step(self, batch, index):
        optimizer = self.optimizers()
        for half in (0, 1):
            with optimizer.toggle_model(sync_grad=half == 1 or not self.quiet):
                self.manual_backward(self.loss([part[half::2] for part in batch]) / 2)
        optimizer.step()
        optimizer.zero_grad()


class ManualClosureModule(ManualOptimizationModule):
    def training_step(self, batch, index):
        optimizer = self.optimizers()

        def closure():
            optimizer.zero_grad()
            loss = self.loss(batch)
            self.manual_backward(loss)
            return loss

        optimizer.step(closure=closure)


class SharpnessAwareClassifier(ManualOptimizationModule):
    """Sharpness-aware minimisation: climbs along the gradient, and descends by the gradient found there."""

    def training_step(self, batch, index):
        optimizer = self.optimizers(use_pl_optimizer=False)
        optimizer.zero_grad()
        self.manual_backward(self.loss(batch))
        climbs = [0.05 * p.grad for p in self.parameters()]
        self.shift_parameters(climbs, 1)
        optimizer.zero_grad()
        self.manual_backward(self.loss(batch))
        self.shift_parameters(climbs, -1)
        optimizer.step()

    @torch.no_grad()
    def shift_parameters(self, climbs, sign):
        for p, climb in zip(self.parameters(), climbs, strict=True):
            p += sign * climb


class TwoOptimizerModule(ManualOptimizationModule):
    """Steps each layer by its own optimizer, as a GAN does: after a backward pass each, or after a `shared` one."""

    def __init__(self, shared=False):
        super().__init__()
        self.shared = shared

    def configure_optimizers(self):
        return make_sgd(self.first.parameters()), torch.optim.Adam(self.last.parameters(), lr=0.05)

    def training_step(self, batch, index):
        if self.shared:
            self.manual_backward(self.loss(batch))
        for optimizer in self.optimizers():
            if not self.shared:
                self.toggle_optimizer(optimizer)
                self.manual_backward(self.loss(batch))
                self.untoggle_optimizer(optimizer)
            optimizer.step()
            optimizer.zero_grad()


# Data


class ShardedStream(IterableDataset):
    def __init__(self, rank, ranks):
        self.samples = Subset(make_blobs(SAMPLES), range(rank, SAMPLES, ranks))

    def __iter__(self):
        return (self.samples[i] for i in range(len(self.samples)))


class StreamingClassifier(Classifier):
    def train_dataloader(self):
        return DataLoader(ShardedStream(self.global_rank, self.trainer.world_size), batch_size=BATCH)


class ShufflingClassifier(Classifier):
    def train_dataloader(self):
        return DataLoader(make_blobs(SAMPLES - 5), batch_size=BATCH, shuffle=True)


class ModuleWithShortLastBatch(Classifier):
    def train_dataloader(self):
        return DataLoader(make_blobs(SAMPLES + 3), batch_size=BATCH)


class LabelMaskingModule(Classifier):
    """Some labels are ignored, and in turn all of one rank: that loss is NaN, and its gradient is zero."""

    def training_step(self, batch, index):
        x, y = batch
        is_masked = x[:, 0] > 2
        is_masked |= (index, self.global_rank) == (1, self.current_epoch)
        return self.loss((x, y.masked_fill(is_masked, -100)))


class VaryingBatchShapeModule(Classifier):
    """The batch size and the length of the sequences differ by rank and step."""

    def training_step(self, batch, index):
        length = 1 + (index + self.global_rank) % 3
        x, y = (part[length:] for part in batch)
        return cross_entropy(self(x[:, None].repeat(1, length, 1)).mean(1), y)


class CombinedLoaderModule(Classifier):
    def train_dataloader(self):
        return {"long": super().train_dataloader(), "short": DataLoader(make_blobs(40, seed=5), batch_size=BATCH)}

    def training_step(self, batch, index):
        return (self.loss(batch["long"]) + self.loss(batch["short"])) / 2


# Metrics, evaluation and prediction


class ValidatingClassifier(Classifier):
    def training_step(self, batch, index):
        loss = self.loss(batch)
        self.log("train_loss", loss, on_step=True, on_epoch=True, sync_dist=True)
        return loss

    def validation_step(self, batch, index, dataloader_idx=0):
        self.log("val_loss", self.loss(batch), sync_dist=True)

    def val_dataloader(self):
        return DataLoader(make_blobs(45, seed=2), batch_size=BATCH)

    def test_step(self, batch, index):
        self.log("test_loss", self.loss(batch), sync_dist=True)

    def test_dataloader(self):
        return DataLoader(make_blobs(45, seed=3), batch_size=BATCH)


class TwoValidationLoaderModule(ValidatingClassifier):
    def val_dataloader(self):
        return [super().val_dataloader(), self.test_dataloader()]


class UnsyncedLoggingModule(ValidatingClassifier):
    def validation_step(self, batch, index):
        self.log("own_loss", self.loss(batch))


class ReduceFxLoggingModule(ValidatingClassifier):
    def validation_step(self, batch, index):
        losses = cross_entropy(self(batch[0]), batch[1], reduction="none")
        self.log("samples", float(len(losses)), reduce_fx="sum", sync_dist=True)
        self.log("zeros", (batch[1] == 0).sum().float(), reduce_fx="sum", sync_dist=True)
        self.log("worst", losses.max(), reduce_fx="max", sync_dist=True)
        self.log("best", losses.min(), reduce_fx="min", sync_dist=True)
        if self.trainer.is_global_zero:
            self.log("first_rank", losses.mean(), rank_zero_only=True)


class LossGatheringModule(ValidatingClassifier):
    def on_validation_epoch_start(self):
        self.losses = []

    def validation_step(self, batch, index):
        self.losses.append(self.loss(batch))

    def on_validation_epoch_end(self):
        self.log("val_loss", self.all_gather(torch.stack(self.losses)).nanmedian())


class MetricObjectLoggingModule(ValidatingClassifier):
    """Feeds torchmetrics by a call and by `update`, and lets Lightning compute them."""

    def __init__(self):
        super().__init__()
        self.train_accuracy = torchmetrics.Accuracy("multiclass", num_classes=CLASSES)
        self.f1 = torchmetrics.F1Score("multiclass", num_classes=CLASSES, average="macro")
        self.errors, self.worst = torchmetrics.SumMetric(), torchmetrics.MaxMetric()

    def training_step(self, batch, index):
        scores = self(batch[0])
        self.train_accuracy(scores, batch[1])
        self.log("train_accuracy", self.train_accuracy, on_step=False, on_epoch=True)
        return cross_entropy(scores, batch[1])

    def validation_step(self, batch, index):
        scores = self(batch[0])
        self.f1.update(scores, batch[1])
        self.errors((scores.argmax(1) != batch[1]).sum())
        self.worst.update(cross_entropy(scores, batch[1]))
        self.log_dict({"f1": self.f1, "errors": self.errors, "worst": self.worst})


class ValueCountMetric(torchmetrics.Metric):
    def __init__(self):
        super().__init__()
        self.add_state("values", [], dist_reduce_fx="cat")

    def update(self, values):
        self.values.append(values)

    def compute(self):
        return torch.tensor(float(len(dim_zero_cat(self.values))))


class MetricComputingModule(ValidatingClassifier):
    """Computes torchmetrics itself: a collection with a confusion matrix, and AUROC, which keeps all scores."""

    def __init__(self):
        super().__init__()
        self.never_updated = ValueCountMetric()
        task = {"task": "multiclass", "num_classes": CLASSES}
        self.scores = torchmetrics.MetricCollection(
            {
                "matrix": torchmetrics.ConfusionMatrix(**task),
                "auroc": torchmetrics.AUROC(**task),
                "precision": torchmetrics.Precision(**task, average="macro"),
                "recall": torchmetrics.Recall(**task, average="macro"),
            }
        )

    def validation_step(self, batch, index):
        self.scores(self(batch[0]).softmax(1), batch[1])

    def on_validation_epoch_end(self):
        values = self.scores.compute()
        self.log_dict({"samples": float(values.pop("matrix").sum()), **values})
        self.scores.reset()
        if self.trainer.world_size > 1:  # without other ranks, torchmetrics cannot concatenate nothing
            self.log("nothing", self.never_updated.compute())


class UnequalTestShardModule(ValidatingClassifier):
    """Tests on shards of 29, 12 and 4 samples, or on all 45 with one rank."""

    def __init__(self):
        super().__init__()
        self.count = torchmetrics.SumMetric()

    def test_dataloader(self):
        ends = [0, 29, 41, 45] if self.trainer.world_size == 3 else [0, 45]
        return DataLoader(Subset(make_blobs(45, seed=3), range(*ends[self.global_rank :][:2])), batch_size=BATCH)

    def test_step(self, batch, index):
        self.count.update(len(batch[1]))
        self.log("samples", self.count)
        super().test_step(batch, index)


class PredictingClassifier(Classifier):
    """Predicts 49 samples, so that one of three ranks has a batch more."""

    def __init__(self, samples=49):
        super().__init__()
        self.samples = samples

    def predict_dataloader(self):
        return DataLoader(TensorDataset(make_blobs(self.samples, seed=4).tensors[0]), batch_size=BATCH)

    def predict_step(self, batch, index):
        return self(batch[0]) + 0


class ExtraCheckpointStateModule(ValidatingClassifier):
    def on_save_checkpoint(self, checkpoint):
        checkpoint["steps_seen"] = self.global_step

    def on_load_checkpoint(self, checkpoint):
        self.seen.append(checkpoint["steps_seen"])
