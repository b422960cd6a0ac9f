"""Data poisoning: label flips and backdoors take effect, and do not modify their inputs."""

import pytest
import torch
from torch import nn

import byzflow
from byzflow_attacks.poisoned_data import backdoor, label_flip


def test_label_flip() -> None:
    y = torch.tensor([0, 1, 2, 9])
    assert label_flip(y, 10).tolist() == [9, 8, 7, 0]
    assert label_flip(y, 10, {0: 1, 1: 0}).tolist() == [1, 0, 2, 9]
    assert y.tolist() == [0, 1, 2, 9]
    assert label_flip(y[:0], 10).tolist() == []
    with pytest.raises(ValueError, match="labels must be 0 to 8"):
        label_flip(y, 9)


def test_backdoor() -> None:
    x, y = torch.zeros(4, 1, 5, 6), torch.tensor([1, 2, 3, 4])
    px, py = backdoor(x, y, 0, torch.ones(2, 3), share=0.5)
    assert py.tolist() == [0, 0, 3, 4]
    assert (px[:2, 0, -2:, -3:] == 1).all()
    assert px.sum() == 12
    assert x.sum() == 0
    assert y.tolist() == [1, 2, 3, 4]
    flat, _ = backdoor(torch.zeros(2, 7), y[:2], 0, torch.full((2,), 5.0))
    assert flat.tolist() == [[0, 0, 0, 0, 0, 5, 5]] * 2
    triggered, _ = backdoor(x, y, 0, lambda batch: batch.add_(1))
    assert triggered.sum() == x.numel()
    assert x.sum() == 0
    untriggered, labels = backdoor(x, y, 0, torch.ones(2, 2), share=0.0)
    assert torch.equal(untriggered, x)
    assert torch.equal(labels, y)


def compute_gradient(model: nn.Module, x: torch.Tensor, y: torch.Tensor) -> dict[str, torch.Tensor]:
    parameters = dict(model.named_parameters())
    gradients = torch.autograd.grad(nn.functional.cross_entropy(model(x), y), list(parameters.values()))
    return dict(zip(parameters, gradients, strict=True))


@pytest.mark.medium
def test_flipped_labels_still_attack_an_average() -> None:
    torch.manual_seed(0)
    model = nn.Linear(6, 2)
    x = torch.randn(400, 6)
    y = (x[:, 0] > 0).long()

    def train_and_measure_accuracy(labels: torch.Tensor) -> float:
        weights = {name: p.detach().clone() for name, p in model.named_parameters()}
        learner = nn.Linear(6, 2)
        for _ in range(60):
            learner.load_state_dict(weights)
            rows = [compute_gradient(learner, x, y) for _ in range(2)]
            own = [compute_gradient(learner, x, labels)]
            rows += byzflow.attack("model_replacement(scale=3)", rows, f=1, own=own)
            step = byzflow.aggregate("mean", rows)
            weights = {name: value - 0.5 * step[name] for name, value in weights.items()}
        learner.load_state_dict(weights)
        return float((learner(x).argmax(1) == y).double().mean())

    assert train_and_measure_accuracy(y) > 0.95
    assert train_and_measure_accuracy(label_flip(y, 2)) < 0.5
