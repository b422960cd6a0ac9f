"""Declared sizes count in full, and malicious sites with less than half of them stay bounded."""

import json
import math

import numpy as np
import pytest
import torch

import byzflow
from byzflow.aggregation.declared_sizes import check_sizes, describe_protection
from byzflow.aggregation.participation import aggregate_round, resolve_aggregator
from byzflow.errors import SpecError
from byzflow.ledger import Ledger, check
from byzflow.rows import Shifted

SIZES = [20000, 600, 100, 40]
DEFAULT_AGGREGATOR = resolve_aggregator("arc | caf", 1)


def draw_updates(n, seed=0, d=6):
    return torch.randn(n, d, generator=torch.Generator().manual_seed(seed), dtype=torch.float64)


@pytest.mark.parametrize("aggregator", ["mean", "arc | caf"])
def test_without_malicious_sites_it_is_fedavg_of_those_that_answer(aggregator):
    rows = draw_updates(4)
    rows[2, 0] = math.nan
    result = aggregate_round(resolve_aggregator(aggregator, 0), rows, missing=1, sizes=[*SIZES, 5000])
    shares = torch.tensor([20000, 600, 0, 40], dtype=torch.float64) / 20640
    torch.testing.assert_close(result.value, shares @ rows.nan_to_num())
    torch.testing.assert_close(result.weights, shares)


def test_equal_sizes_change_no_bit():
    rows = draw_updates(5).float()
    with_sizes, without = (
        aggregate_round(DEFAULT_AGGREGATOR, rows, 2, sizes=[7] * 7),
        aggregate_round(DEFAULT_AGGREGATOR, rows, 2),
    )
    assert torch.equal(with_sizes.value, without.value)
    assert torch.equal(with_sizes.weights, without.weights)


@pytest.mark.parametrize("aggregator", ["arc | caf", "nnm | trimmed_mean", "median", "geometric_median"])
def test_a_site_with_most_of_the_data_keeps_its_weight_as_an_outlier(aggregator):
    rows = draw_updates(4)
    rows[0] += 50
    result = aggregate_round(resolve_aggregator(aggregator, 1), rows, sizes=SIZES)
    assert result.weights[0] > 0.96
    assert (result.value - rows[0]).norm() < 0.04 * rows[0].norm()


def test_the_audit_describes_the_result():
    rows = draw_updates(4)
    rows[3, 0] = math.inf
    result = aggregate_round(DEFAULT_AGGREGATOR, rows, missing=1, sizes=[*SIZES, 9000])
    torch.testing.assert_close(result.weights[:3] @ rows[:3], result.value)
    torch.testing.assert_close(result.distances[:3], (rows[:3] - result.value).norm(dim=1))
    assert (result.rejected, result.weights[3], result.distances[3]) == ((3,), 0, math.inf)


def test_named_arrays_and_shifted_models_give_the_same():
    rows, origin = draw_updates(4), draw_updates(1, seed=1)[0]
    models = [{"a": model[:2].numpy(), "b": model[2:].numpy()} for model in (*(rows + origin), origin)]
    value = aggregate_round(DEFAULT_AGGREGATOR, Shifted(models[:4], models[4]), sizes=SIZES).value
    np.testing.assert_allclose([*value["a"], *value["b"]], aggregate_round(DEFAULT_AGGREGATOR, rows, sizes=SIZES).value)


@pytest.mark.medium
@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
def test_malicious_sites_move_the_result_by_their_share_whoever_is_missing(dtype):
    random = np.random.default_rng(0)
    case_count = 0
    for seed in range(300):
        f = int(random.integers(1, 4))
        n = 2 * f + 1 + int(random.integers(4))
        sizes = np.exp(random.normal(0, 2, n))  # the first f sites are malicious
        if sizes[:f].sum() >= sizes.sum() / 2:
            continue
        case_count += 1
        present = int(random.integers(f, n + 1))
        rows = draw_updates(present, seed).to(dtype)
        rows[:f] = rows[0] * float(random.choice([1, 3, 1e3, 1e30]))
        operator = resolve_aggregator("arc | caf", f)
        center = aggregate_round(operator, rows, n - present).value
        value = aggregate_round(operator, rows, n - present, sizes=sizes.tolist()).value
        farthest = max([0, *(rows[f:] - center).norm(dim=1).tolist()])
        excess = (sizes - sizes.min()) / sizes.sum()
        displacement = (value - (1 - excess[present:].sum()) * center).norm()
        assert displacement <= excess[:present].sum() * farthest + 1e-5, seed
    assert case_count > 150


