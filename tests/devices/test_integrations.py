"""Flower with Lightning clients, VirtualWorkers and gossiping Trainers on a GPU equal the same runs on the CPU."""

import copy
from contextlib import nullcontext
from importlib import import_module

import pytest
import torch
from lightning.pytorch.strategies import SingleDeviceStrategy
from torch import nn

from byzflow.federation import AttackNode, Checkpoint
from byzflow_lightning import GossipTraining, VirtualWorkers
from tests.actors.validated_rounds import make_loss, run_rounds, run_without_pool
from tests.devices.cpu_comparison import GPU, LstmClassifier, assert_close, needs_simulation, refuse_float64
from tests.flower import federation as flower
from tests.lightning.flower_clients import (
    ArrayRecord,
    FedAvg,
    LocalGrid,
    Robust,
    client_app,
    make_datamodule,
    make_validating_module,
    send_arrays,
)
from tests.lightning.small_models import fit_module, make_loader, make_module, make_network, silence_lightning
from tests.second_device import DEVICE, SIMULATED_DEVICE

CONTEXTS = [
    pytest.param(nullcontext, id="plain"),
    pytest.param(refuse_float64, id="no float64", marks=needs_simulation),
]


def make_trainer_options(on_gpu):
    """Return the arguments of a Trainer for one device."""
    if not on_gpu or DEVICE != SIMULATED_DEVICE:
        return {"accelerator": DEVICE if on_gpu else "cpu", "devices": 1}
    accelerator = import_module("tests.second_device.lightning").SecondAccelerator()
    return {"accelerator": accelerator, "devices": 1, "strategy": SingleDeviceStrategy(GPU)}


@pytest.fixture
def loss_devices(monkeypatch):
    """The devices on which losses were computed."""
    used_devices, cross_entropy = set(), nn.functional.cross_entropy

    def note_device(scores, *args, **kwargs):
        used_devices.add(scores.device)
        return cross_entropy(scores, *args, **kwargs)

    monkeypatch.setattr(nn.functional, "cross_entropy", note_device)
    with silence_lightning():
        yield used_devices


def make_batch_norm_network():
    layers = make_network()
    return nn.Sequential(layers[0], layers[1], nn.BatchNorm1d(8), layers[2])


def make_client_app(on_gpu, **options):
    return client_app(
        module=lambda context: make_validating_module(net=make_batch_norm_network(), adam=True),
        datamodule=lambda context: make_datamodule(context.node_config["partition-id"] % 3, shuffle=True),
        trainer=lambda context: make_trainer_options(on_gpu) | {"max_steps": 2, "num_sanity_val_steps": 0},
        seed=0,
        **options,
    )


@pytest.mark.parametrize(
    "options",
    [
        {"attack": "sign_flip", "keep_optimizer": True, "buffers": "local"},
        {"attack": "label_flip", "poison": lambda batch: (batch[0], 2 - batch[1])},
    ],
    ids=lambda options: options["attack"],
)
def test_lightning_clients_of_flower(loss_devices, options):
    def train_with_fedprox(on_gpu):
        grid = LocalGrid(dict.fromkeys(range(1, 4), make_client_app(on_gpu, f=1, **options)))
        strategy = Robust(import_module("flwr.serverapp.strategy").FedProx(proximal_mu=0.1), "median", f=1)
        module = make_validating_module(net=make_batch_norm_network()).to(GPU if on_gpu else "cpu")
        result = strategy.start(grid, ArrayRecord(module.state_dict()), num_rounds=2)
        return dict(result.arrays.to_torch_state_dict()), dict(result.evaluate_metrics_clientapp[2])

    results = train_with_fedprox(True)
    assert loss_devices == {GPU}
    assert_close(results, train_with_fedprox(False))


def test_lightning_clients_that_gossip_over_flower(loss_devices):
    def train_with_gossip(on_gpu):
        app, package = make_client_app(on_gpu), import_module("byzflow_flower")
        package.gossip_client(app, "median", f=1)
        strategy = package.GossipStrategy("complete", nodes=3)
        arrays = ArrayRecord(make_validating_module(net=make_batch_norm_network()).state_dict())
        strategy.start(LocalGrid(dict.fromkeys(range(1, 4), app)), arrays, num_rounds=1)
        return [dict(model.to_torch_state_dict()) for model in strategy.models.values()]

    results = train_with_gossip(True)
    assert loss_devices == {GPU}
    assert_close(results, train_with_gossip(False))


@pytest.mark.parametrize("aggregator", ["arc | caf", "momentum | median"])
def test_flowers_server_and_mods_with_a_default_device(aggregator):
    def train_with_attack_mods():
        mods = import_module("byzflow_flower.mods")
        grid = flower.make_grid(
            hostile={0: flower.make_client(mods=[mods.gaussian]), 1: flower.make_client(mods=[mods.nan])}
        )
        return flower.to_numpy(flower.run_strategy(Robust(FedAvg(), aggregator, f=2), grid).arrays)

    with GPU:
        results = train_with_attack_mods()
    assert_close(results, train_with_attack_mods())


