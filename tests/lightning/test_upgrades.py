"""The length of a client's round, peers with and without a Trainer, and modules that are saved during `fit`."""

import pickle
import pickletools
from copy import deepcopy

import lightning.pytorch as pl
import pytest
import torch
from torch.utils.data import DataLoader

from byzflow.errors import ByzflowError, SpecError
from byzflow.federation.federation import Checkpoint
from byzflow_lightning import GossipTraining, RobustReducer, VirtualWorkers
from byzflow_lightning.ddp import hooks
from tests.lightning.flower_clients import ArrayRecord, ConfigRecord, LocalGrid, Message, RecordDict, client_app
from tests.lightning.small_models import fit_module, silence_lightning


class SingleWeightModule(pl.LightningModule):
    """The loss is w, so each step of plain SGD lowers w by 0.1."""

    def __init__(self, **options):
        super().__init__()
        self.w, self.options = torch.nn.Parameter(torch.zeros(1)), options

    def training_step(self, batch, index):
        self.log("loss", self.w.sum())
        return self.w.sum()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.1, **self.options)


# client_app


class TwoSampleDataModule(pl.LightningDataModule):
    def train_dataloader(self):
        return DataLoader(torch.ones(2, 1))

    val_dataloader = train_dataloader


class ModuleWithValidation(SingleWeightModule):
    def validation_step(self, batch, index):
        self.log("error", 1.0)


class ValidationWeightShiftModule(ModuleWithValidation):
    def on_validation_epoch_end(self):
        self.w.data += 1


class ValidationLrHalvingModule(ModuleWithValidation):
    def on_validation_epoch_end(self):
        self.optimizers().param_groups[0]["lr"] /= 2


def train_client(module, **options):
    app = client_app(module=lambda context: module(), datamodule=lambda context: TwoSampleDataModule(), **options)
    content = RecordDict({"arrays": ArrayRecord(module().state_dict()), "config": ConfigRecord()})
    (reply,) = LocalGrid({1: app}).send_and_receive([Message(content, 1, "train")])
    assert not reply.has_error(), reply.error
    return float(reply.content["arrays"]["w"].numpy()[0])


def make_early_stopping_options(monitor, **options):
    return {"callbacks": [pl.callbacks.EarlyStopping(monitor, min_delta=9, patience=1, **options)]}


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize(
    ("trainer", "w"),
    [
        ({"max_steps": 5}, -0.5),
        ({"max_steps": 5, "max_epochs": None}, -0.5),
        ({"max_steps": 5, "max_epochs": 1}, -0.2),
        ({"max_steps": 2}, -0.2),
        ({"min_epochs": 2, "max_steps": 4}, -0.4),
        ({"min_epochs": 2, "max_epochs": 1}, -0.2),
        (make_early_stopping_options("loss"), -0.4),
        ({"max_time": {"days": 1}, "max_epochs": 1}, -0.2),
    ],
)
def test_a_round_lasts_one_epoch_unless_another_limit_is_set(trainer, w):
    assert train_client(SingleWeightModule, trainer=trainer) == pytest.approx(w)


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize(
    ("module", "trainer", "w"),
    [
        (ValidationWeightShiftModule, {}, 0.8),
        (ValidationWeightShiftModule, {"limit_val_batches": 1.0}, 0.8),
        (ValidationWeightShiftModule, {"limit_val_batches": 0}, -0.2),
        (ValidationLrHalvingModule, {"max_epochs": 2}, -0.3),
        (ValidationLrHalvingModule, {}, -0.2),
        (ModuleWithValidation, {"max_epochs": 3, **make_early_stopping_options("error", strict=False)}, -0.4),
        (
            ModuleWithValidation,
            {"max_epochs": 3, **make_early_stopping_options("error")},
            -0.4,
        ),
        (ModuleWithValidation, {"max_epochs": 2}, -0.4),
    ],
)
def test_a_round_validates_as_a_trainer_does(module, trainer, w):
    assert train_client(module, trainer=trainer) == pytest.approx(w)


# GossipTraining


class LossDoublingModule(SingleWeightModule):
    def backward(self, loss):
        (2 * loss).backward()


