"""A round of `client_app` equals a plain Trainer with the same module, data and arguments."""

import threading

import lightning.pytorch as pl
import pytest
import torch
from lightning.pytorch import callbacks
from torch import nn
from torch.nn import functional
from torch.utils.data import DataLoader, TensorDataset

from byzflow.errors import SpecError
from tests.lightning.flower_clients import (
    ArrayRecord,
    ConfigRecord,
    FedAvg,
    LocalGrid,
    Message,
    RecordDict,
    Robust,
    client_app,
    read_reply_weights,
)
from tests.lightning.small_models import make_network, make_samples, silence_lightning

pytestmark = pytest.mark.slow


class BaselineModule(pl.LightningModule):
    """A small classifier with SGD and no further feature."""

    def __init__(self, lr=0.3):
        super().__init__()
        self.net, self.lr = make_network(), lr

    def compute_loss(self, batch):
        return functional.cross_entropy(self.net(batch[0]), batch[1])

    def training_step(self, batch, batch_idx):
        self.log("loss", loss := self.compute_loss(batch))
        return loss

    def validation_step(self, batch, batch_idx):
        self.log_dict({"val_loss": self.compute_loss(batch), "loss": 99.0})

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=self.lr)


class PlateauSchedulerModule(BaselineModule):
    def configure_optimizers(self):
        optimizer = super().configure_optimizers()
        scheduler = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, mode="max", patience=0)
        return {"optimizer": optimizer, "lr_scheduler": scheduler, "monitor": "val_loss"}


class OneCycleSchedulerModule(BaselineModule):
    def configure_optimizers(self):
        optimizer = super().configure_optimizers()
        scheduler = torch.optim.lr_scheduler.OneCycleLR(optimizer, 0.3, self.trainer.estimated_stepping_batches)
        return [optimizer], [{"scheduler": scheduler, "interval": "step"}]


class LoggerUsingModule(BaselineModule):
    def on_train_epoch_end(self):
        self.logger.log_metrics({"folder": len(self.trainer.log_dir)})


class LazilyBuiltModule(BaselineModule):
    def __init__(self):
        super().__init__()
        del self.net

    def configure_model(self):
        self.net = nn.Sequential(nn.Linear(6, 8), nn.Tanh(), nn.Linear(8, 3))


class ManualOptimizationModule(BaselineModule):
    """Uses manual optimization."""

    def __init__(self):
        super().__init__()
        self.automatic_optimization = False

    def training_step(self, batch, batch_idx):
        self.optimizers().zero_grad()
        self.manual_backward(self.compute_loss(batch))
        self.optimizers().step()


class CallbackWithLock(pl.Callback):
    def __init__(self):
        self.lock = threading.Lock()


class SampleDataModule(pl.LightningDataModule):
    def __init__(self, count=20, **options):
        super().__init__()
        self.dataset, self.options = TensorDataset(*make_samples(count)), options

    def train_dataloader(self):
        return DataLoader(self.dataset, 8, **self.options)

    val_dataloader = train_dataloader


@pytest.fixture(autouse=True)
def _empty_working_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def send_initial_weights(app, kind="train", **config):
    content = RecordDict({"arrays": ArrayRecord(BaselineModule().state_dict()), "config": ConfigRecord(config)})
    return next(iter(LocalGrid({1: app}).send_and_receive([Message(content, 1, kind)])))


def fit_in_plain_trainer(module, options, **loader):
    with silence_lightning():
        logger = pl.loggers.CSVLogger("twin")
        pl.Trainer(accelerator="cpu", logger=logger, enable_model_summary=False, **options).fit(
            module, SampleDataModule(**loader)
        )
    return {name: array.float() for name, array in module.state_dict().items()}


