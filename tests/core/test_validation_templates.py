"""`ValidationLoss` accepts the models and datasets that an app has before its first round."""

import pytest
import torch
from torch import nn
from torch.utils.data import Dataset, Subset

from byzflow import ValidationLoss


def test_a_zero_model_may_have_unscaled_inputs():
    model = nn.Linear(8, 1, bias=False)
    nn.init.zeros_(model.weight)
    loss = ValidationLoss(model, (torch.full((200, 8), 1e4), torch.ones(200, 1)), nn.PoissonNLLLoss())
    assert loss(model) == pytest.approx(1)


def test_a_subset_is_not_decoded_for_its_classes():
    reads = []

    class Images(Dataset):
        targets = [0, 1] * 2000

        def __len__(self):
            return len(self.targets)

        def __getitem__(self, row):
            reads.append(row)
            return torch.ones(3), self.targets[row]

    ValidationLoss(nn.Linear(3, 2), Subset(Images(), range(1, 3000)), nn.CrossEntropyLoss())
    assert len(reads) < 400


def test_pretrained_statistics_are_not_replaced_in_silence(caplog):
    model = nn.Sequential(nn.Linear(3, 2), nn.BatchNorm1d(2))
    x, y = torch.arange(30.0).reshape(10, 3), torch.arange(10) % 2
    model(x)
    for is_training in True, False:
        value = ValidationLoss(model.train(is_training), (x, y), nn.CrossEntropyLoss())(dict(model.named_parameters()))
        assert caplog.text.count("model.eval()") == 1
    assert value == pytest.approx(nn.functional.cross_entropy(model(x), y).item())
