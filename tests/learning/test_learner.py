"""`Learner`: the local training of one node, and saving and restoring its state."""

import threading
from typing import Any

import numpy as np
import pytest
import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.utils.data import DataLoader, TensorDataset

from byzflow.aggregation.state import hash_tensors
from byzflow.errors import DataError, ModelError, NonFiniteRows, SpecError
from byzflow.federation.nodes import LearnerNode
from byzflow.learning.datasets import load
from byzflow.learning.learner import Learner
from byzflow.learning.models import make_model
from byzflow.learning.optimizer import OptimizerStep
from tests.tiers import weekly_except

SPLIT = load("synthetic", train=200, test=100, features=6, classes=3, spread=1.5)
DATA = (SPLIT.train_x, SPLIT.train_y)


class DropoutNet(nn.Module):
    """Normalisation, dropout and a frozen layer, of somebody's own."""

    def __init__(self) -> None:
        super().__init__()
        with torch.random.fork_rng():
            torch.manual_seed(0)
            self.layers = nn.Sequential(nn.Linear(6, 8), nn.BatchNorm1d(8), nn.Dropout(0.5), nn.Linear(8, 3))
        self.layers[0].bias.requires_grad_(False)

    def forward(self, x: Tensor) -> Tensor:
        scores: Tensor = self.layers(x)
        return scores


class LightningStyleNet(DropoutNet):
    """Has the methods by which a learner recognises a LightningModule."""

    optimizer_config: Any = None

    def log(self, *args: Any, **kwargs: Any) -> None:
        raise RuntimeError("there is no trainer")

    def training_step(self, batch: Any, batch_idx: int) -> Any:
        x, y = batch
        loss = functional.cross_entropy(self(x), y)
        self.log("twice", 2 * loss, prog_bar=True)
        return {"loss": loss}

    def configure_optimizers(self) -> Any:
        return self.optimizer_config or torch.optim.Adam(self.parameters(), lr=0.01)


def make_mlp_learner(**options: Any) -> Learner:
    return Learner(make_model("mlp", (6,), 3), options.pop("data", DATA), batch_size=16, **options)


def have_equal_state(first: Learner, second: Learner) -> bool:
    a, b = first.state(), second.state()
    return a.keys() == b.keys() and all(torch.equal(torch.as_tensor(a[k]), torch.as_tensor(b[k])) for k in a)


def test_gradient_equals_autograd() -> None:
    learner = make_mlp_learner()
    x, y = learner.batch()
    functional.cross_entropy(learner.module(x), y).backward()
    expected = torch.cat([value.grad.flatten() for value in learner.module.parameters() if value.grad is not None])
    for value in (learner.gradient(x, y), learner.gradient((x, y))):
        torch.testing.assert_close(value, expected)
    assert learner.last_loss == pytest.approx(learner.loss(x, y))


def test_half_steps_are_those_of_the_definition() -> None:
    learner = make_mlp_learner(lr=0.1, momentum=0.9, weight_decay=0.01)
    m = torch.zeros(len(learner.model))
    for _ in range(3):
        x, batch = learner.model.get().clone(), learner.batch()
        m = 0.9 * m + 0.1 * (learner.gradient(*batch) + 0.01 * x)
        y = learner.half_step(*batch)
        torch.testing.assert_close(y, x - 0.1 * m)
        assert torch.equal(learner.model.get(), x)
        learner.apply(y)


@pytest.mark.medium
def test_every_kind_of_step_learns_the_data() -> None:
    gossip, star, local = make_mlp_learner(lr=0.3), make_mlp_learner(lr=0.3, momentum=0.5), make_mlp_learner(lr=0.3)
    for _ in range(100):
        gossip.apply(gossip.half_step())
        star.step(star.gradient())
    local.train(100)
    for learner in (gossip, star, local):
        metrics = learner.evaluate(SPLIT)
        assert metrics["accuracy"] > 0.9
        assert metrics == learner.evaluate((SPLIT.test_x, SPLIT.test_y))
    assert torch.equal(gossip.model.get(), local.model.get())  # without momentum all of this is one algorithm


