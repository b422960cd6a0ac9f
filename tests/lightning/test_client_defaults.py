"""By default, `client_app` hides its random numbers, reports its whole size, and has FedProx's term once."""

import random

import cloudpickle
import lightning.pytorch as pl
import numpy as np
import pytest
import torch
from torch import nn
from torch.nn.utils import parameters_to_vector
from torch.utils.data import DataLoader

from byzflow.common.randomness import randomize_global_rngs
from tests.lightning.flower_clients import (
    ArrayRecord,
    ConfigRecord,
    LocalGrid,
    Message,
    RecordDict,
    client_app,
    send_arrays,
)

MU = 0.8


class Quadratic(pl.LightningModule):
    def __init__(self):
        super().__init__()
        self.weight = nn.Parameter(torch.arange(1.0, 4))
        self.bias = nn.Parameter(torch.zeros(1))

    def on_train_start(self):
        self.received = [p.detach().clone() for p in self.parameters()]

    def pair_weights(self):
        return zip(self.parameters(), self.received, strict=True)

    def compute_term(self):
        return 0

    def training_step(self, batch, index):
        return self.weight.square().sum() + self.bias.sum() + MU / 2 * self.compute_term()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.1)


class Site(pl.LightningDataModule):
    def __init__(self, loader):
        super().__init__()
        self.loader = loader

    def train_dataloader(self):
        return self.loader


def train_one_round(make_module, loader=None, config=None, **options):
    loader = DataLoader(torch.ones(4, 1)) if loader is None else loader
    app = client_app(module=lambda _: make_module(), datamodule=lambda _: Site(loader), **options)
    content = RecordDict({"arrays": ArrayRecord(Quadratic().state_dict()), "config": ConfigRecord(config or {})})
    copy = cloudpickle.loads(cloudpickle.dumps(app))  # as in Flower's simulation
    (reply,) = LocalGrid({1: copy}).send_and_receive([Message(content, 1, "train")])
    assert not reply.has_error(), reply.error
    weights = torch.cat(list(reply.content["arrays"].to_torch_state_dict().values()))
    return weights, reply.content["metrics"]["num-examples"]


class Noisy(Quadratic):
    """The noise in each weight comes from another global generator."""

    def __init__(self, seeds_itself=False):
        super().__init__()
        if seeds_itself:
            torch.manual_seed(0)
            np.random.seed(0)
            random.seed(0)

    def on_before_optimizer_step(self, optimizer):
        self.weight.grad += torch.tensor([torch.randn(()), np.random.randn(), random.gauss()])


@pytest.mark.medium
@pytest.mark.parametrize("seeds_itself", [False, True])
def test_a_server_repeats_the_noise_only_with_a_given_seed(seeds_itself):
    def draw_twice(**options):  # the global generators have the same state both times, as in forked workers
        return [train_one_round(lambda: Noisy(seeds_itself), **options)[0][:3] for _ in range(2)]

    state = torch.get_rng_state()
    assert torch.ne(*draw_twice()).all()
    assert torch.equal(*draw_twice(seed=0))
    assert torch.equal(torch.get_rng_state(), state)


def set_public_seed(*_):
    torch.manual_seed(0)
    np.random.seed(0)


class Drawn(Quadratic):
    """Reports the sum of the samples that it got. `hook` sets a seed."""

    def __init__(self, hook=None):
        super().__init__()
        if hook is not None:
            setattr(self, hook, set_public_seed)

    def training_step(self, batch, index):
        self.log("drawn", batch.sum())
        return super().training_step(batch, index)

    def validation_step(self, batch, index):
        self.log("drawn", torch.randn(()))


class Split(pl.LightningDataModule):
    def __init__(self, data, **options):
        super().__init__()
        self.data, self.options = data, options

    def train_dataloader(self):
        set_public_seed()
        self.part = torch.utils.data.random_split(self.data, [0.75, 0.25])[0]
        return DataLoader(self.part, 8, shuffle=True, **self.options)

    def val_dataloader(self):
        set_public_seed()
        return DataLoader(torch.ones(1))


class Noise(list):
    def __getitem__(self, index):
        return np.random.randn()


def draw_in_two_rounds(make_module, make_data, kind="train", **trainer):
    app = client_app(module=lambda _: make_module(), datamodule=lambda _: make_data(), trainer=trainer)
    return [send_arrays(app, Quadratic().state_dict(), kind).content["metrics"]["drawn"] for _ in range(2)]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("data", "options"),
    [(torch.rand(64), {}), (Noise(range(64)), {"worker_init_fn": set_public_seed, "persistent_workers": True})],
    ids=["order", "noise"],
)
def test_workers_draw_other_numbers_in_each_round_from_the_same_split(data, options):
    sites = [Split(data, num_workers=1, **options) for _ in range(2)]
    first, second = draw_in_two_rounds(Drawn, sites.copy().pop, max_steps=1)
    assert first != second
    assert sites[0].part.indices == sites[1].part.indices