TRAINER_CASES = {
    "max_steps": (BaselineModule, lambda: {"max_steps": 8}),
    "max_steps_and_epochs": (BaselineModule, lambda: {"max_steps": 8, "max_epochs": 2}),
    "early_stopping": (
        BaselineModule,
        lambda: {"callbacks": callbacks.EarlyStopping("val_loss", mode="max", patience=2)},
    ),
    "min_steps": (BaselineModule, lambda: {"min_steps": 14, "callbacks": [callbacks.EarlyStopping("val_loss", 9, 1)]}),
    "plateau": (PlateauSchedulerModule, lambda: {"max_epochs": 4}),
    "one_cycle": (OneCycleSchedulerModule, lambda: {"max_steps": 7, "accumulate_grad_batches": 2}),
    "logger": (
        LoggerUsingModule,
        lambda: {"max_epochs": 1, "callbacks": [callbacks.LearningRateMonitor(), CallbackWithLock()]},
    ),
    "checkpoint_and_bar": (
        BaselineModule,
        lambda: {
            "max_epochs": 2,
            "callbacks": [callbacks.ModelCheckpoint(monitor="val_loss"), callbacks.TQDMProgressBar()],
        },
    ),
    "weight_averaging": (
        BaselineModule,
        lambda: {"max_epochs": 4, "callbacks": [callbacks.StochasticWeightAveraging(0.1, 2)]},
    ),
    "bfloat16": (BaselineModule, lambda: {"max_epochs": 1, "precision": "bf16-true"}),
    "manual": (ManualOptimizationModule, lambda: {"max_steps": 5}),
}


@pytest.mark.parametrize("name", TRAINER_CASES)
def test_a_round_equals_a_trainer(name):
    kind, options = TRAINER_CASES[name]
    app = client_app(module=lambda context: kind(), datamodule=lambda context: SampleDataModule(), trainer=options())
    torch.testing.assert_close(
        read_reply_weights(send_initial_weights(app)), fit_in_plain_trainer(kind(), options()), rtol=0, atol=0
    )


def test_validation_changes_the_shuffling_only_under_a_seed_of_the_user():
    class SelfSeedingModule(BaselineModule):
        def on_fit_start(self):
            torch.manual_seed(5)

    def train_one_round(kind, **options):
        trainer = {"max_epochs": 3, **options}
        return read_reply_weights(
            send_initial_weights(
                client_app(
                    module=lambda _: kind(),
                    datamodule=lambda _: SampleDataModule(shuffle=True),
                    trainer=trainer,
                    seed=0,
                )
            )
        )

    torch.testing.assert_close(
        train_one_round(BaselineModule), train_one_round(BaselineModule, limit_val_batches=0), rtol=0, atol=0
    )
    torch.testing.assert_close(
        train_one_round(SelfSeedingModule),
        fit_in_plain_trainer(SelfSeedingModule(), {"max_epochs": 3}, shuffle=True),
        rtol=0,
        atol=0,
    )


def test_layers_of_configure_model_get_the_received_arrays():
    late, plain = (
        client_app(module=lambda _, k=k: k(), datamodule=lambda _: SampleDataModule())
        for k in (LazilyBuiltModule, BaselineModule)
    )
    torch.testing.assert_close(
        read_reply_weights(send_initial_weights(late)), read_reply_weights(send_initial_weights(plain)), rtol=0, atol=0
    )
    assert dict(send_initial_weights(late, "evaluate").content["metrics"]) == dict(
        send_initial_weights(plain, "evaluate").content["metrics"]
    )


def test_clients_with_equal_steps_send_equal_metric_names():
    steps = []

    class StepCountingModule(BaselineModule):
        def on_train_end(self):
            steps.append(self.global_step)

    app = client_app(
        module=lambda context: StepCountingModule(),
        datamodule=lambda context: SampleDataModule((16, 32, 240)[context.node_config["partition-id"]]),
        trainer={"max_steps": 20},
    )
    strategy = Robust(FedAvg(fraction_evaluate=0.0), f=1)
    result = strategy.start(
        LocalGrid(dict.fromkeys(range(3), app)), ArrayRecord(BaselineModule().state_dict()), num_rounds=1
    )
    assert steps == [20] * 3
    assert "val_loss" not in result.train_metrics_clientapp[1]
    assert result.train_metrics_clientapp[1]["loss"] < 2, "validation logs 99 under the same name"


