"""A peer of `GossipTraining` equals a plain Trainer, and a resumed run equals an uninterrupted one."""

import asyncio
import threading
from collections import Counter, OrderedDict, deque
from functools import partial
from pathlib import Path

import lightning.pytorch as pl
import numpy as np
import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, DistributedSampler

from byzflow import AttackNode, LearnerNode
from byzflow.common.arrays.state_tree import decode_state_tree, encode_state_tree
from byzflow.common.randomness import seed_global_rngs
from byzflow.errors import CheckpointError, FederationError, ModelError, SpecError
from byzflow.federation import Checkpoint, Supervision
from byzflow_lightning import GossipTraining
from tests.lightning.model import CLASSES, FEATURES, make_blobs
from tests.lightning.small_models import PACKAGES, make_loader, make_module, silence_lightning
from tests.lightning.twins import modules
from tests.lightning.twins.programs import PROGRAMS, STEP_LR, TYPICAL_PROGRAMS, Program
from tests.tiers import weekly_case, weekly_except

pytestmark = pytest.mark.slow

assert_equal = partial(torch.testing.assert_close, rtol=0, atol=0, equal_nan=True)


async def train_without_mixing(node):
    """A program without mixing, so that each peer is its own twin."""
    while (t := await node.turn()) is not None:
        if node.contributes:
            await node.adopt(await node.train(t), t)


def make_single_peer_training(module, data=(None, None), **settings):
    """Return a training in which only peer 0 trains."""
    return GossipTraining(module, list(data), f=0, program=train_without_mixing, roles={1: "eval"}, **settings)


def train_and_get_first_module(training, rounds):
    with silence_lightning():
        history = training.train(rounds)
    assert [report.errors for report in history if report.errors] == []
    return training[0].learner.module


def fit_in_plain_trainer(module, data=None, **arguments):
    with silence_lightning(), seed_global_rngs(0):
        trainer = pl.Trainer(**{**Program().make_trainer_arguments(Path()), "max_epochs": None, **arguments})
        trainer.fit(module, data)
    return trainer


@pytest.mark.parametrize("name", weekly_except(PROGRAMS, TYPICAL_PROGRAMS))
def test_a_peer_equals_a_trainer(name, tmp_path):
    program = PROGRAMS[name]
    baseline = program.build_module()
    trainer = fit_in_plain_trainer(baseline, **program.make_trainer_arguments(tmp_path / "twin"))
    module = train_and_get_first_module(
        make_single_peer_training(
            program.build_module(), steps=4, trainer=program.make_trainer_arguments(tmp_path / "peer")
        ),
        16,
    )
    assert_equal(module.state_dict(), baseline.state_dict())
    assert_equal(module.seen, baseline.seen)
    assert_equal(dict(module.trainer.callback_metrics), dict(trainer.callback_metrics))
    assert (module.global_step, module.current_epoch) == (baseline.global_step, baseline.current_epoch)
    files = [sorted(path.name for path in (tmp_path / folder).rglob("*")) for folder in ("peer", "twin")]
    assert files[0] == files[1]


class LinearClassifier(pl.LightningModule):
    """A linear classifier that needs no Trainer. `options` go to SGD."""

    def __init__(self, **options):
        super().__init__()
        with seed_global_rngs(1):
            self.net, self.options = nn.Linear(FEATURES, CLASSES), options

    def forward(self, x):
        return self.net(x)

    def training_step(self, batch, index):
        loss = self.compute_loss(batch)
        self.log("loss", loss)
        return loss

    def compute_loss(self, batch):
        return cross_entropy(self(batch[0].to(self.device)), batch[1])

    def validation_step(self, batch, index):
        self.log("val_loss", self.compute_loss(batch) + 0 * self.global_step)

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.1, **self.options)


class LrWarmupModule(LinearClassifier):
    def compute_loss(self, batch):
        return cross_entropy(self(batch[0]), batch[1]) * min(1.0, self.global_step / 3)


class RunLengthSchedulerModule(LinearClassifier):
    """Its schedulers read the number of steps and of epochs from the Trainer."""

    def configure_optimizers(self):
        optimizer = torch.optim.SGD(self.parameters(), lr=0.1)
        schedulers = torch.optim.lr_scheduler
        cycle = schedulers.OneCycleLR(optimizer, 0.3, self.trainer.estimated_stepping_batches)
        cosine = schedulers.CosineAnnealingLR(optimizer, self.trainer.max_epochs)
        return [optimizer], [{"scheduler": cycle, "interval": "step"}, cosine]


