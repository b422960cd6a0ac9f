"""Every operator gives the CPU's results on a device: as it is, without float64, and as torch's default device."""

from dataclasses import dataclass
from typing import ClassVar

import pytest
import torch

import byzflow
from byzflow import ledger
from byzflow.aggregation.participation import aggregate_round
from byzflow.engine.passes.with_torch import tiling
from byzflow.engine.run.row_audit import measure_distances
from byzflow.errors import ByzflowError, ExtraError
from byzflow.gram import Gram
from byzflow.layout import supports_float64
from byzflow.passes import compute_inner_products
from byzflow.rows import Rows, Shifted
from byzflow.testing import make_sample_extras
from tests import golden
from tests.devices.operator_checks import (
    TORCH_SETTINGS,
    assert_matches_cpu,
    draw_normal_tensor,
    split_into_state_dict,
    to_device,
    use_default_device,
    use_torch_setting,
)
from tests.operators.installed_operators import make_operator
from tests.operators.stacks import run_problems
from tests.second_device import DEVICE, SIMULATED_DEVICE

CHAINS = ["arc | caf", "nnm | trimmed_mean", "momentum | median", "bucketing | centered_clipping(tau=1)"]
OPERATORS = {entry.operator.name: make_operator(entry, 2) for entry in byzflow.installed().of_kind()}
OPERATORS |= {spec: byzflow.parse(spec, f=2) for spec in CHAINS}


def run_two_rounds(operator, rows, extras):
    """Return the results of a first round, and of a second with its state and with NaN in one row."""
    first = operator.explain(rows[0], **extras)
    return first, operator.explain(rows[1], **{**extras, **first.state})


@pytest.mark.parametrize("name", OPERATORS)
def test_an_operator_gives_the_results_of_the_cpu(name):
    operator = OPERATORS[name]
    x = draw_normal_tensor(2, operator.min_senders + 4, 37)
    x[1, -2, 33] = torch.nan
    rows, extras = [[split_into_state_dict(row) for row in rows] for rows in x], make_sample_extras(operator, x[0])
    extras |= {vector: split_into_state_dict(extras[vector].float()) for vector in operator.vectors}
    for per_attacker in extras.keys() & {"own", "descent"}:
        extras[per_attacker] = [split_into_state_dict(row) for row in extras[per_attacker]]
    if "sample_weights" in operator.accepts:
        extras["sample_weights"] = 1 + torch.arange(x.shape[1]) / 100
    expected = run_two_rounds(operator, rows, extras)
    rows, extras = to_device(rows), to_device(extras)
    for setting in TORCH_SETTINGS:
        with use_torch_setting(setting):
            results = run_two_rounds(operator, rows, extras)
        for actual, reference in zip(results, expected, strict=True):
            assert (actual.rejected, actual.operator) == (reference.rejected, reference.operator)
            assert_matches_cpu(actual.value, reference.value)
            assert_matches_cpu([actual.weights, actual.distances], [reference.weights, reference.distances], "cpu")
            for key, value in reference.state.items():
                is_vector = key in operator.vector_names or type(value) is type(rows[0][0])
                assert_matches_cpu(actual.state[key], value, DEVICE if is_vector else "cpu")


def test_golden_cases_pass_without_float64():
    cases = [case for case in golden.load_cases() if case["kind"] != "attack-search" and case["expected"] != "error"]
    for case in (case for case in cases if case["dtype"] != "float64"):
        x, extras = golden.load_rows(case), {name: value.cpu() for name, value in golden.load_extras(case).items()}
        call = byzflow.attack if case["kind"] == "attack" else byzflow.aggregate
        with use_torch_setting("no float64"):
            value = call(case["spec"], x, f=case["f"], **extras)
        assert value.device == x.device
        assert golden.describe_mismatch(case, value.cpu()) == "", case["id"]


@pytest.mark.skipif(DEVICE != SIMULATED_DEVICE, reason="needs a device whose float64 can be taken away")
def test_the_probe_finds_whether_a_device_has_float64():
    assert supports_float64(DEVICE)
    with use_torch_setting("no float64"):
        assert not supports_float64(DEVICE)
        assert supports_float64("cpu")


