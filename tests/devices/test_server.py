"""`RobustServer` with models on the device, whose arrays are joined there, against the same rounds on the CPU."""

import numpy as np
import pytest
import torch

import byzflow
from byzflow.aggregation.monitor.sample import sample_updates
from byzflow.engine.passes.with_torch import tiling
from byzflow.rows import FLOAT_DTYPES
from tests.devices.operator_checks import draw_normal_tensor, to_device

SIZES = {"first": 5, "empty": 0, "frozen": 9_000, "last": 100}


def make_models(dtype):
    """Return the start and seven models: number 1 is far too long, 2 has NaN, and 3 alone changes the frozen array."""
    x = draw_normal_tensor(8, sum(SIZES.values()))
    x[1:] = x[0] + x[1:] / 8
    x[2] *= 4
    x[:, 5:9_005] = x[0, 5:9_005].clone()
    x[3, -1] = torch.nan
    x[4, 5:9_005] += 0.5
    models = [dict(zip(SIZES, row.split(list(SIZES.values())), strict=True)) for row in x.to(dtype)]
    return [
        model | {"bn.num_batches_tracked": torch.tensor(3 + k), "double": model["first"].double().view(5, 1)}
        for k, model in enumerate(models)
    ]


@pytest.mark.parametrize("has_small_tiles", [False, True])
@pytest.mark.parametrize("dtype", FLOAT_DTYPES)
def test_a_round_agrees_with_the_cpu(dtype, has_small_tiles, monkeypatch):
    if has_small_tiles:  # some lie within one array, and some cover several
        monkeypatch.setattr(tiling, "TILE_ELEMENTS", 256)
    expected, actual = (
        byzflow.RobustServer().aggregate(dict(enumerate(models)), start=start)
        for start, *models in (make_models(dtype), to_device(make_models(dtype)))
    )
    assert list(actual.rejected) == list(expected.rejected) == [2]
    assert actual.weights == pytest.approx(expected.weights, rel=1e-5)
    assert actual.weights[1] < 0.5 * actual.weights[0]
    assert list(actual.value) == list(expected.value)
    torch.testing.assert_close(actual.value, expected.value, check_device=False)


def test_the_next_model_shares_no_memory_with_the_start():
    start, *models = to_device(make_models(torch.float32))
    value = byzflow.RobustServer().aggregate(dict(enumerate(models)), start=start).value
    expected = {name: array.cpu().clone() for name, array in value.items()}
    for array in start.values():
        array.zero_()
    torch.testing.assert_close(value, expected, check_device=False)


def test_the_monitor_gets_the_sample_of_the_cpu():
    models = [[model[name] for name in SIZES] for model in make_models(torch.float32)]
    expected, actual = (sample_updates(rows[1:], rows[0])[0] for rows in (models, to_device(models)))
    assert expected.shape == (7, SIZES["first"] + SIZES["last"])
    np.testing.assert_array_equal(actual, expected)