class ModuleBuiltInSetup(LinearClassifier):
    def setup(self, stage):
        self.net = nn.Linear(FEATURES, CLASSES)


class NoisyBlobDataModule(pl.LightningDataModule):
    def train_dataloader(self):
        return DataLoader(make_blobs(40), 8, shuffle=True)

    def val_dataloader(self):
        return DataLoader(make_blobs(16), 8)

    def on_after_batch_transfer(self, batch, index):
        return batch[0] + torch.randn_like(batch[0]), batch[1]


def make_blob_loader(**options):
    return DataLoader(make_blobs(40), 8, **options)


@pytest.mark.parametrize(
    ("make_module", "make_data"),
    [
        (LinearClassifier, make_blob_loader),
        (partial(LinearClassifier, momentum=0.9), make_blob_loader),
        (LrWarmupModule, make_blob_loader),
        (RunLengthSchedulerModule, make_blob_loader),
        (ModuleBuiltInSetup, make_blob_loader),
        (LinearClassifier, NoisyBlobDataModule),
        (LinearClassifier, lambda: make_blob_loader(sampler=DistributedSampler(make_blobs(40), 1, 0))),
    ],
    ids={make_blob_loader: "batches"}.get,
)
def test_rounds_are_the_steps_of_one_fit(make_module, make_data):
    threads = set(threading.enumerate())
    training = make_single_peer_training(make_module(), [make_data(), make_data()], steps=3)
    module, baseline = train_and_get_first_module(training, 4), make_module()
    fit_in_plain_trainer(baseline, make_data(), max_steps=12, max_epochs=3)
    torch.testing.assert_close(module.state_dict(), baseline.state_dict())
    assert not [thread for thread in set(threading.enumerate()) - threads if thread.name == "byzflow-peer"]


@pytest.mark.parametrize("steps", [5, 7])
def test_every_hook_runs_as_in_a_trainer(steps):
    def make_recording_hook(name):
        return lambda self, trainer, module, *arguments, **keywords: module.calls.append((name, trainer.global_step))

    hooks = [name for name in vars(pl.Callback) if name.startswith("on_") or name in ("setup", "teardown")]
    callback = type("Recorder", (pl.Callback,), {name: make_recording_hook(name) for name in hooks})
    module, baseline = LinearClassifier(), LinearClassifier()
    module.calls, baseline.calls = [], []
    module = train_and_get_first_module(
        make_single_peer_training(
            module, [NoisyBlobDataModule(), NoisyBlobDataModule()], trainer={"callbacks": [callback()]}
        ),
        steps,
    )
    fit_in_plain_trainer(baseline, NoisyBlobDataModule(), max_steps=steps, callbacks=[callback()])
    assert module.calls == baseline.calls


def test_only_the_first_peer_writes_files(tmp_path):
    arguments = {"logger": pl.loggers.CSVLogger(tmp_path), "callbacks": [pl.callbacks.ModelCheckpoint(tmp_path)]}
    train_and_get_first_module(
        GossipTraining(
            LinearClassifier(), [NoisyBlobDataModule(), NoisyBlobDataModule()], f=0, steps=5, trainer=arguments
        ),
        2,
    )
    files = sorted(path.name for path in tmp_path.rglob("*") if path.suffix in (".ckpt", ".csv"))
    assert files == ["epoch=1-step=10.ckpt", "metrics.csv"]


@pytest.mark.parametrize("package", PACKAGES)
def test_a_warm_up_learns_beside_an_attacker(package):
    def compute_warm_up_loss(module, batch, index):
        return cross_entropy(module.net(batch[0]), batch[1]) * min(1.0, module.global_step / 5)

    module, test = make_module(package, step=compute_warm_up_loss), make_loader()
    type(module).forward = lambda self, x: self.net(x)
    attackers = [AttackNode("dissensus")]
    training = GossipTraining(
        module, [make_loader()] * 3, aggregator="ubar", f=1, steps=8, test=test, attackers=attackers
    )
    assert training.train(5)[-1].metrics["accuracy"] > 0.8


