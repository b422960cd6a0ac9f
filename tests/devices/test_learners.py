"""A learner on a GPU equals the same learner on the CPU, wherever its data are."""

from collections import OrderedDict, namedtuple
from contextlib import nullcontext
from dataclasses import dataclass

import pytest
import torch
from torch import nn
from torch.nn.utils.rnn import pack_sequence
from torch.utils.data import DataLoader, TensorDataset

from byzflow.common.randomness import seed_global_rngs
from byzflow.errors import ModelError, SpecError
from byzflow.federation import Federation, LearnerNode
from byzflow.learning import load, make_model, partition
from byzflow.learning.datasets import Split
from byzflow.learning.learner import Learner
from byzflow.learning.steps.placement import move_batch
from byzflow.learning.task import Task
from tests.devices.cpu_comparison import GPU, LstmClassifier, assert_close, needs_simulation, refuse_float64
from tests.second_device import DEVICE

X = torch.randn(40, 6, generator=torch.Generator().manual_seed(0))
Y = X[:, :3].argmax(1)


def make_network(outputs=3):
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(6, 8, bias=False), nn.BatchNorm1d(8), nn.ReLU(), nn.Linear(8, outputs))


def run_each_kind_of_step(node):
    """Return the results of all kinds of step."""
    results = [node.honest_gradient_for_next_batch(), node.honest_gradient(X, Y), node.half_step(), node.local_update()]
    node.apply_server_gradient(results[0].cpu())
    node.apply_server_update(results[3].cpu())
    return [*results, node.loss_of(results[2].cpu()), node.evaluate(), node.evaluate_site(), node.state()]


SETTINGS = {
    "plain": {},
    "class weights": {"task": Task(class_weights=(1.0, 2.0, 5.0))},
    "momenta": {"momentum": 0.9, "worker_momentum": 0.5, "server_momentum": 0.5, "weight_decay": 0.1, "prox_mu": 0.1},
    "mixed buffers": {"buffers": "mix"},
    "optimizer": {"optimizer": lambda parameters: torch.optim.SGD(parameters, 0.1, 0.9)},
    "attack on data": {"batch_attack": lambda batch: (batch[0] + torch.randn(6).to(batch[0]), 2 - batch[1])},
}


@pytest.mark.parametrize("settings", SETTINGS)
@pytest.mark.parametrize(
    ("model", "x", "y"), [(GPU, "cpu", "cpu"), (GPU, GPU, GPU), (GPU, GPU, "cpu"), ("cpu", GPU, GPU)]
)
def test_model_and_data_may_be_on_either_device(settings, model, x, y):
    def make_node(model, x, y):
        data = X.to(x), Y.to(y)
        tests = {"test": data, "validation": data, "site_test": data, "aim": data}
        return LearnerNode(make_network().to(model), data, batch_size=16, **tests, **SETTINGS[settings])

    results = run_each_kind_of_step(make_node(model, x, y))
    assert results[0].device == torch.device(model)
    assert_close(results, run_each_kind_of_step(make_node("cpu", "cpu", "cpu")))


@pytest.mark.parametrize("settings", ["momenta", "optimizer"])
def test_an_lstm_may_flatten_its_weights(settings):
    def train_lstm(device):
        tests = dict.fromkeys(("test", "validation", "site_test"), (X, Y))
        return run_each_kind_of_step(
            LearnerNode(LstmClassifier(), (X, Y), device=device, **tests, **SETTINGS[settings])
        )

    assert_close(train_lstm(DEVICE), train_lstm("cpu"))


@needs_simulation
def test_a_training_on_the_cpu_neither_starts_nor_seeds_the_gpu():
    with getattr(torch, DEVICE).before_start() as gpu:
        torch.manual_seed(7)
        models = [nn.Sequential(make_model("mlp", (6,), 3), nn.Dropout()) for _ in range(3)]
        nodes = [LearnerNode(model, DataLoader(TensorDataset(X, Y), 8, True), test=(X, Y)) for model in models]
        Federation(nodes, "star", "median", f=1).train(rounds=1)
        assert not gpu.is_initialized()
    assert gpu.last_seed == 7


@needs_simulation
def test_a_gpu_that_starts_in_a_seeded_block_has_that_seed_only_there():
    with getattr(torch, DEVICE).before_start() as gpu:
        torch.manual_seed(7)
        with seed_global_rngs(3):
            X.to(GPU)
            assert gpu.last_seed == 3
        assert gpu.last_seed == 7