@pytest.mark.parametrize("setting", TORCH_SETTINGS)
def test_rounds_with_votes_shifted_rows_and_buffers(setting):
    x = draw_normal_tensor(5, 37)
    x[1, 3] = torch.nan
    models = [{"w": row, "steps": torch.tensor(k), "bn.running_mean": row[:2]} for k, row in enumerate(x)]

    def aggregate_rows_and_models(x, origin, models):
        values = []
        for spec in ("arc | caf", "median", "cge", "aksel"):
            result = aggregate_round(byzflow.parse(spec, f=2), Shifted(x, origin), missing=1)
            values += [result.value, result.votes, result.rejected]
        distances = measure_distances(Shifted(x, origin), Rows.of([origin])).nan_to_num().round(decimals=4).tolist()
        return [*values, distances, byzflow.aggregate("median", [*models, None], f=2, nonfinite="vote")]

    arguments = [x, x[0] / 2, models]
    expected, arguments = aggregate_rows_and_models(*arguments), to_device(arguments)
    with use_torch_setting(setting):
        actual = aggregate_rows_and_models(*arguments)
    assert_matches_cpu(actual, expected)


@pytest.mark.parametrize("setting", TORCH_SETTINGS)
@pytest.mark.parametrize("spec", [*CHAINS, "median", "ios", "cge", "alie", "opt_alie"])
def test_stacks(spec, setting):
    operator, x = byzflow.parse(spec, f=1), draw_normal_tensor(3, 7, 37)
    extras = {"against": 3 * ["median"]} if "against" in operator.accepts else {}
    expected, rows = run_problems(operator, x, **extras), x.to(DEVICE)
    with use_torch_setting(setting):
        actual = run_problems(operator, rows, **extras)
        attacks = operator.each([rows[0], rows[2]], against="median") if extras else []
    assert not actual.errors
    assert_matches_cpu(actual.values, expected.values)
    assert_matches_cpu(attacks, [expected.values[0], expected.values[2]][: len(attacks)])


@pytest.mark.parametrize("spec", [*CHAINS, "median", "nnm", "aksel", "cge", "min_max"])
def test_tiles_may_cut_leaves_of_several_dtypes(spec, monkeypatch):
    monkeypatch.setattr(tiling, "TILE_ELEMENTS", 1)
    dtypes = {"a": torch.float32, "b": torch.bfloat16, "c": torch.float32, "d": torch.bfloat16}
    rows = [
        {name: part.to(dtype) for (name, dtype), part in zip(dtypes.items(), row.split([70, 9, 61, 60]), strict=True)}
        for row in draw_normal_tensor(7, 200)
    ]
    operator = byzflow.parse(spec, f=1)
    torch.testing.assert_close(operator(to_device(rows)), operator(rows), check_device=False)


@pytest.mark.parametrize("offset", [0, 10, 1e3, 1e4])
@pytest.mark.parametrize("huge", [1.0, 1e30, -3e38])
def test_distances_are_exact_far_from_the_origin_and_beside_huge_rows(offset, huge):
    x = draw_normal_tensor(9, 500) + offset
    x[0], x[8], x[4, 7] = huge, x[1], torch.nan
    for spec in ("arc | caf", "multi_krum", "nnm | geometric_median"):
        operator = byzflow.parse(spec, f=2)
        actual, expected = operator.explain(x.to(DEVICE)), operator.explain(x)
        torch.testing.assert_close(actual.weights, expected.weights, rtol=1e-7, atol=1e-9)
        torch.testing.assert_close(actual.value.cpu(), expected.value, rtol=4e-7, atol=1e-6)


def test_a_far_row_of_median_norm_does_not_spoil_the_distances(monkeypatch):
    monkeypatch.setenv("BYZFLOW_KERNELS", "torch")  # the kernels choose the reference by its norm
    x = 1000 + draw_normal_tensor(9, 500) / 1000
    x[0] = -x[1:][x[1:].double().norm(dim=1).argsort()[3]]
    inner, _ = compute_inner_products(Rows.of(x.to(DEVICE)), [])
    exact = (x[1].double() - x.double()).square().sum(1)
    torch.testing.assert_close(Gram(inner, 9).squared_distances[1], exact, rtol=1e-12, atol=0)


