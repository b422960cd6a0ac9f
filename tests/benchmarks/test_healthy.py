"""Healthy federations learn under `Robust` about as fast as under Flower's own strategy."""

import random
from dataclasses import replace

import numpy as np
import pytest
import torch
from torch.nn import functional

from benchmarks.accuracy.healthy import PLAIN, train_variant
from benchmarks.accuracy.healthy_sites import Federation, Settings, make_model, train_batch


@pytest.fixture(autouse=True)
def preserved_random_state():
    state = random.getstate()
    yield
    random.setstate(state)


@pytest.mark.sweep(quick=0, ci=3)
@pytest.mark.parametrize(
    ("settings", "variant"),
    [
        (Settings(sites=5, size_ratio=30), "validation"),
        (Settings(sites=7, event="leave", event_share=0.6), "validation"),
        (Settings(sites=5, event="restart", event_share=0.6), "validation"),
        (Settings(sites=7, missing=0.4, strategy="FedAvgM"), "validation"),
        (Settings(sites=5, size_ratio=10, has_batch_norm=True, is_pretrained=True), "validation"),
        (Settings(sites=5, size_ratio=30, has_batch_norm=True), "latest sizes"),
    ],
    ids=["unequal", "most leave", "most restart", "dropouts", "fine-tuning", "latest sizes"],
)
def test_a_short_training_ends_near_flowers_strategy(settings, variant):
    settings = replace(settings, data="digits", rounds=16)
    _, plain = train_variant(Federation(settings), PLAIN)
    _, robust = train_variant(Federation(settings), variant)
    assert plain > 75
    assert robust > plain - 4


def test_the_training_with_batch_norm_equals_torchs():
    generator = np.random.default_rng(0)
    model = make_model(5, True, generator)
    x = generator.normal(size=(8, 5)).astype(np.float32)
    tensors = [torch.tensor(array, requires_grad="running" not in name) for name, array in model.items()]
    weight, bias, head, head_bias, mean, variance = tensors
    hidden = functional.batch_norm(torch.tensor(x) @ weight, mean, variance, bias=bias, training=True).relu()
    functional.cross_entropy(hidden @ head + head_bias, torch.arange(8)).backward()
    train_batch(model, x, np.arange(8), lr=1.0)
    for array, tensor in zip(model.values(), tensors, strict=True):
        expected = tensor if tensor.grad is None else tensor - tensor.grad
        np.testing.assert_allclose(array, expected.detach(), atol=1e-5)