@pytest.mark.parametrize(
    ("kind", "options"),
    [(BaselineModule, {"accumulate_grad_batches": 3, "gradient_clip_val": 0.3}), (ManualOptimizationModule, {})],
)
def test_fedprox_equals_its_term_in_the_loss(kind, options):
    start, options = list(BaselineModule().parameters()), {"max_epochs": 3, **options}

    class ModuleWithProximalTerm(kind):
        def compute_loss(self, batch):
            distance = sum((p - q.detach()).square().sum() for p, q in zip(self.parameters(), start, strict=True))
            return super().compute_loss(batch) + 0.8 / 2 * distance

    def train_one_round(**settings):
        app = client_app(module=lambda _: kind(), datamodule=lambda _: SampleDataModule(), trainer=options, **settings)
        return read_reply_weights(send_initial_weights(app, **{"proximal-mu": 0.8}))

    torch.testing.assert_close(train_one_round(), fit_in_plain_trainer(ModuleWithProximalTerm(), options))
    torch.testing.assert_close(train_one_round(proximal=False), fit_in_plain_trainer(kind(), options))


def test_the_mu_of_flowers_fedprox_holds_clients_back():
    from flwr.serverapp.strategy import FedProx

    def measure_update_norm(mu):
        app = client_app(module=lambda _: BaselineModule(), datamodule=lambda _: SampleDataModule())
        strategy, start = Robust(FedProx(fraction_evaluate=0.0, proximal_mu=mu), f=1), BaselineModule().state_dict()
        arrays = strategy.start(LocalGrid(dict.fromkeys(range(3), app)), ArrayRecord(start), num_rounds=1).arrays
        return sum((array - start[name]).norm() for name, array in arrays.to_torch_state_dict().items())

    assert measure_update_norm(3.0) < 0.7 * measure_update_norm(0.0)


def test_the_config_of_the_round_reaches_functions_that_require_it():
    app = client_app(
        module=lambda context, config: BaselineModule(config["lr"]),
        datamodule=lambda context, count=20: SampleDataModule(count),
        trainer=lambda context, config: {"max_steps": config["steps"]},
    )
    torch.testing.assert_close(
        read_reply_weights(send_initial_weights(app, lr=0.01, steps=4)),
        fit_in_plain_trainer(BaselineModule(0.01), {"max_steps": 4}),
    )


def test_batches_without_a_common_first_dimension_are_counted_by_their_loader():
    def collate_with_edge_index(rows):
        return *torch.utils.data.default_collate(rows), torch.zeros(2, 5)

    class UnsizedDataModule(SampleDataModule):
        def train_dataloader(self):
            return iter(super().train_dataloader())

    app = client_app(
        module=lambda _: BaselineModule(), datamodule=lambda _: SampleDataModule(collate_fn=collate_with_edge_index)
    )
    assert [send_initial_weights(app, kind).content["metrics"]["num-examples"] for kind in ("train", "evaluate")] == [
        20,
        20,
    ]
    app = client_app(
        module=lambda _: BaselineModule(), datamodule=lambda _: UnsizedDataModule(collate_fn=collate_with_edge_index)
    )
    assert "client_app(count=...)" in send_initial_weights(app).error.reason


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"trainer": {"max_step": 3}}, "'max_step'.*'max_steps'"),
        ({"trainer": 3}, "trainer.*arguments.*int"),
        ({"module": BaselineModule()}, "module.*function.*BaselineModule"),
        ({"datamodule": lambda: None}, r"datamodule.*\(context, config\)"),
    ],
)
def test_wrong_settings_are_refused_before_a_message(settings, message):
    with pytest.raises(SpecError, match=message):
        client_app(**{"module": lambda _: BaselineModule(), "datamodule": lambda _: SampleDataModule(), **settings})
