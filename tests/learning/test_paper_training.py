"""The networks, optimisers, inputs and data sets with which papers train."""

import gzip
import pickle
import struct
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from torch import nn

from byzflow.errors import DataError, ModelError, SpecError
from byzflow.learning import datasets
from byzflow.learning.learner import Learner
from byzflow.learning.model_files.layers import build_layers, describe_layers
from byzflow.learning.models import make_model
from byzflow.learning.optimizer import OptimizerStep
from byzflow.learning.steps.metrics import evaluate
from byzflow.learning.steps.training import can_draw_random_numbers
from byzflow.learning.transforms import Augmentation, compute_moments, standardize

MNIST_SHAPE, CIFAR_SHAPE = (1, 28, 28), (3, 32, 32)


def draw_normal(*shape: int, seed: int = 0) -> torch.Tensor:
    return torch.randn(*shape, generator=torch.Generator().manual_seed(seed))


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize(
    ("name", "shape", "parameters"),
    [
        ("fc_mnist", MNIST_SHAPE, 79_510),
        ("cnn_mnist", MNIST_SHAPE, 431_080),
        ("cnn_cifar", CIFAR_SHAPE, 2_324_630),
        ("cnn_dropout", MNIST_SHAPE, 1_199_882),
        ("resnet20", CIFAR_SHAPE, 269_722),
        pytest.param("resnet18", CIFAR_SHAPE, 11_173_962, marks=pytest.mark.slow),
    ],
)
def test_a_network_has_its_published_size_and_loads_without_code(name: str, shape: Any, parameters: int) -> None:
    module = make_model(name, shape, 10).eval()
    assert sum(parameter.numel() for parameter in module.parameters()) == parameters
    assert can_draw_random_numbers(module) == (name == "cnn_dropout")
    loaded = build_layers(describe_layers(module)).eval()
    loaded.load_state_dict(module.state_dict(), assign=True)
    x = draw_normal(2, *shape)
    assert torch.equal(loaded(x), module(x))


@pytest.mark.sweep(quick=2)
@pytest.mark.parametrize(("name", "side"), [("cnn_mnist", 16), ("cnn_cifar", 8), ("cnn_dropout", 6), ("resnet20", 5)])
def test_a_network_trains_on_its_smallest_images(name: str, side: int) -> None:
    shape = (2, side, side + 3)
    learner = Learner(make_model(name, shape, 3), (draw_normal(1, *shape), torch.tensor([1])))
    assert learner.gradient().isfinite().all()
    with pytest.raises(ModelError, match=f"{side} x {side}"):
        make_model(name, (2, side - 1, side), 3)


def test_cnn_mnist_has_the_gradients_and_metrics_of_the_plain_network() -> None:
    plain = nn.Sequential(
        nn.Conv2d(1, 20, 5), nn.ReLU(), nn.MaxPool2d(2), nn.Conv2d(20, 50, 5), nn.ReLU(), nn.MaxPool2d(2),
        nn.Flatten(), nn.Linear(800, 500), nn.ReLU(), nn.Linear(500, 10),
    )  # fmt: skip
    data = draw_normal(70, *MNIST_SHAPE), torch.arange(70) % 10
    ours, theirs = (Learner(module, data, batch_size=4) for module in (make_model("cnn_mnist", MNIST_SHAPE, 10), plain))
    theirs.apply(ours.model.get())
    torch.testing.assert_close(ours.gradient(), theirs.gradient())
    assert evaluate(ours.module, data, brief=True) == pytest.approx(evaluate(plain, data, brief=True), rel=1e-5)


@pytest.mark.parametrize(("name", "reference"), [("adam", torch.optim.Adam), ("adamw", torch.optim.AdamW)])
def test_adam_takes_the_steps_of_torch(name: str, reference: Any) -> None:
    x, velocity = draw_normal(20), None
    parameter = nn.Parameter(x.clone())
    optimizer = reference([parameter], lr=0.01, betas=(0.8, 0.999), weight_decay=0.3)
    step = OptimizerStep(0.01, 0.8, 0.3, optimizer=name)
    for seed in range(30):
        parameter.grad = draw_normal(20, seed=seed)
        x, velocity = step(x, parameter.grad, velocity)
        optimizer.step()
    torch.testing.assert_close(x, parameter.detach())


def test_adam_keeps_a_finite_state_after_a_huge_gradient_and_leaves_frozen_weights() -> None:
    step, frozen = OptimizerStep(0.1, 0.9, 0.5, optimizer="adamw"), torch.tensor([False, True])
    x, velocity = step(torch.ones(2), torch.tensor([1e30, 0.0]), frozen=frozen)
    assert x.isfinite().all()
    assert velocity.isfinite().all()
    assert x[1] == 1
    with pytest.raises(SpecError, match="rmsprop"):
        OptimizerStep(optimizer="rmsprop")


@pytest.mark.parametrize("in_gossip", [False, True])
def test_a_learner_with_adam_and_crops_continues_from_its_state(in_gossip: bool) -> None:
    def make_learner(optimizer: str | None = "adam") -> Learner:
        data = draw_normal(8, 1, 6, 6), torch.arange(8) % 2
        augment = Augmentation(True, True, torch.zeros(1, 1, 1))
        module = make_model("mlp", (1, 6, 6), 2)
        return Learner(module, data, batch_size=4, momentum=0.9, optimizer=optimizer, augment=augment)

    def take_steps(learner: Learner) -> None:
        for _ in range(3):
            learner.apply(learner.half_step()) if in_gossip else learner.step(learner.gradient())

    first, second = make_learner(), make_learner()
    take_steps(first)
    second.load_state(first.state())
    take_steps(first)
    take_steps(second)
    assert torch.equal(first.model.get(), second.model.get())
    with pytest.raises(ModelError, match="velocity"):
        make_learner(None).load_state(first.state())