@pytest.mark.medium
@pytest.mark.parametrize(
    ("hook", "data", "trainer"),
    [
        ("on_train_epoch_start", torch.rand(64), {"max_steps": 1}),
        ("on_validation_start", Noise(range(64)), {"max_steps": 4, "val_check_interval": 1}),
        (None, torch.rand(640), {"max_steps": 61, "reload_dataloaders_every_n_epochs": 1, "limit_val_batches": 0}),
    ],
    ids=["epoch", "validation", "reload"],
)
def test_a_later_seed_does_not_reach_the_training(hook, data, trainer):
    first, second = draw_in_two_rounds(lambda: Drawn(hook), lambda: Split(data), **trainer)
    assert first != second


@pytest.mark.medium
def test_a_loaders_own_generator_does_not_repeat_the_order():
    data = torch.rand(64)
    first, second = draw_in_two_rounds(Drawn, lambda: Split(data, generator=torch.Generator()), max_steps=1)
    assert first != second


@pytest.mark.medium
def test_a_modules_own_generator_does_not_repeat_its_noise():
    class OwnNoise(Quadratic):
        def setup(self, stage):
            self.rng = np.random.default_rng(0)

        def compute_term(self):
            return self.rng.normal() * self.bias.sum()

    assert not torch.equal(train_one_round(OwnNoise)[0], train_one_round(OwnNoise)[0])


@pytest.mark.medium
@pytest.mark.parametrize(("hook", "repeats"), [(None, False), ("on_validation_start", True)])
def test_an_evaluation_repeats_only_with_a_seed_of_its_own(hook, repeats):
    first, second = draw_in_two_rounds(lambda: Drawn(hook), lambda: Split([]), "evaluate")
    assert (first == second) == repeats


def test_no_seed_of_torch_gives_the_private_numbers():
    randomize_global_rngs()
    numbers = torch.rand(2000)
    assert numbers.mean() == pytest.approx(0.5, abs=0.05)
    assert len(numbers.unique()) > 1980
    repeated = torch.rand(2000, generator=torch.Generator().manual_seed(torch.initial_seed()))
    assert (numbers != repeated).sum() > 1980


@pytest.mark.parametrize(
    ("loader", "trainer", "size"),
    [
        (DataLoader(torch.ones(950, 1), 32), {"max_steps": 2}, 950),
        (DataLoader(torch.ones(50, 1), 32), {"max_steps": 5}, 50),
        (DataLoader(torch.ones(950, 1), 32, drop_last=True), {"limit_train_batches": 2}, 928),
        (DataLoader(torch.ones(95, 10), None), {"max_steps": 2}, 950),
        ([DataLoader(torch.ones(950, 1), 10), DataLoader(torch.ones(50, 1), 10)], {"max_steps": 2}, 950),
    ],
)
@pytest.mark.sweep(quick=1)
def test_a_short_round_reports_the_size_of_a_whole_epoch(loader, trainer, size):
    assert train_one_round(Quadratic, loader, trainer=trainer)[1] == size


class WithSquares(Quadratic):
    def compute_term(self):
        return sum((p - start).square().sum() for p, start in self.pair_weights())


class WithVector(Quadratic):
    def compute_term(self):
        return torch.dist(parameters_to_vector(self.received), parameters_to_vector(self.parameters())) ** 2


class WithGradient(Quadratic):
    def on_before_optimizer_step(self, optimizer):
        for p, start in self.pair_weights():
            p.grad += MU * (p.data - start)


class Compiled(WithSquares):
    def __init__(self):
        super().__init__()
        self.compute_term = torch.compile(self.compute_term, backend="eager", fullgraph=True)


class WithAverage(Quadratic):
    """It has no such term. Its first step changes nothing, so its average then equals the weights."""

    def on_train_batch_start(self, batch, index):
        self.optimizers().param_groups[0]["lr"] = 0.1 * bool(index)

    def on_train_batch_end(self, *_):
        for p, average in self.pair_weights():
            average += 0.1 * (p.data - average)


class WithRoundedBias(Quadratic):
    def compute_term(self):
        return 0 * (self.bias.round() - self.bias).sum()


@pytest.mark.sweep(quick=1, ci=5)
@pytest.mark.parametrize("trainer", [{}, {"accumulate_grad_batches": 2}])
@pytest.mark.parametrize("kind", [WithSquares, WithVector, WithGradient, Compiled])
def test_a_term_of_the_module_is_not_doubled(kind, trainer, caplog):
    weights, _ = train_one_round(kind, config={"proximal-mu": MU}, trainer=trainer)
    assert caplog.text.count("leaves FedProx's term") == 1
    torch.testing.assert_close(weights, train_one_round(Quadratic, config={"proximal-mu": MU}, trainer=trainer)[0])
    assert not weights.allclose(train_one_round(kind, config={"proximal-mu": MU}, trainer=trainer, proximal=True)[0])


@pytest.mark.medium
@pytest.mark.parametrize("kind", [Quadratic, WithAverage, WithRoundedBias])
def test_a_module_without_the_term_gets_it(kind, caplog):
    default, added, omitted = (
        train_one_round(kind, config={"proximal-mu": MU}, proximal=proximal)[0] for proximal in (None, True, False)
    )
    assert default.equal(added)
    assert not default.allclose(omitted)
    assert "FedProx" not in caplog.text