def test_local_training_returns_the_update_of_sgd() -> None:
    learner, reference = make_mlp_learner(lr=0.1, momentum=0.9, weight_decay=0.01, local_steps=5), make_mlp_learner()
    before = learner.model.get().clone()
    trained = learner.train()
    sgd = torch.optim.SGD(reference.module.parameters(), lr=0.1, momentum=0.9, weight_decay=0.01)
    for _ in range(5):
        x, y = reference.batch()
        sgd.zero_grad()
        functional.cross_entropy(reference.module(x), y).backward()
        sgd.step()
    torch.testing.assert_close(learner.model.get(), reference.model.get())
    assert torch.equal(trained.update, learner.model.get() - before)
    assert trained.samples == 80
    assert trained.metrics.keys() == {"loss", "skipped"}


def test_torch_s_optimisers_move_the_vector() -> None:
    with_torch = make_mlp_learner(optimizer=lambda parameters: torch.optim.SGD(parameters, lr=0.1, momentum=0.9))
    own = make_mlp_learner(lr=0.1, momentum=0.9)
    torch.testing.assert_close(with_torch.train(5).update, own.train(5).update)
    assert all(parameter.grad is None for parameter in with_torch.module.parameters())


def test_fedprox_holds_the_model_back() -> None:
    plain, proximal = make_mlp_learner(lr=0.1), make_mlp_learner(lr=0.1, prox_mu=1.0)
    assert torch.equal(plain.train(1).update, proximal.train(1).update)
    assert proximal.train(30).update.norm() < 0.8 * plain.train(30).update.norm()


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize(
    "make",
    [
        lambda: make_model("mlp", (6,), 3),
        pytest.param(DropoutNet, id="Dropping"),
        pytest.param(LightningStyleNet, id="Lightning"),
    ],
)
def test_equal_seeds_give_equal_bits_and_leave_global_random_numbers_alone(make: Any) -> None:
    state = torch.get_rng_state()
    first, second, other = (Learner(make(), DATA, batch_size=16, seed=seed, momentum=0.9) for seed in (3, 3, 4))
    for learner in (first, other, second):
        learner.train(5)
        learner.apply(learner.half_step())
    assert torch.equal(torch.get_rng_state(), state)
    assert have_equal_state(first, second)
    assert hash_tensors(first.module.state_dict()) == hash_tensors(second.module.state_dict())
    assert not have_equal_state(first, other)


@pytest.mark.medium
def test_threads_do_not_disturb_each_other() -> None:
    alone = Learner(DropoutNet(), DATA, batch_size=16)
    alone.train(20)
    learners = [Learner(DropoutNet(), DATA, batch_size=16) for _ in range(4)]
    threads = [threading.Thread(target=learner.train, args=(20,)) for learner in learners]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert all(have_equal_state(learner, alone) for learner in learners)


def make_data_source(kind: str) -> Any:
    data = TensorDataset(*DATA)
    match kind:
        case "tensors":
            return DATA
        case "loader":
            return DataLoader(data, 16, shuffle=True)
        case "own generator":
            return DataLoader(data, 16, shuffle=True, generator=torch.Generator())
        case _:
            return [(DATA[0][i : i + 16], DATA[1][i : i + 16]) for i in range(0, 190, 16)]


@pytest.mark.sweep(quick=0, ci=4)
@pytest.mark.parametrize("kind", ["tensors", "loader", "own generator", "list"])
@pytest.mark.parametrize("steps", weekly_except([0, 1, 5, 12, 13, 29], [0, 13]))
def test_a_restarted_node_goes_on_bit_by_bit(kind: str, steps: int) -> None:
    def make_learner() -> Learner:
        return Learner(DropoutNet(), make_data_source(kind), batch_size=16, momentum=0.9, lr=0.1)

    def take_steps(learner: Learner, count: int) -> None:
        for _ in range(count):
            learner.apply(learner.half_step())
            learner.step(learner.gradient())

    uninterrupted = make_learner()
    take_steps(uninterrupted, steps)
    saved = uninterrupted.state()
    take_steps(uninterrupted, 9)
    resumed = make_learner()
    resumed.load_state(saved)
    take_steps(resumed, 9)
    assert have_equal_state(uninterrupted, resumed)
    assert isinstance(saved["epoch"], int)


