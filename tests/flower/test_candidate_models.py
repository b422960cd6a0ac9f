"""The kernel that writes a candidate model gives the models of the separate passes."""

import numpy as np
import pytest
import torch
from flwr.app import ConfigRecord
from flwr.serverapp.strategy import FedAvg

import byzflow
from byzflow.engine.array_passes import ArrayPasses
from byzflow_flower import Robust
from tests.flower.federation import make_grid, make_reply, to_numpy, to_record

RULE = "vetted_mean"
SHAPES = {"matrix": (37, 29), "scalar": (), "empty": (0, 3), "long": (70_001,), "norm.running_mean": (3,)}


def collect_candidate_models(dtypes, **options):
    generator = np.random.default_rng(0)
    kept, copies = [], []

    def draw_model(scale):
        shapes = zip(SHAPES.items(), 5 * dtypes, strict=False)
        return {name: np.array(generator.normal(0, scale, shape), dtype, order="F") for (name, shape), dtype in shapes}

    def compute_loss(model):
        copies.append(to_numpy(model))
        if len(copies) % 2:
            kept.append(model)
        return np.square(copies[-1]["matrix"], dtype=float).mean()

    strategy = Robust(FedAvg(), RULE, f=2, server_loss=compute_loss, **options)
    requests = strategy.configure_train(1, to_record(draw_model(1)), ConfigRecord(), make_grid())
    requests.sort(key=lambda message: message.metadata.dst_node_id)
    models = map(draw_model, [1, 1, 1, 1, 2, 9, np.nan])
    strategy.aggregate_train(1, [make_reply(message, next(models), {"num-examples": 1}) for message in requests])
    np.testing.assert_equal([*map(to_numpy, kept)], copies[::2])
    return copies


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("dtypes", [["f4"], ["f2"], ["f8"], [">f4"], ["f4", "f2"], ["f4", "f8"]], ids=str)
def test_flower_gets_the_same_models_and_may_keep_them(dtypes, monkeypatch):
    kernel_results = collect_candidate_models(dtypes, differences=())
    monkeypatch.setattr(ArrayPasses, "_has_candidate_kernel", False)
    assert len(kernel_results) > 7
    for model, expected in zip(kernel_results, collect_candidate_models(dtypes, differences=()), strict=True):
        assert list(model) == list(expected)
        for name, values in expected.items():
            assert (model[name].dtype, model[name].shape) == (values.dtype, values.shape)
            rounding = 4 * np.finfo(values.dtype).eps  # a processor may fuse a product with its sum
            np.testing.assert_allclose(model[name], values, rtol=rounding, atol=rounding)


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64, torch.float16, torch.bfloat16])
def test_a_loop_gets_the_same_updates(dtype, monkeypatch):
    def collect_candidate_updates():
        calls = []
        byzflow.aggregate(RULE, rows, f=2, server_loss=lambda update: calls.append(update) or update.square().sum())
        return torch.stack(calls)

    rows = (torch.randn(7, 1001, generator=torch.Generator().manual_seed(0)) ** 3).to(dtype)
    kernel_results = collect_candidate_updates()
    monkeypatch.setattr(ArrayPasses, "_has_candidate_kernel", False)
    assert torch.equal(kernel_results, collect_candidate_updates())
