"""A rise of the validation loss that overshooting or chance explains accuses nobody."""

import numpy as np
import pytest
import torch
from torch import nn
from torch.func import functional_call

import byzflow
from byzflow.benchmark.drawn.cases import NO_ATTACK
from byzflow.benchmark.drawn.receivers import WITHOUT_F
from byzflow.benchmark.drawn.runner import run_cell
from byzflow.benchmark.drawn.tasks import find_task

LEARNING_RATE = 0.1


def make_net_and_datasets(seed):
    """Return a network, ten sites with Dirichlet(0.5) class shares, and a balanced validation set."""
    torch.manual_seed(seed)
    rng = np.random.default_rng(seed)
    centres = 0.4 * torch.randn(6, 30)
    mixing = torch.randn(30, 60) / 30**0.5

    def draw_samples(classes):
        classes = torch.as_tensor(classes)
        return (centres[classes] + torch.randn(len(classes), 30)) @ mixing + 1.0, classes

    sites = [draw_samples(rng.choice(6, 200, p=rng.dirichlet([0.5] * 6))) for _ in range(10)]
    net = nn.Sequential(nn.Linear(60, 32), nn.ReLU(), nn.Linear(32, 6))
    return net, sites, draw_samples(np.arange(204) % 6)


def compute_loss(net, weights, data):
    return nn.functional.cross_entropy(functional_call(net, weights, data[0]), data[1])


def compute_momentum_steps(net, sites, steps):
    """Return each site's next step of SGD with momentum."""
    weights = dict(net.named_parameters())
    gradients = [torch.autograd.grad(compute_loss(net, weights, site), list(weights.values())) for site in sites]
    return [
        {name: 0.9 * step.get(name, 0) - LEARNING_RATE * part for name, part in zip(weights, gradient, strict=True)}
        for step, gradient in zip(steps, gradients, strict=True)
    ]


def add_step_to_weights(net, step):
    return {name: value + step[name] for name, value in net.state_dict().items()}


@pytest.mark.medium
def test_sites_that_keep_their_momentum_are_not_suspect():
    net, sites, validation = make_net_and_datasets(9)
    server = byzflow.RobustServer(
        "vetted_mean", 2, server_loss=lambda step: compute_loss(net, add_step_to_weights(net, step), validation).item()
    )
    steps = [{}] * 10
    for _ in range(25):
        steps = compute_momentum_steps(net, sites, steps)
        net.load_state_dict(add_step_to_weights(net, server.aggregate(dict(enumerate(steps)), start=0).value))
    assert not byzflow.make_verdict(server).suspects


@pytest.mark.sweep(quick=0, ci=1)
@pytest.mark.parametrize("task", ["11/8", "2027/21"])
def test_a_small_rise_does_not_confirm_an_opposed_direction(task):
    assert not run_cell(find_task(task), "vetted_mean", NO_ATTACK, WITHOUT_F).false_alarms