def test_epochs_differ_and_show_all_samples() -> None:
    learner = Learner(make_model("softmax", (6,), 3), DATA, batch_size=50)
    epochs = [torch.cat([learner.batch()[0] for _ in range(4)]) for _ in range(2)]
    assert not torch.equal(*epochs)
    assert torch.equal(*(epoch.sort(dim=0).values for epoch in epochs))
    loaded = Learner(make_model("softmax", (6,), 3), DataLoader(TensorDataset(*DATA), 50, shuffle=True))
    assert not torch.equal(loaded.batch()[0], [loaded.batch()[0] for _ in range(4)][-1])


def test_fewer_samples_than_a_batch() -> None:
    learner = make_mlp_learner(data=(DATA[0][:3], DATA[1][:3]))
    assert len(learner.batch()[0]) == 3
    assert learner.train(2).samples == 6


@pytest.mark.parametrize("bad", [float("nan"), float("inf")])
def test_a_batch_that_is_not_finite_is_no_step(bad: float) -> None:
    learner = Learner(DropoutNet(), DATA, batch_size=16, momentum=0.9)
    learner.apply(learner.half_step())
    x, y = learner.batch()
    before = learner.state()
    assert not learner.gradient(x * bad, y).isfinite().all()
    assert torch.equal(learner.half_step(x * bad, y), learner.model.get())
    learner.batch_attack = lambda batch: (batch[0] * bad, batch[1])
    trained = learner.train(3)
    assert not trained.update.any()
    assert (trained.samples, trained.metrics) == (0, {"skipped": 3.0})
    after = learner.state()
    assert after["skipped"] == 4
    for name, value in before.items():
        if isinstance(value, Tensor):
            assert torch.equal(value, after[name]), name  # type: ignore[arg-type]


@pytest.mark.parametrize("dtype", [torch.float32, torch.float16])
@pytest.mark.parametrize("own", [False, True])
def test_a_step_out_of_the_dtypes_range_is_no_step(dtype: torch.dtype, own: bool) -> None:
    lr = torch.finfo(dtype).max
    optimizer = (lambda parameters: torch.optim.SGD(parameters, lr=lr)) if own else None
    model = make_model("mlp", (6,), 3).to(dtype)
    learner = Learner(model, (DATA[0].to(dtype) * 1000, DATA[1]), lr=lr, momentum=0.9, optimizer=optimizer)
    before = learner.model.get().clone()
    assert torch.equal(learner.half_step(), before)
    assert learner.mean is None
    trained = learner.train(3)
    assert torch.equal(learner.model.get(), before)
    assert not trained.update.any()
    assert (trained.samples, trained.metrics) == (0, {"skipped": 3.0})
    assert learner.skipped == 4


def test_a_state_that_does_not_fit_leaves_a_node_as_it_was() -> None:
    node = LearnerNode(make_mlp_learner(), server_momentum=0.5)
    node.apply_server_update(torch.ones(len(node.learner.model)))
    before = node.state()
    for change in ({"position": 10**6}, {"server_velocity": torch.ones(2)}, {"vector": torch.ones(2)}):
        with pytest.raises((DataError, ModelError)):
            node.load_state({**before, "server_velocity": before["server_velocity"] * 2, **change})
        after = node.state()
        assert after.keys() == before.keys()
        assert all(torch.equal(torch.as_tensor(after[name]), torch.as_tensor(before[name])) for name in before)


def test_aggregates_that_are_not_finite_or_do_not_fit_change_nothing() -> None:
    learner = make_mlp_learner(momentum=0.9)
    learner.step(learner.gradient())
    before = learner.state()
    for bad in (torch.full((len(learner.model),), float("nan")), torch.full((len(learner.model),), 3e38) * 2):
        for method in (learner.step, learner.apply):
            with pytest.raises(NonFiniteRows):
                method(bad)
    for short in (torch.zeros(1), torch.zeros(len(learner.model) - 1)):
        for method in (learner.step, learner.apply):
            with pytest.raises(ModelError, match="numbers"):
                method(short)
    after = learner.state()
    assert all(torch.equal(torch.as_tensor(before[k]), torch.as_tensor(after[k])) for k in before)


@pytest.mark.parametrize("momentum", [0.0, 0.9])
def test_server_and_workers_stay_equal(momentum: float) -> None:
    workers = [make_mlp_learner(lr=0.1, momentum=momentum, seed=seed) for seed in range(3)]
    server, step, velocity = make_mlp_learner().model, OptimizerStep(0.1, momentum), None
    for _ in range(5):
        aggregate = torch.stack([worker.gradient() for worker in workers]).mean(0)
        for worker in workers:
            worker.step(aggregate)
        new, velocity = step(server.get(), aggregate, velocity)
        server.set(new)
    assert {worker.model.digest() for worker in workers} == {server.digest()}