class DictBatchModule(nn.Module):
    """A module with the methods of a LightningModule, for batches that are mappings."""

    def __init__(self):
        super().__init__()
        self.network = make_network()

    def training_step(self, batch, index):
        return nn.functional.cross_entropy(self.network(batch["inputs"][0]), batch["label"])

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.1)


def test_batches_of_loaders_are_moved():
    def train_from_loaders(device):
        pairs = DataLoader(TensorDataset(X, Y), 8, shuffle=True)
        records = DataLoader([{"inputs": [x], "label": y, "name": "a"} for x, y in zip(X, Y, strict=True)], 8, True)
        node = LearnerNode(make_network(), pairs, test=DataLoader(TensorDataset(X, Y), 8), device=device)
        return run_each_kind_of_step(node), Learner(DictBatchModule(), records, device=device).train(7).update

    results = train_from_loaders("auto")
    assert results[1].device == GPU
    assert_close(results, train_from_loaders(None))


def test_containers_keep_their_type_and_are_not_modified():
    @dataclass(frozen=True)
    class Sample:
        x: torch.Tensor
        name: str

    batch = OrderedDict(a=namedtuple("Pair", "x y")(X, [Y, None]), b=Sample(X, "b"), c=pack_sequence([X, X[:2]]))
    moved = move_batch(batch, GPU)
    assert [type(part) for part in (moved, *moved.values())] == [type(part) for part in (batch, *batch.values())]
    assert {part.device for part in (moved["a"].x, moved["a"].y[0], moved["b"].x, moved["c"].data)} == {GPU}
    assert moved["c"].batch_sizes.is_cpu
    assert batch["b"].x is batch["a"].x is X
    assert move_batch(batch, torch.device("cpu")) is batch


def test_a_module_may_move_its_outputs_itself():
    module = make_network().to(GPU)
    module.register_forward_hook(lambda module, inputs, outputs: outputs.cpu())
    node, cpu_node = LearnerNode(module, (X, Y), test=(X, Y)), LearnerNode(make_network(), (X, Y), test=(X, Y))
    assert_close([node.local_update(), node.evaluate()], [cpu_node.local_update(), cpu_node.evaluate()])


def test_dropout_repeats_and_leaves_the_global_generators():
    def compute_gradient():
        return Learner(nn.Sequential(network, nn.Dropout()), (X, Y), device=DEVICE).gradient().cpu()

    network = make_network()
    before = getattr(torch, DEVICE).get_rng_state(GPU)
    assert torch.equal(compute_gradient(), compute_gradient())
    assert torch.equal(getattr(torch, DEVICE).get_rng_state(GPU), before)


@needs_simulation
@pytest.mark.filterwarnings("ignore:An output with one or more elements")  # of mse_loss on the simulated device
def test_a_device_without_float64():
    def train_on_float64_targets(device):
        data = X, X[:, 0].double()
        node = LearnerNode(make_network(1), data, test=data, task=Task(regression=True), device=device)
        return node.local_update(), node.evaluate()

    with refuse_float64():
        assert_close(train_on_float64_targets(DEVICE), train_on_float64_targets("cpu"))
        with pytest.raises(ModelError, match=r"0\.weight is float64"):
            Learner(make_network().double(), (X, Y), device=DEVICE)


def test_data_and_first_weights_do_not_depend_on_the_default_device():
    def train_in_context(context):
        with context:
            split, module = load("synthetic", train=60, test=20), make_model("mlp", (32,), 10)
            part = partition("dirichlet", split.train_y.to(torch.get_default_device()), 2)[0]
            split = Split.of(*(torch.as_tensor(array) for array in (split.train_x, split.train_y) * 2))
            task = Task(class_weights=(1.0, 2.0) * 5)
            node = LearnerNode(module, (split.train_x, split.train_y), batch_size=8, test=split, task=task)
            return node.local_update(), node.evaluate(), part.tolist()

    results = train_in_context(GPU)
    assert results[0].device == GPU
    assert_close(results, train_in_context(nullcontext()))


def test_a_device_that_cannot_be_used_is_an_error():
    with pytest.raises(SpecError, match=f"{DEVICE}:99"):
        LearnerNode(make_network(), (X, Y), device=f"{DEVICE}:99")
    with pytest.raises(SpecError, match="device="):
        LearnerNode(Learner(make_network(), (X, Y)), device=DEVICE)