def test_the_tensors_of_a_strategy_resume_on_its_device(tmp_path):
    class SmoothingFedAvg(FedAvg):
        def __init__(self, device):
            super().__init__()
            self.device, self.scale, self.mean = device, torch.ones(4, device=device), None

        def aggregate_train(self, server_round, replies):
            arrays, metrics = super().aggregate_train(server_round, replies)
            state = arrays.to_torch_state_dict()
            bias = state["layer.bias"].to(self.device)
            self.scale, self.mean = self.scale * 0.9, bias if self.mean is None else (self.mean + bias) / 2
            return ArrayRecord(state | {"layer.bias": self.mean * self.scale}), metrics

    def train_with_smoothing(device, rounds, **options):
        return flower.to_numpy(
            flower.run_strategy(
                Robust(SmoothingFedAvg(device), f=1, strategy_metrics="median", **options), flower.make_grid(), rounds
            ).arrays
        )

    train_with_smoothing(GPU, 1, checkpoint=tmp_path)
    assert_close(train_with_smoothing(GPU, 3, checkpoint=tmp_path), train_with_smoothing(torch.device("cpu"), 3))


@pytest.mark.parametrize("context", CONTEXTS)
@pytest.mark.parametrize(
    "options",
    [{"attack": "alie"}, {"attack": "gaussian", "aggregator": "centered_clipping(tau=0.1)"}, {"attack": "backdoor"}],
    ids=lambda options: options["attack"],
)
def test_virtual_workers_and_their_checkpoints(loss_devices, tmp_path, options, context):
    def fit_and_save_checkpoint(on_gpu, epochs, checkpoint=None):
        module, workers = make_module(), VirtualWorkers(n=6, f=1, **options)
        trainer = fit_module(
            module,
            make_loader(12, 24),
            workers,
            max_epochs=epochs,
            ckpt_path=checkpoint,
            **make_trainer_options(on_gpu),
        )
        trainer.save_checkpoint(tmp_path / f"{on_gpu}-{epochs}.ckpt")
        return module.state_dict()

    with context():
        fit_and_save_checkpoint(True, 1)
        assert loss_devices == {GPU}
        fit_and_save_checkpoint(False, 1)
        baseline = fit_and_save_checkpoint(False, 2)
        for first, second in [(True, True), (True, False), (False, True)]:
            assert_close(fit_and_save_checkpoint(second, 2, tmp_path / f"{first}-1.ckpt"), baseline)


@pytest.mark.parametrize("with_trainer", [False, True])
def test_lightning_peers_and_their_checkpoints(loss_devices, tmp_path, with_trainer):
    class PeerModule(type(make_module())):
        def forward(self, x):
            return self.net(x)

        def training_step(self, batch, index):
            return nn.functional.cross_entropy(self.net(batch[0]), batch[1])

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 0.1, momentum=0.9 * with_trainer)

    def train_or_resume_peers(on_gpu, rounds, folder):
        module, loaders = PeerModule(), [make_loader(4 + k, 24, shuffle=True) for k in range(3)]
        training = GossipTraining(
            module if with_trainer else copy.deepcopy(module).to(GPU if on_gpu else "cpu"),
            loaders,
            aggregator="momentum | median",
            f=1,
            trainer=make_trainer_options(on_gpu) | {"max_steps": 9} if with_trainer else False,
            test=make_loader(),
            attackers=[AttackNode("sign_flip")],
            checkpoint=Checkpoint(tmp_path / folder, resume=True),
        )
        report = training.train(rounds)[-1]
        assert not report.errors
        return training[0].get_parameters(), dict(report.metrics)

    train_or_resume_peers(True, 1, "a")
    assert loss_devices == {GPU}
    train_or_resume_peers(False, 1, "a")
    assert_close(train_or_resume_peers(True, 1, "a"), train_or_resume_peers(False, 3, "twin"))


def train_virtual_workers(module, options):
    fit_module(module, make_loader(12, 24), VirtualWorkers(n=3, f=1, attack="sign_flip"), max_epochs=1, **options)
    return module.state_dict()


def train_peers(module, options):
    training = GossipTraining(module, [make_loader(12, 12)] * 3, "complete", "median", f=1, trainer=options)
    training.train(rounds=2)
    return training[0].get_parameters()


def train_client(module, options):
    app = client_app(module=lambda _: copy.deepcopy(module), datamodule=lambda _: make_datamodule(), trainer=options)
    return dict(send_arrays(app, module.state_dict()).content["arrays"].to_torch_state_dict())


@pytest.mark.parametrize("train", [train_virtual_workers, train_peers, train_client])
def test_an_lstm_may_flatten_its_weights(loss_devices, train):
    results = train(make_validating_module(net=LstmClassifier()), make_trainer_options(True))
    assert loss_devices == {GPU}
    assert_close(results, train(make_validating_module(net=LstmClassifier()), make_trainer_options(False)))


@needs_simulation
@pytest.mark.parametrize("train", [train_virtual_workers, train_peers, train_client])
def test_a_trainer_on_the_cpu_does_not_start_the_gpu(loss_devices, train):
    module = make_validating_module()
    with getattr(torch, DEVICE).before_start() as gpu:
        train(module, make_trainer_options(False))
        assert not gpu.is_initialized()


def test_a_server_on_the_cpu_validates_on_a_worker_with_a_gpu():
    _, weights, _ = run_rounds(server_loss=make_loss(device=GPU), pool="thread:")
    assert weights == [pytest.approx(expected, abs=1e-5) for expected in run_without_pool()[1]]
