"""A server's round changes only what the clients differ in."""

import numpy as np
import pytest
import torch

import byzflow
from byzflow.aggregation.arrays.common_numbers import restore_equal
from byzflow.operators import CoordinateWise
from byzflow_aggregators.layerwise import Layerwise
from tests.guarantees.hosts import run
from tests.guarantees.setups import SERVERS, STARS, Setup, on_setups
from tests.guarantees.sites import CLAMPED_VALUE, PRUNING_ROUND, Sites

FLOATS = torch.float16, torch.bfloat16, torch.float32, torch.float64
COMMON = [0.0, -0.0, 0.1, -3.0, 6e-8]


def assert_pruned(trace, setup):
    """An app rounds the differences that it adds itself, and so does the older FedAvg in its own average."""
    weights = trace.stack("w")[PRUNING_ROUND:]
    clamped = trace.models[0]["w"].dtype.type(CLAMPED_VALUE)
    tolerance = 4 * np.finfo(clamped.dtype).eps if setup.entry in ("RobustServer", "legacy.Robust") else 0
    assert not weights[:, 0].any()
    np.testing.assert_allclose(weights[:, 1], clamped, rtol=tolerance)
    assert weights[-1, 2:].all()


@on_setups(8, entry=STARS)
def test_numbers_on_which_the_clients_agree_stay(setup):
    assert_pruned(*run(Sites(setup, prunes=True)), setup)


@pytest.mark.medium
@pytest.mark.parametrize("lie", ["nan", "noise"])
@pytest.mark.parametrize("entry", SERVERS)
def test_rejected_and_excluded_clients_do_not_count(entry, lie):
    setup = Setup(entry)
    assert_pruned(*run(Sites(setup, prunes=True, lie=lie)), setup)


def make_models(dtype=torch.float32, count=7):
    """Return a start, and models of unequal norms whose first numbers are COMMON. No array is contiguous."""
    start = torch.randn(50, 2).to(dtype).T
    models = [start + (0.1 + site**2 / 9) * (1 + torch.rand(2, 50)).to(dtype) for site in range(count)]
    for model in models:
        model[0, : len(COMMON)] = torch.tensor(COMMON)
    return start, dict(enumerate(models))


def read_common(model):
    return model[0, : len(COMMON)].contiguous().view(torch.uint8).tolist()


@pytest.mark.parametrize("dtype", FLOATS)
@pytest.mark.parametrize("rule", ["auto", "direction_filter | auto", "trimmed_mean", "mean"])
def test_weights_and_statistics_keep_their_bits(rule, dtype):
    start, models = make_models(dtype)
    copies = {site: model.clone() for site, model in models.items()}
    records = {site: {"w": model, "running_mean": model} for site, model in models.items()}
    result = byzflow.RobustServer(rule).aggregate(records, start={"w": start, "running_mean": start}).value
    assert read_common(result["w"]) == read_common(result["running_mean"]) == read_common(models[0])
    assert all(models[site].equal(copy) for site, copy in copies.items())


@pytest.mark.parametrize("rule", ["clipping(c=0.1) | median", "clipping(c=0.1) | auto", "sign_majority", "arc | caf"])
def test_a_named_rule_keeps_its_own_result(rule):
    start, models = make_models()
    updates = {site: model - start for site, model in models.items()}
    result = byzflow.RobustServer(rule, f=1).aggregate(updates, start=0).value
    expected = byzflow.aggregate(rule.replace("auto", "screened_mean"), list(updates.values()), f=1)
    torch.testing.assert_close(result, expected)


@pytest.mark.parametrize("rule", ["layerwise(rule=clipping(c=0.1) | auto)", "layerwise(rule=auto)"])
def test_a_nested_stage_keeps_its_clipping(rule):
    start, models = make_models()
    result = byzflow.RobustServer(rule, f=1).aggregate(models, start=start).value
    assert ((result - start).norm() < 0.11) == ("clipping" in rule)
    assert (read_common(result) == read_common(models[0])) == ("clipping" not in rule)


class NoisyMedian(CoordinateWise):
    name = "noisy_median"
    shift_invariant = True

    def columns(self, x):
        return x.median(0).values + torch.randn(x.shape[1])


@pytest.mark.parametrize("is_nested", [False, True])
def test_a_plugin_keeps_its_noise(is_nested):
    rule = Layerwise(rule=NoisyMedian()) if is_nested else NoisyMedian()
    assert byzflow.RobustServer(rule).aggregate(dict.fromkeys(range(5), torch.zeros(9)), start=0).value.all()


@pytest.mark.parametrize("dtype", FLOATS)
def test_the_rule_decides_a_number_in_which_any_one_sender_differs(dtype):
    result = torch.full((8,), 3, dtype=dtype)
    restore_equal(result, list(torch.eye(7, 8, dtype=dtype)))
    assert result.tolist() == [3] * 7 + [0]


@pytest.mark.filterwarnings("ignore:the matrix subclass")
@pytest.mark.parametrize("rule", ["auto", "krum"])
@pytest.mark.parametrize("make_view", [np.matrix, lambda row: torch.tensor(row * -1j).conj().imag])
def test_a_matrix_or_a_lazily_negated_tensor_ends_no_round(make_view, rule):
    rows = np.random.default_rng(0).normal(size=(5, 3, 4))
    rows[:, 0] = 0.1
    expected = byzflow.RobustServer(rule, f=1).aggregate(dict(enumerate(rows)), start=0).value
    value = byzflow.RobustServer(rule, f=1).aggregate(dict(enumerate(map(make_view, rows))), start=0).value
    assert np.allclose(value.tolist(), expected)
    assert value[0].tolist() == [0.1] * 4


def test_f_senders_decide_no_number():
    start, models = make_models()
    server = byzflow.RobustServer(f=2)
    assert server.aggregate(dict.fromkeys(models) | {0: models[0], 1: models[0]}, start=start).value.equal(start)