def test_every_product_is_rounded_by_itself() -> None:
    x, gradient, velocity = (
        value.numpy() for value in torch.randn(3, 1003, generator=torch.Generator().manual_seed(0))
    )
    lr, momentum, rest = (np.float32(value) for value in (0.1, 0.9, 1 - 0.9))
    step, tensors = OptimizerStep(0.1, 0.9), [torch.from_numpy(value) for value in (x, gradient, velocity)]
    for (new, new_velocity), v in (
        (step(*tensors), velocity * momentum + gradient),
        (step.take_half_step(*tensors), velocity * momentum + gradient * rest),
    ):
        assert new_velocity is not None
        np.testing.assert_array_equal(new_velocity.numpy(), v)
        np.testing.assert_array_equal(new.numpy(), x - v * lr)


def test_buffers_and_frozen_parameters_have_no_gradient() -> None:
    learner = Learner(DropoutNet(), DATA, batch_size=16, buffers="mix", weight_decay=0.1, prox_mu=0.1)
    frozen = learner.module.layers[0].bias.clone()  # type: ignore[index, union-attr]
    gradient = learner.gradient()
    assert not gradient[~learner.model.trainable].any()
    assert gradient[learner.model.trainable].any()
    learner.train(5)
    assert torch.equal(learner.module.layers[0].bias, frozen)  # type: ignore[index, union-attr]
    with_torch = Learner(DropoutNet(), DATA, optimizer=lambda p: torch.optim.SGD(p, lr=0.1), buffers="mix")
    assert with_torch.train(3).update[with_torch.model.trainable].any()


@pytest.mark.medium
def test_a_lightning_module_brings_its_own_loss_optimiser_and_numbers() -> None:
    learner = Learner(LightningStyleNet(), DataLoader(TensorDataset(*DATA), 16, shuffle=True))
    first = learner.train(1)
    assert first.metrics["twice"] == pytest.approx(2 * first.metrics["loss"])
    assert first.update.abs().max() == pytest.approx(0.01, rel=1e-3)  # Adam's first step
    learner.train(100)
    assert learner.evaluate(DataLoader(TensorDataset(SPLIT.test_x, SPLIT.test_y), 30))["accuracy"] > 0.9


def test_a_step_that_skips_is_counted() -> None:
    module = LightningStyleNet()
    module.training_step = lambda batch: None  # type: ignore[method-assign, assignment, misc]
    learner = Learner(module, DATA)
    assert learner.train(2).metrics == {"skipped": 2.0}
    assert not learner.gradient().any()


def test_optimisers_that_are_not_simple_are_refused() -> None:
    module = LightningStyleNet()
    optimizer = torch.optim.SGD(module.parameters(), lr=0.1)
    schedule = torch.optim.lr_scheduler.StepLR(optimizer, 1)
    for configuration in ([optimizer], {"optimizer": optimizer}, ([optimizer], [])):
        module.optimizer_config = configuration
        Learner(module, DATA).train(1)
    for configuration in (
        ([optimizer], [schedule]),
        {"optimizer": optimizer, "lr_scheduler": schedule},
        [optimizer, optimizer],
    ):
        module.optimizer_config = configuration
        with pytest.raises(ModelError, match="one optimizer and no schedule"):
            Learner(module, DATA).train(1)


def test_a_poisoned_node_trains_on_the_attacked_batch() -> None:
    before = DATA[1].clone()
    honest, poisoned = make_mlp_learner(), make_mlp_learner(batch_attack=lambda batch: (batch[0], 2 - batch[1]))
    (x, y), (x2, y2) = honest.batch(), poisoned.batch()
    assert torch.equal(x, x2)
    assert torch.equal(2 - y, y2)
    poisoned.train(3)
    assert torch.equal(DATA[1], before)


def test_loss_at_another_vector_leaves_the_model_unchanged() -> None:
    learner = Learner(DropoutNet(), DATA, batch_size=16)
    x, y = learner.batch()
    before = hash_tensors(learner.module.state_dict())
    learner.module.train()
    assert learner.loss(x, y, at=torch.zeros(len(learner.model))) == pytest.approx(1.0986, abs=1e-4)
    assert hash_tensors(learner.module.state_dict()) == before
    assert learner.module.training