class StepScaledLossModule(SingleWeightModule):
    def training_step(self, batch, index):
        return (1 + self.global_step) * self.w.sum()


def train_peers(module, **options):
    with silence_lightning():
        loaders = [DataLoader(torch.ones(8, 1)) for _ in range(2)]
        training = GossipTraining(module, loaders, "line", "gossip", **options)
        training.train(rounds=3)
    return training[0].learner.module.w.item()


@pytest.mark.medium
@pytest.mark.parametrize(
    ("module", "old", "new"),
    [
        (SingleWeightModule(momentum=0.9), -0.3, -0.561),
        (LossDoublingModule(), -0.3, -0.6),
        (StepScaledLossModule(), -0.3, -0.6),
    ],
)
def test_peers_get_a_trainer_unless_it_is_declined(module, old, new):
    assert train_peers(module, trainer=False) == pytest.approx(old)
    assert train_peers(module, trainer={}) == pytest.approx(new)
    assert train_peers(module) == pytest.approx(new)


@pytest.mark.medium
def test_peers_without_a_trainer_resume_only_their_own_checkpoints(tmp_path):
    plain, other = (Checkpoint(tmp_path / name, every=1, resume=True) for name in ("plain", "other"))
    train_peers(SingleWeightModule(momentum=0.9), trainer=False, checkpoint=plain)
    assert train_peers(SingleWeightModule(momentum=0.9), trainer=False, checkpoint=plain) == pytest.approx(-0.6)
    train_peers(SingleWeightModule(), trainer={}, checkpoint=other)
    with pytest.raises(ByzflowError, match="of peers with a Trainer"):
        train_peers(SingleWeightModule(), trainer=False, checkpoint=other)


@pytest.mark.parametrize("name", ["aggregate_in", "buffers"])
def test_an_unknown_choice_is_an_error(name):
    with pytest.raises(SpecError, match=f"{name} must be .* got 'old'"):
        RobustReducer(f=1, **{name: "old"})


# Modules that are saved during fit


def assert_copies_lack_byzflow(module):
    """Pickles and copies have the attributes of a module that byzflow has never seen."""
    data = pickle.dumps(module)
    assert not [text for _, text, _ in pickletools.genops(data) if "byzflow" in str(text)]
    for module_copy in (pickle.loads(data), deepcopy(module)):
        assert not {"training_step", "__getstate__", "log", "log_dict"} & vars(module_copy).keys()


class SelfPicklingModule(SingleWeightModule):
    saves = 0

    def training_step(self, batch, index):
        assert_copies_lack_byzflow(self)
        SelfPicklingModule.saves += 1
        return super().training_step(batch, index)


@pytest.mark.medium
@pytest.mark.parametrize(
    "train",
    [
        lambda: fit_module(
            SelfPicklingModule(), DataLoader(torch.ones(4, 1), 4), VirtualWorkers(n=2, f=0, aggregator="mean")
        ),
        lambda: train_client(SelfPicklingModule, attack="label_flip", f=1, poison=lambda batch: batch),
        lambda: train_peers(SelfPicklingModule()),
    ],
    ids=["VirtualWorkers", "client_app", "GossipTraining"],
)
def test_a_module_that_is_saved_within_its_step_holds_nothing_of_byzflow(train, monkeypatch):
    monkeypatch.setattr(SelfPicklingModule, "saves", 0)
    train()
    assert SelfPicklingModule.saves


class ModuleWithCustomGetstate(SingleWeightModule):
    def __getstate__(self):
        return [dict(vars(self))]

    def __setstate__(self, state):
        vars(self).update(state[0])


@pytest.mark.parametrize("kind", [SingleWeightModule, ModuleWithCustomGetstate])
def test_a_saved_module_has_its_own_methods(kind):
    module = kind()
    module.on_train_end = dict
    for name in ("on_train_end", "on_train_start"):
        hooks.wrap_method(module, name, lambda method: "wrapped")
    data = pickle.dumps(module)
    module_copy = pickle.loads(data)
    assert b"byzflow" not in data
    assert (module.on_train_end(), module_copy.on_train_end(), module_copy.on_train_start()) == ("wrapped", {}, None)
    hooks.unwrap_methods(module)
    assert vars(module).keys() == {*vars(kind()), "on_train_end"}
