"""Runs `Sites` as the ranks or virtual workers of a Trainer. An epoch is one round."""

import warnings
from pathlib import Path

import lightning.pytorch as pl
import torch
import torchmetrics as tm
from torchmetrics import classification, wrappers

from byzflow_lightning import RobustDDP, VirtualWorkers
from tests.guarantees.setups import MOMENTA
from tests.guarantees.sites import MEAN, Trace
from tests.lightning.rank_training import QUIET_OPTIONS, make_shared_folder

VALIDATIONS = 3
SAMPLES = 60


class SiteModule(pl.LightningModule):
    def __init__(self, sites, trace):
        super().__init__()
        self.sites = sites
        self.trace = trace
        model = trace.models[0]
        self.w = torch.nn.Parameter(torch.tensor(model["w"]))
        if MEAN in model:
            self.bn = torch.nn.BatchNorm1d(3, momentum=MOMENTA[sites.setup.model]).requires_grad_(False)
        if "frozen" in model:
            self.frozen = torch.nn.Parameter(torch.tensor(model["frozen"]), requires_grad=False)

    def read_model(self):
        return {name: self.state_dict()[name].numpy().copy() for name in self.trace.models[0]}

    def training_step(self, batch, index):
        site = self.global_rank if self.sites.setup.entry == "RobustDDP" else int(batch)
        model = self.sites.train(self.read_model(), site, self.current_epoch + 1)
        if model is None:
            if self.sites.setup.entry == "RobustDDP":
                raise OSError("unreadable batch")
            return None
        for name, buffer in self.named_buffers():
            if name in model:
                buffer.copy_(torch.from_numpy(model[name]))
        return ((self.w.detach() - torch.from_numpy(model["w"])).float() * self.w).sum()

    def on_train_batch_end(self, *_):
        self.trace.models.append(self.read_model())
        for callback in self.trainer.callbacks:
            if isinstance(callback, RobustDDP):
                self.trace.tolerances.append(callback.reducer.f)
            elif isinstance(callback, VirtualWorkers):
                self.trace.tolerances.append(callback.aggregator.declared)

    def configure_optimizers(self):
        return torch.optim.SGD([self.w], 1.0)


class CountedError(tm.MeanSquaredError):
    calls = 0  # on the class, because byzflow undoes what its trial computations change in a metric

    def compute(self):
        CountedError.calls += 1
        return self.sum_squared_error / self.total