def test_evaluation_without_labels_or_samples() -> None:
    learner = Learner(nn.Linear(6, 1), (DATA[0], DATA[0][:, :1]), loss=nn.MSELoss())
    assert learner.evaluate((DATA[0], DATA[0][:, :1])).keys() == {"loss"}
    metrics = make_mlp_learner().evaluate((DATA[0][:0], DATA[1][:0]))
    assert all(value != value for value in metrics.values())
    big = (DATA[0].repeat(12, 1), DATA[1].repeat(12))
    assert make_mlp_learner().evaluate(big)["loss"] == pytest.approx(
        make_mlp_learner().evaluate(DATA)["loss"], rel=1e-5
    )


@pytest.mark.sweep(quick=4)
@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"velocitty": 1}, "unknown velocitty"),
        ({"epoch": None}, "missing or unknown epoch"),
        ({"epoch": torch.tensor(1)}, "epoch does not fit"),
        ({"vector": torch.zeros(3)}, r"vector .* torch.float32 of \(3,\)"),
        ({"mean": torch.zeros(3)}, "mean does not fit"),
        ({"velocity": 3}, "velocity does not fit"),
        ({"buffer/layers.1.running_mean": torch.zeros(8).double()}, "running_mean does not fit"),
    ],
)
def test_states_that_do_not_fit_change_nothing(change: dict[str, Any], message: str) -> None:
    learner = Learner(DropoutNet(), DATA, batch_size=16)
    learner.train(2)
    before = hash_tensors(learner.module.state_dict())
    state = {
        key: value for key, value in {**Learner(DropoutNet(), DATA).state(), **change}.items() if value is not None
    }
    with pytest.raises(ModelError, match=message):
        learner.load_state(state)
    assert hash_tensors(learner.module.state_dict()) == before


@pytest.mark.parametrize("kind", ["tensors", "loader"])
def test_a_position_past_the_data_is_refused(kind: str) -> None:
    learner = Learner(DropoutNet(), make_data_source(kind), batch_size=16)
    with pytest.raises(DataError, match=r"batches, not 99"):
        learner.load_state({**learner.state(), "position": 99})


@pytest.mark.parametrize(
    ("options", "error", "message"),
    [
        ({"lr": 0.0}, SpecError, r"lr .*> 0, got 0.0"),
        ({"lr": float("nan")}, SpecError, "got nan"),
        ({"momentum": 1.0}, SpecError, r"momentum.*>= 0.*< 1"),
        ({"weight_decay": -1.0}, SpecError, r"weight_decay.*>= 0"),
        ({"prox_mu": float("inf")}, SpecError, "prox_mu"),
        ({"local_steps": 0}, SpecError, r"local_steps.*>= 1"),
        ({"data": (DATA[0], DATA[1][:5])}, DataError, "as many samples as labels"),
        ({"data": (DATA[0][:0], DATA[1][:0])}, DataError, "got 0 and 0"),
        ({"data": 5}, DataError, "two tensors"),
    ],
)
def test_invalid_arguments_raise_clear_errors(options: dict[str, Any], error: type[Exception], message: str) -> None:
    with pytest.raises(error, match=message):
        make_mlp_learner(**options)


def test_models_and_loaders_that_cannot_be_trained() -> None:
    with pytest.raises(ModelError, match="Linear are frozen"):
        Learner(nn.Linear(6, 3).requires_grad_(False), DATA)
    with pytest.raises(ModelError, match="no parameters"):
        Learner(nn.Identity(), DATA)
    with pytest.raises(DataError, match=r"no batch.*epoch 0"):
        Learner(nn.Linear(6, 3), []).batch()
    once = Learner(nn.Linear(6, 3), iter([DATA]))
    once.batch()
    with pytest.raises(DataError, match=r"no batch.*epoch 1"):
        once.batch()
    with pytest.raises(ModelError, match=r"\(x, y\), got dict"):
        Learner(nn.Linear(6, 3), [{"x": DATA[0]}]).gradient()
    with pytest.raises(ModelError, match="must be one number"):
        Learner(nn.Linear(6, 3), DATA, loss=nn.CrossEntropyLoss(reduction="none")).gradient()
