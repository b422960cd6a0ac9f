"""`RobustServer` with whole models."""

from copy import deepcopy

import numpy as np
import pytest
import torch
from torch import nn

import byzflow
from byzflow.errors import ArgumentError

pytestmark = pytest.mark.medium


def train_with_robust_server(sends, validates=False, dtype=torch.float32, resumes=False):
    """Return the last model. The loss overwrites the network, whose own tensors are passed as `start`."""
    torch.manual_seed(0)
    net = nn.Sequential(nn.Linear(8, 8), nn.BatchNorm1d(8), nn.Linear(8, 1)).to(dtype)
    x = torch.randn(6, 64, 8).to(dtype)

    def measure_error(net, site):
        return (net(x[site])[:, 0] - x[site, :, 0]).square().mean()

    def to_model(value):
        return {name: old[name] + value[name] for name in old} if sends == "differences" else value

    def compute_loss(value):
        net.load_state_dict(to_model(value))
        return measure_error(net.eval(), 5)

    options = {"f": 1, "server_loss": compute_loss if validates else None}
    server = byzflow.RobustServer(**options)
    for _ in range(6):
        old, models = deepcopy(net.state_dict()), {}
        for site in range(5):
            local = deepcopy(net).train()
            measure_error(local, site).backward()
            for parameter in local.parameters():
                parameter.data -= (0.03 if site else -0.1) * parameter.grad
            models[site] = local.state_dict()
            if sends == "differences":
                models[site] = {name: models[site][name] - old[name] for name in old}
        before = deepcopy(models)
        outcome = server.aggregate(models, start=net.state_dict() if sends == "start" else None)
        torch.testing.assert_close(models, before, rtol=0, atol=0)
        net.load_state_dict(to_model(outcome.value))
        if resumes:
            state, server = server.state_dict(), byzflow.RobustServer(**options)
            server.load_state_dict(state)
    return net.state_dict()


@pytest.mark.sweep(quick=0, ci=3)
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize("validates", [False, True])
@pytest.mark.parametrize("resumes", [False, True])
def test_models_with_their_start_give_the_result_of_differences(dtype, validates, resumes, caplog):
    model = train_with_robust_server("start", validates, dtype, resumes)
    torch.testing.assert_close(
        model,
        train_with_robust_server("differences", validates, dtype),
        rtol=2 * torch.finfo(dtype).eps,
        atol=torch.finfo(dtype).eps,
    )
    assert model["1.num_batches_tracked"] == 6
    assert "whole models" not in caplog.text


def test_models_without_their_start_get_one_warning(caplog):
    train_with_robust_server("models")
    assert caplog.text.count("start=model") == 1


@pytest.mark.parametrize("decay", [1.0, 0.95])
def test_updates_that_agree_get_no_warning(decay, caplog):
    random, server = np.random.default_rng(0), byzflow.RobustServer(f=1)
    for round in range(30):
        server.aggregate(dict(enumerate(decay**round * random.normal(1, 0.01, (5, 100)))))
    assert "whole models" not in caplog.text


@pytest.mark.parametrize("convert", [np.array, torch.tensor])
def test_masks_flags_and_unsigned_counters_keep_their_values(convert):
    def make_model(weight, count):
        arrays = {"w": [weight] * 3, "mask": [0, -np.inf], "flag": count > 5, "count": np.uint8([count]), "t": weight}
        return {name: convert(array) for name, array in arrays.items()}

    server, start = byzflow.RobustServer(f=1), make_model(1.0, 9)
    models = dict.fromkeys(range(4), make_model(2.0, 3)) | {4: make_model(np.nan, 200), 5: {}, 6: None}
    outcome = server.aggregate(models, start=start)
    torch.testing.assert_close(outcome.value, models[0])
    assert set(outcome.rejected) == {4, 5}
    torch.testing.assert_close(server.aggregate({0: None}, start=start).value, start)


def test_a_wrong_start_is_an_error():
    server, models = byzflow.RobustServer(f=1), dict.fromkeys(range(3), torch.ones(2))
    with pytest.raises(ArgumentError, match="state_dict"):
        server.aggregate(models, start=nn.Linear(1, 1))
    server.aggregate(models, start=torch.zeros(2))
    with pytest.raises(ArgumentError, match="one RobustServer for each"):
        server.aggregate(models, start=torch.zeros(3))
