"""The waits, operations and bytes of a call without Triton. `tests/triton_kernels` has those with it."""

import pytest
import torch

import byzflow
from byzflow.aggregation.participation import aggregate_round
from byzflow.engine.passes.sketch import Sketch
from byzflow.rows import Rows
from tests.devices.operator_checks import (
    TORCH_SETTINGS,
    assert_matches_cpu,
    draw_normal_tensor,
    split_into_state_dict,
    to_device,
    use_torch_setting,
)
from tests.second_device import DEVICE, SIMULATED_DEVICE

if DEVICE != SIMULATED_DEVICE:
    pytest.skip("only the second device counts its work", allow_module_level=True)

from benchmarks.speed.device_work import count_call, count_rank_step, count_server_round
from tests.second_device.device import count_work

BIAS_TEST = "monitored_mean(detect_bias=true, discount_repeats=true)"


@pytest.mark.parametrize(("array_size", "trained"), [(256, None), (256, 3), (10_000, None)])
def test_a_round_of_a_server_takes_no_more_operations_for_more_arrays(array_size, trained):
    (few, _), (many, row_bytes) = (count_server_round(arrays, array_size, trained) for arrays in (20, 60))
    assert many.operations.total() <= few.operations.total() + 10 <= 250  # the search for equal numbers varies
    assert many.waits.total() <= 15
    assert trained or many.bytes / row_bytes <= 66


def test_the_rule_of_ranks_is_lean():
    work, row_bytes = count_rank_step(8192)
    assert work.waits.total() == 1
    assert work.operations.total() <= 13
    assert work.bytes / row_bytes <= 17


def test_a_chain_is_lean():
    work, row_bytes = count_call("arc | caf")
    assert work.waits.total() == 1
    assert work.operations.total() <= 10
    assert work.bytes / row_bytes <= 10.3


def test_rows_far_from_the_origin_take_one_more_wait():
    work, row_bytes = count_call("arc | caf", offset=1000)
    assert work.waits.total() == 2
    assert work.operations.total() <= 20
    assert work.bytes / row_bytes <= 22.5


@pytest.mark.parametrize("setting", TORCH_SETTINGS)
@pytest.mark.parametrize("spec", ["arc | caf", "mean", "cge", "median", "nnm | trimmed_mean", BIAS_TEST])
def test_a_round_on_a_shard_waits_once(spec, setting):
    rows = Rows.of(to_device([split_into_state_dict(row) for row in draw_normal_tensor(7, 37)])).shard(
        lambda sums: sums
    )
    operator = byzflow.parse(spec, f=0 if spec == "mean" else 2)
    for audit in (False, True):
        with use_torch_setting(setting), count_work() as work:
            aggregate_round(operator, rows, audit=audit)
        samples_columns = audit and "coordinate" in operator.kind and setting != "no float64"
        assert work.waits.total() == 1 + samples_columns, work.waits


@pytest.mark.parametrize("setting", TORCH_SETTINGS)
def test_a_sketch_equals_that_of_the_cpu(setting):
    rows = [list(row.split([70_000, 3, 900])) for row in draw_normal_tensor(3, 70_903)]
    with use_torch_setting(setting):
        sketch = Sketch(Rows.of(to_device(rows))).read()
    torch.testing.assert_close(sketch, Sketch(Rows.of(rows)).read(), atol=1e-4, rtol=0)


def test_picking_coordinates_does_not_wait():
    x, coordinates = draw_normal_tensor(7, 37), torch.tensor([36, 0, 30, 29])
    rows = Rows.of(to_device([split_into_state_dict(row) for row in x]))
    with count_work() as work:
        values = rows.pick(coordinates)
    assert not work.waits
    assert torch.equal(values.cpu(), x[:, coordinates])


def test_all_statistics_of_a_model_take_one_more_wait():
    x = draw_normal_tensor(7, 21, 5)
    models = [{"weight": row[20]} | {f"bn{k}.running_mean": row[k] for k in range(20)} for row in x]
    on_device = to_device(models)
    with count_work() as work:
        value = byzflow.aggregate("arc | caf", on_device, f=2)
    assert work.waits.total() == 2
    assert_matches_cpu(value, byzflow.aggregate("arc | caf", models, f=2))
    x[0, 3, 0] = torch.nan
    assert_matches_cpu(byzflow.aggregate("krum", to_device(models), f=2), byzflow.aggregate("krum", models, f=2))