class ModuleWithDropoutAndShuffling(modules.ExtraCheckpointStateModule):
    def __init__(self):
        super().__init__(partial(nn.Dropout, 0.3), partial(torch.optim.Adam, lr=0.03), STEP_LR)

    def train_dataloader(self):
        return make_blob_loader(shuffle=True)


def make_loader_with_generator():
    return make_blob_loader(shuffle=True, generator=torch.Generator().manual_seed(4))


RESUME_CASES = [
    *((Program(ModuleWithDropoutAndShuffling), lambda: None, stop) for stop in (2, 5, 7)),
    *((Program(partial(LinearClassifier, momentum=0.5)), make_loader_with_generator, stop) for stop in (2, 5, 7)),
    (Program(LinearClassifier), lambda: make_blob_loader(sampler=DistributedSampler(make_blobs(40), 1, 0)), 7),
    (PROGRAMS["plateau scheduler"], lambda: None, 4),
    *(
        weekly_case(PROGRAMS[name], lambda: None, 4)
        for name in (
            *("scheduler by step", "accumulation scheduler", "manual accumulation"),
            *("16-mixed overflows", "batch norm", "iterable dataset", "combined loaders", "validation within epochs"),
        )
    ),
    (PROGRAMS["should_stop"], lambda: None, 7),
    (PROGRAMS["max steps"], lambda: None, 7),
]


@pytest.mark.parametrize(
    ("program", "make_data", "stop"),
    RESUME_CASES,
    ids=lambda value: "own_generator" if value is make_loader_with_generator else None,
)
def test_a_resumed_run_equals_one_that_never_stopped(program, make_data, stop, tmp_path):
    def train_peers(rounds, **settings):
        arguments = program.make_trainer_arguments(tmp_path) | {"max_epochs": None}
        training = GossipTraining(
            program.build_module(), [make_data(), make_data()], f=0, trainer=arguments, **settings
        )
        return train_and_get_first_module(training, rounds)

    train_peers(stop, checkpoint=Checkpoint(tmp_path, every=stop))
    resumed, uninterrupted = (
        train_peers(20 - stop, checkpoint=Checkpoint(tmp_path, every=99, resume=True)),
        train_peers(20),
    )
    assert_equal(resumed.state_dict(), uninterrupted.state_dict())
    assert (resumed.global_step, resumed.current_epoch) == (uninterrupted.global_step, uninterrupted.current_epoch)


@pytest.mark.parametrize("stop", [5, 7])
def test_a_checkpoint_of_peers_without_trainers_opens_with_its_counters(stop, tmp_path):
    """Version 0.1 wrote these states for all modules."""
    data = [make_blob_loader(), make_blob_loader()]
    train_and_get_first_module(
        GossipTraining(LinearClassifier(), data, f=0, trainer=False, checkpoint=Checkpoint(tmp_path, every=stop)), stop
    )
    resumed = train_and_get_first_module(
        GossipTraining(LrWarmupModule(), data, f=0, checkpoint=Checkpoint(tmp_path, resume=True)), 12 - stop
    )
    torch.testing.assert_close(
        resumed.state_dict(), train_and_get_first_module(GossipTraining(LinearClassifier(), data, f=0), 12).state_dict()
    )
    assert (resumed.global_step, resumed.trainer.max_steps, resumed.current_epoch) == (12, 12, 3)


def test_peers_in_subprocesses_train_as_local_ones(tmp_path):
    supervision = Supervision(backend="process:", workers=1, period=0, start_timeout=300)
    checkpoint = Checkpoint(model=tmp_path / "model.safetensors")
    history = GossipTraining(
        LrWarmupModule(), [make_blob_loader()] * 2, f=0, supervision=supervision, checkpoint=checkpoint
    ).train(7)
    assert not any(report.errors or report.events for report in history)
    from safetensors.torch import load_file

    local_module = train_and_get_first_module(GossipTraining(LrWarmupModule(), [make_blob_loader()] * 2, f=0), 7)
    assert_equal(load_file(checkpoint.model), dict(local_module.state_dict()))