def test_a_small_site_gains_nothing_when_the_large_one_is_missing():
    rows = torch.tensor([[-1e6], [1.0], [1.2]])
    assert abs(aggregate_round(DEFAULT_AGGREGATOR, rows, missing=1, sizes=[600, 100, 40, 20000]).value) < 0.05


def test_a_ledger_verifies_with_sizes_and_has_no_key_without(tmp_path):
    rows, file = draw_updates(3).float(), tmp_path / "server.jsonl"
    with Ledger(file, "server", tmp_path / "inputs") as ledger:
        for number, sizes in enumerate([SIZES, None]):
            value = aggregate_round(DEFAULT_AGGREGATOR, rows, 1, sizes=sizes).value
            inputs = dict(zip("abc", rows, strict=True))
            ledger.record(number, DEFAULT_AGGREGATOR, inputs, value, missing=1, neutral="zero", sizes=sizes)
    assert check(file, tmp_path / "inputs") == []
    assert ["sizes" in json.loads(line) for line in file.read_text().splitlines()] == [True, False]
    file.write_text(file.read_text().replace("20000.0", "200.0"))
    assert [fault.round for fault in check(file, tmp_path / "inputs")] == [0]


@pytest.mark.parametrize("size", [0, -1, math.nan, math.inf, True, "7", None])
def test_a_size_is_a_positive_number(size):
    with pytest.raises(SpecError, match=r"site B.*> 0"):
        check_sizes({"A": 1, "B": size}, DEFAULT_AGGREGATOR, 1)


@pytest.mark.parametrize(
    ("aggregator", "f", "message"),
    [
        ("momentum | arc | caf", 1, "with momentum"),
        ("clipping(c=1) | mean", 0, "with clipping"),
        ("fltrust", 0, "with fltrust"),
        ("nnm", 1, "with nnm"),
        ("median", 0, "median protects nothing"),
    ],
)
def test_aggregators_that_sizes_would_undo_are_refused(aggregator, f, message):
    with pytest.raises(SpecError, match=message):
        aggregate_round(byzflow.parse(aggregator, f=f), draw_updates(4), sizes=SIZES)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"missing": 1}, "5, got 4"),
        ({"neutral": "own"}, "need a server"),
        ({"extras": {"sample_weights": SIZES}}, "one"),
    ],
)
def test_a_round_that_does_not_fit_its_sizes_is_refused(options, message):
    with pytest.raises(SpecError, match=message):
        aggregate_round(DEFAULT_AGGREGATOR, draw_updates(4), sizes=SIZES, **options)


@pytest.mark.parametrize(
    ("sizes", "f", "sampled", "expected"),
    [
        (SIZES, 1, None, "site A has 96 % of the weight: you trust it; any f=1 of the others have at most 2.9 %"),
        ([1, 2, 1], 1, None, "site B has 50 % of the weight: you trust it;"),
        ([1e308, 1e308, 1e308], 1, None, "at most 33 % of the weight"),
        ([300, 200, 200, 200], 1, None, "declare no size above the median"),
        ([1e6, 1, 1], 1, None, "site A has over 99 %"),
        ([30, 27, 20, 13, 10], 2, None, "sites A and B have 57 % of the weight: you trust that the malicious"),
        (SIZES, 1, 3, "worst sample of 3 sites, site A has over 99 % of the weight: you trust it, and also B; any"),
        (SIZES, 0, None, "you trust all"),
    ],
)
def test_the_line_names_the_trusted_sites(sizes, f, sampled, expected):
    assert expected in describe_protection(dict(zip("ABCDE", sizes, strict=False)), f, sampled)