class ScoredModule(SiteModule):
    """Logs scalars, and metrics with counts, lists, matrices, wrappers and collections."""

    def __init__(self, sites, trace):
        super().__init__(sites, trace)
        recall = classification.MulticlassRecall
        of_classes = {
            "auroc": classification.MulticlassAUROC(3),
            "matrix": classification.MulticlassConfusionMatrix(3),
            "classwise": wrappers.ClasswiseWrapper(recall(3, average=None)),
            "extremes": wrappers.MinMaxMetric(recall(3)),
            "running": wrappers.Running(recall(3), window=2),
            "transformed": wrappers.LambdaInputTransformer(recall(3), transform_pred=torch.neg),
            "bootstrap": wrappers.BootStrapper(recall(3), 2),
            "tracker": wrappers.MetricTracker(recall(3), maximize=True),
            "composed": recall(3) + classification.MulticlassPrecision(3),
            "collection": tm.MetricCollection(recall(3), wrappers.ClasswiseWrapper(recall(3, average=None))),
        }
        if sites.setup.model != "plain":  # metrics do not depend on the model, and take most of the time
            of_classes = {"matrix": of_classes["matrix"]}
        self.of_classes = torch.nn.ModuleDict(of_classes)
        self.error = CountedError()
        CountedError.calls = 0
        self.total = tm.SumMetric()
        self.outputs = wrappers.MultioutputWrapper(tm.MeanAbsoluteError(), 1, remove_nans=False)
        self.tasks = wrappers.MultitaskWrapper({"a": tm.MeanAbsoluteError()})

    def validation_step(self, batch, index):
        rng = self.sites.make_rng(self.global_rank, self.current_epoch, 3)
        labels = torch.from_numpy(rng.integers(3, size=SAMPLES))
        scores = torch.from_numpy(rng.normal(size=(SAMPLES, 3))).float() + 2 * torch.eye(3)[labels]
        errors = torch.from_numpy(rng.lognormal(size=SAMPLES)).float()
        if self.trainer.testing and self.global_rank == 2:
            errors[0] = 300  # the long tail of healthy data
        if self.sites.is_lying(self.global_rank):
            scores = scores.roll(self.current_epoch, 1)
            errors *= {"nan": torch.nan, "huge": 1e9}.get(self.sites.lie, 30)
        torch.manual_seed(0)
        for metric in self.of_classes.values():
            if isinstance(metric, wrappers.MetricTracker):
                metric.increment()
            metric.update(scores, labels)
        self.error.update(errors, 0 * errors)
        self.total.update(errors)
        self.outputs.update(errors[:, None], 0 * errors[:, None])
        self.tasks.update({"a": errors}, {"a": 0 * errors})
        self.log("scalar", errors.square().mean(), sync_dist=True, batch_size=SAMPLES)

    def on_validation_epoch_end(self):
        of_errors = {name: getattr(self, name) for name in ("error", "total", "outputs", "tasks")}
        for name, metric in (*self.of_classes.items(), *of_errors.items()):
            value = metric.compute()
            if name == "matrix":
                self.log("iou", (value.diag() / (value.sum(0) + value.sum(1) - value.diag())).mean())
            elif isinstance(value, dict):
                self.log_dict({f"{name}/{key}": number for key, number in value.items()})
            else:
                self.log(name, value)
            metric.reset()

    def on_validation_end(self):
        for name, value in self.trainer.callback_metrics.items():
            if not name.startswith("robust/"):
                self.trace.metrics.setdefault(f"{self.trainer.state.fn.value}/{name}", []).append(float(value))
        self.trace.calls = CountedError.calls

    test_step = validation_step
    on_test_epoch_end = on_validation_epoch_end
    on_test_end = on_validation_end


def run_trainer(sites, trace, folder):
    has_ranks = sites.setup.entry == "RobustDDP"
    loader = torch.utils.data.DataLoader(torch.arange(sites.n), 1 if has_ranks else sites.n)
    file = None
    for stop in [sites.rounds // 2, sites.rounds] if sites.change == "resume" else [sites.rounds]:
        options = QUIET_OPTIONS | {"accelerator": "cpu", "max_epochs": stop, "default_root_dir": folder}
        if has_ranks:
            module = ScoredModule(sites, trace)
            excluded = sites.attackers if sites.is_excluded else ()
            callback = RobustDDP(sites.setup.rule, sites.f, exclude_ranks=excluded)
            best = pl.callbacks.ModelCheckpoint(folder, monitor="iou", mode="max")
            callbacks = [best] if sites.protection == "none" else [callback, best]
            if sites.is_excluded:
                callbacks.append(pl.callbacks.EarlyStopping("iou", mode="max", patience=1))
            options |= {"devices": sites.n, "strategy": "ddp", "enable_checkpointing": True, "num_sanity_val_steps": 0}
            trainer = pl.Trainer(callbacks=callbacks, check_val_every_n_epoch=sites.rounds // VALIDATIONS, **options)
            trainer.fit(module, loader, loader, ckpt_path=file)
            trace.metrics["fit/checkpoint"] = [Path(best.best_model_path).name]
        else:
            callback = VirtualWorkers(sites.n, sites.f, aggregator=sites.setup.rule, momentum=0.0)
            with warnings.catch_warnings(action="ignore"):
                trainer = pl.Trainer(callbacks=[callback], **options)
                trainer.fit(SiteModule(sites, trace), loader, ckpt_path=file)
        file = folder / "stop.ckpt"
        trainer.save_checkpoint(file)
    trace.state_bytes = file.stat().st_size
    if has_ranks:
        trainer.test(ScoredModule(sites, trace), loader, verbose=False)


def run_as_rank(sites):
    trace = Trace([sites.make_model()])
    run_trainer(sites, trace, Path(make_shared_folder()))
    return trace
