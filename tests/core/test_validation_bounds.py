"""The arguments that `ValidationLoss` refuses, and how many samples it reads and keeps."""

from itertools import repeat

import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy

from byzflow import ValidationLoss
from byzflow.aggregation.validation import data as validation_data
from byzflow.errors import ArgumentError, DataError, ModelError, SpecError

MODEL = nn.Linear(1, 12)
BATCH = (torch.arange(4.0)[:, None], torch.arange(4) % 2)


def make_loss(**change):
    return ValidationLoss(**{"model": MODEL, "data": BATCH, "criterion": cross_entropy} | change)


class ManualModule(nn.Linear):
    automatic_optimization = False


@pytest.mark.parametrize(
    ("change", "error", "reason"),
    [
        ({"model": nn.ReLU()}, ArgumentError, "with weights"),
        ({"criterion": "cross_entropy"}, ArgumentError, "criterion must"),
        ({"model": ManualModule(1, 2), "criterion": None}, SpecError, "manual optimization"),
        *(({"max_samples": value}, SpecError, "max_samples must") for value in (0, True, 1.0)),
        ({"data": 1}, ArgumentError, "got int"),
        ({"data": iter(())}, DataError, "empty"),
        ({"data": [tuple(part[:0] for part in BATCH)]}, DataError, "empty"),
        ({"data": (torch.ones(()), torch.ones(()))}, DataError, "one row for each"),
        ({"data": [("text", "label")]}, ArgumentError, "batches of tensors"),
    ],
)
def test_a_wrong_argument_is_named(change, error, reason):
    with pytest.raises(error, match=reason):
        make_loss(**change)


def test_one_sample_and_a_criterion_are_enough():
    assert "1 samples" in repr(make_loss(model=ManualModule(1, 2), max_samples=1))


def test_weights_are_a_model_whose_single_numbers_may_have_any_shape():
    loss = make_loss(model=nn.Sequential(nn.PReLU(), MODEL))
    assert loss({"0.weight": torch.tensor(1.0)}) == loss({"0.weight": torch.ones(1)})
    with pytest.raises(ModelError, match="shape"):
        loss({"1.bias": torch.ones(1, 12)})
    for weights in ({}, torch.ones(3)):
        with pytest.raises(ArgumentError, match="state dict"):
            loss(weights)


def test_an_endless_stream_is_read_up_to_a_limit(monkeypatch):
    monkeypatch.setattr(validation_data, "MAX_READ_SAMPLES", 40)
    batches = repeat(BATCH, 1000)
    assert "8 samples" in repr(make_loss(data=batches, max_samples=8))
    assert len(list(batches)) == 1000 - 10


@pytest.mark.parametrize(("rare_classes", "are_kept"), [(2, True), (3, False)])
def test_rare_classes_take_at_most_a_quarter_of_the_samples(rare_classes, are_kept):
    labels = torch.zeros(200, dtype=torch.int64)
    labels[:rare_classes] = 1 + torch.arange(rare_classes)
    kept = torch.cat([y for _, y in make_loss(data=(torch.randn(200, 1), labels), max_samples=8)._batches])
    assert len(kept) == 8
    assert (kept.count_nonzero() == rare_classes) == are_kept