def test_rows_with_nan_may_be_kept():
    x = draw_normal_tensor(9, 37)
    x[0, 3], x[8] = torch.nan, -torch.inf
    for spec in ("krum", "nnm | median", "trimmed_mean", "cge"):
        expected = byzflow.aggregate(spec, x, f=2, nonfinite="keep")
        assert_matches_cpu(byzflow.aggregate(spec, x.to(DEVICE), f=2, nonfinite="keep"), expected)


def test_a_state_from_the_cpu_follows_the_rows_and_is_checked():
    operator, x = byzflow.parse("momentum | centered_clipping(tau=1)"), draw_normal_tensor(5, 37)
    state = operator.explain(x).state
    assert_matches_cpu(operator(x.to(DEVICE), **state), operator(x, **state))
    with pytest.raises(ExtraError, match="center"):
        operator(x.to(DEVICE), center=x[0] * torch.nan)
    with pytest.raises(ByzflowError, match="row 1"):
        operator([x[0].to(DEVICE), x[1]])


@dataclass(frozen=True)
class IndexWeightedSum(byzflow.CoordinateWise):
    """A plugin that relies on the default device."""

    name: ClassVar[str] = "ramp"

    def columns(self, x):
        return (torch.arange(len(x))[:, None] * x).sum(0)


@dataclass(frozen=True)
class IndexWeightedRowSum(byzflow.RowsOperator):
    """The same, made from the rows."""

    name: ClassVar[str] = "row_ramp"

    def produce(self, rows):
        return [[IndexWeightedSum().columns(rows.tile(span)) for span in rows.layout.spans(100)]]


@pytest.mark.parametrize("operator", [IndexWeightedSum(), IndexWeightedRowSum()], ids=str)
def test_a_plugin_that_works_on_rows_keeps_the_default_device(operator):
    x = draw_normal_tensor(4, 9)
    rows = x.to(DEVICE)
    with use_default_device():
        value = operator.explain(rows).value
    assert_matches_cpu(value, operator(x))


@pytest.mark.parametrize("setting", TORCH_SETTINGS)
def test_a_ledger_of_a_device_verifies(setting, tmp_path):
    inputs = dict(zip("abcdefg", draw_normal_tensor(7, 300).to(DEVICE), strict=True))
    file = tmp_path / "a.jsonl"
    with use_torch_setting(setting):
        with ledger.Ledger(file, "a", tmp_path) as record:
            for number, spec in enumerate(["arc(f=1) | caf(f=1)", "median", "mean"]):
                record.record(number, spec, inputs, byzflow.aggregate(spec, list(inputs.values())))
        assert ledger.check(file, tmp_path) == []
    if setting == "plain":  # on a machine without that device
        file.write_text(file.read_text().replace(f" on {torch.device(DEVICE).type}", " on xpu"))
        faults = ledger.check(file, tmp_path)
        assert faults
        assert all("xpu" in fault.what for fault in faults)


def test_a_difference_in_an_earlier_order_of_a_device_names_the_version(tmp_path, monkeypatch):
    inputs = dict(zip("abc", draw_normal_tensor(3, 4).to(DEVICE), strict=True))
    with monkeypatch.context() as patch, ledger.Ledger(tmp_path / "a.jsonl", "a", tmp_path) as record:
        patch.setattr(ledger, "SUM_ORDER", 5)
        record.record(0, "median", inputs, byzflow.aggregate("median", list(inputs.values())))
        record.record(1, "median", inputs, inputs["a"] + 1)
    (fault,) = ledger.check(tmp_path / "a.jsonl", tmp_path)
    assert fault.round == 1
    assert "an older byzflow" in fault.what


@pytest.mark.parametrize("setting", TORCH_SETTINGS)
def test_the_servers_loss_gets_candidates_on_the_device_of_the_rows(setting):
    rows, devices = draw_normal_tensor(3, 4).to(DEVICE), set()
    with use_torch_setting(setting):
        byzflow.aggregate("loss_selection", rows, server_loss=lambda update: devices.add(update.device) or update[0])
    assert devices == {rows.device}