def test_bad_batches_cost_their_step_alone():
    class ModuleWithBadBatches(LinearClassifier):
        def training_step(self, batch, index):
            if self.trainer.fit_loop.total_batch_idx == 3:
                raise KeyError("label")
            return self.compute_loss(batch) * (torch.nan if index == 1 else 1.0)

    training = make_single_peer_training(ModuleWithBadBatches(momentum=0.9), [make_blob_loader(), make_blob_loader()])
    history = training.train(8)
    assert [report.round for report in history if report.errors] == [3]
    state = training[0].learner.module.trainer.optimizers[0].state
    assert training[0].learner.skipped == 2
    assert all(values["momentum_buffer"].isfinite().all() for values in state.values())


def test_unsupported_modules_and_trainers_raise(tmp_path):
    class SavesObject(LinearClassifier):
        def on_save_checkpoint(self, checkpoint):
            checkpoint["vocabulary"] = object()

    class FailsAfterEpoch(LinearClassifier):
        def on_train_epoch_end(self):
            raise KeyError("val_loss")

    async def start_training(training):
        await training.start()

    data = [make_blob_loader(), make_blob_loader()]
    with pytest.raises(SpecError, match=r"trainer.estimated_stepping_batches.*'max_steps'"):
        asyncio.run(start_training(GossipTraining(RunLengthSchedulerModule(), data, f=0)))
    with pytest.raises(CheckpointError, match=r"checkpoint\['vocabulary'\] is a object"):
        GossipTraining(SavesObject(), data, f=0, checkpoint=Checkpoint(tmp_path)).train(1)
    with pytest.raises(SpecError, match="one device, got DDPStrategy"):
        GossipTraining(LinearClassifier(), data, f=0, trainer={"devices": 2}).train(1)
    with pytest.raises(SpecError, match=r"ubar.*manual optimization"):
        GossipTraining(modules.ManualOptimizationModule(), [None] * 4, aggregator="ubar", f=1)
    with pytest.raises(FederationError, match=r"no peer.*round 5.*val_loss"):
        GossipTraining(FailsAfterEpoch(), data, f=0).train(9)


def test_a_hook_runs_once_for_each_peer_and_a_robust_name_is_the_own_value():
    calls = []

    class Counted(LinearClassifier):
        def training_step(self, batch, index):
            self.log("step", float(self.global_step), on_step=False, on_epoch=True, batch_size=1)
            return super().training_step(batch, index)

        def configure_optimizers(self):
            calls.append(self)
            return super().configure_optimizers()

    data = [make_blob_loader(), make_blob_loader()]
    GossipTraining(Counted(), data, f=0).train(1)
    assert len(calls) == 2
    stopper = pl.callbacks.EarlyStopping("robust/step", patience=1)
    module = train_and_get_first_module(GossipTraining(Counted(), data, f=0, trainer={"callbacks": [stopper]}), 20)
    assert (module.global_step, module.trainer.callback_metrics["robust/step"]) == (10, 7)


def test_a_node_without_a_trainer_refuses_or_names_what_it_would_skip(caplog):
    LearnerNode(LrWarmupModule(), make_blob_loader())
    assert "global_step of LrWarmupModule at 0" in caplog.text
    with pytest.raises(ModelError, match="on_after_batch_transfer"):
        LearnerNode(modules.BatchTransferHookModule(), make_blob_loader())

    class EpochEndLogger(LinearClassifier):
        def on_train_epoch_end(self):
            self.log("done", 1.0)

    LearnerNode(EpochEndLogger(), make_blob_loader())
    assert "on_train_epoch_end of EpochEndLogger" in caplog.text


@pytest.mark.parametrize("data", [make_blobs(70).tensors, list(make_blob_loader())], ids=["pair", "list"])
def test_a_trainer_reads_the_data_that_peers_without_one_read(data):
    training = GossipTraining(LinearClassifier(), [data] * 2, f=0, steps=6, test=data, trainer={"precision": "64-true"})
    assert training.train(3)[-1].metrics["accuracy"] > 0.8


def test_a_state_keeps_its_types():
    state = {3: Counter({2: 1}), "a": OrderedDict(b=(1.5, [None, {"x"}])), (1, 2): deque([Path("p")], 4)}
    decoded = decode_state_tree(encode_state_tree(state))
    assert decoded == state
    assert list(map(type, decoded.values())) == [Counter, OrderedDict, deque]
    assert decode_state_tree(encode_state_tree([np.arange(3)]))[0].tolist() == [0, 1, 2]