def test_each_channel_is_standardised_and_a_constant_one_becomes_zero() -> None:
    x = draw_normal(50, 3, 4, 4) * torch.tensor([2.0, 0.1, 0.0]).view(3, 1, 1) + 5
    before = x.clone()
    scaled = standardize(x, compute_moments(x))
    assert scaled.mean((0, 2, 3)).tolist() == pytest.approx([0, 0, 0], abs=1e-4)
    assert scaled.std((0, 2, 3), correction=0).tolist() == pytest.approx([1, 1, 0], abs=1e-4)
    assert torch.equal(x, before)
    with pytest.raises(DataError, match="3 channels, got 2"):
        standardize(x, ((0.0, 0.0), (1.0,)))


def test_crops_are_all_shifts_of_up_to_four_pixels_and_half_of_the_images_are_flipped() -> None:
    x = torch.ones(1500, 1, 11, 11)
    x[:, 0, 5, 5] = 2
    generator = torch.Generator().manual_seed(0)
    crops = Augmentation(True, False, torch.full((1, 1, 1), -3.0))(x, generator)
    centres = {tuple(place) for place in (crops[:, 0] == 2).nonzero()[:, 1:].tolist()}
    assert centres == {(row, column) for row in range(1, 10) for column in range(1, 10)}
    assert crops.unique().tolist() == [-3, 1, 2]
    x[:, 0, 0, 0] = 7
    flips = Augmentation(False, True, torch.zeros(1, 1, 1))(x, generator)
    is_flipped = flips[:, 0, 0, -1] == 7
    assert 0.45 < is_flipped.float().mean() < 0.55
    assert torch.equal(flips[~is_flipped], x[~is_flipped])


def write_emnist(folder: Path, split: str, labels: list[int]) -> None:
    """Write images whose first row is white when they are upright."""
    folder.mkdir(parents=True, exist_ok=True)
    stored = np.zeros((len(labels), 28, 28), np.uint8)
    stored[:, :, 0] = 255
    for name in ("train", "test"):
        images = struct.pack(">4I", 2051, len(labels), 28, 28) + stored.tobytes()
        (folder / f"emnist-{split}-{name}-images-idx3-ubyte.gz").write_bytes(gzip.compress(images))
        header = struct.pack(">2I", 2049, len(labels))
        (folder / f"emnist-{split}-{name}-labels-idx1-ubyte").write_bytes(header + bytes(labels))


@pytest.mark.parametrize(
    ("name", "split", "labels", "classes"),
    [("emnist", "balanced", [0, 46], 47), ("emnist_letters", "letters", [1, 26], 26)],
)
def test_emnist_is_upright_and_counts_from_zero(tmp_path: Path, name, split, labels, classes) -> None:
    with pytest.raises(DataError, match=f"no emnist-{split}-train-images"):
        datasets.load(name, tmp_path)
    write_emnist(tmp_path / "EMNIST" / "raw", split, labels)
    data = datasets.load(name, tmp_path)
    assert (data.classes, data.shape, data.test_y.tolist()) == (classes, MNIST_SHAPE, [0, classes - 1])
    assert data.train_x[0, 0, 0].sum() == data.train_x[0].sum() == 28
    write_emnist(tmp_path / "EMNIST" / "raw", split, [labels[0], labels[1] + 1])
    with pytest.raises(DataError, match=f"label {labels[1] + 1}"):
        datasets.load(name, tmp_path)


@pytest.mark.parametrize("version", ["binary", "python"])
def test_cifar100_has_its_fine_labels(tmp_path: Path, version: str) -> None:
    pixels = np.random.default_rng(0).integers(0, 256, (2, 3072), np.uint8)
    folder = tmp_path / f"cifar-100-{version}"
    folder.mkdir()

    def write_cifar100(fine: list[int]) -> None:
        for name in ("train", "test"):
            if version == "binary":
                (folder / f"{name}.bin").write_bytes(np.column_stack([[19, 3], fine, pixels]).astype("u1").tobytes())
            else:
                batch = {b"coarse_labels": [19, 3], b"fine_labels": fine, b"data": pixels}
                (folder / name).write_bytes(pickle.dumps(batch, 2))

    with pytest.raises(DataError, match=r"no train\.bin"):
        datasets.load("cifar100", tmp_path)
    write_cifar100([99, 0])
    data = datasets.load("cifar-100", tmp_path)
    assert (data.classes, data.shape, data.train_y.tolist()) == (100, CIFAR_SHAPE, [99, 0])
    assert np.array_equal((data.test_x * 255).round().flatten(1).numpy(), pixels)
    write_cifar100([100, 0])
    with pytest.raises(DataError, match="0 to 99"):
        datasets.load("cifar100", tmp_path)


@pytest.mark.parametrize("device", ["cpu", "meta"])
def test_only_a_cpu_gets_images_with_channels_last(device):
    first_layer = make_model("resnet20", (3, 32, 32), 10)[0]
    images = first_layer(torch.zeros(2, 3, 32, 32, device=device))
    assert images.is_contiguous(memory_format=torch.channels_last) == (device == "cpu")
