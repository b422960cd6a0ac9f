"""Defects found in other libraries, each as a test that byzflow does not have it."""

import math
import warnings
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from itertools import combinations
from typing import Any

import numpy as np
import pytest
import torch
from torch import Tensor

import byzflow
from byzflow.engine import spectrum
from byzflow.engine.passes.interface import compute_inner_products
from byzflow.engine.passes.with_c import kernels, row_table
from byzflow.engine.passes.with_torch import tiling
from byzflow.errors import ExtraError, LimitExceeded, NotEnoughSenders, RowsError, SpecError, UnknownOperator
from byzflow.gram import Gram
from byzflow.operators import Attack, Chain, Mixing, Operator, get_extra_names
from byzflow.parameters import list_parameters
from byzflow.registry.plugins import Entry
from byzflow.rows import Rows
from byzflow.testing import DTYPES, call_with_sample_extras, make_sample_extras, shape_rows
from tests.operators.installed_operators import make_operator, parametrize_operators_by_tier
from tests.tiers import weekly_case

ENTRIES = byzflow.installed().of_kind()
AGGREGATORS = byzflow.installed().of_kind("aggregator")
parametrize_all_operators = pytest.mark.parametrize("entry", ENTRIES, ids=lambda e: e.operator.name)
parametrize_first_and_last_row = pytest.mark.parametrize("where", [0, -1], ids=["first", "last"])


def parametrize_operators(entries: Iterable[Entry]) -> pytest.MarkDecorator:
    """Run a test for each of these operators. Without one, the collection fails."""
    return pytest.mark.parametrize("entry", list(entries), ids=lambda entry: entry.operator.name)


def draw_normal(*shape: int, seed: int = 0, dtype: torch.dtype = torch.float64) -> Tensor:
    return torch.randn(*shape, generator=torch.Generator().manual_seed(seed), dtype=torch.float64).to(dtype)


def make_constant_loss_extras(operator: Operator) -> dict[str, Any]:
    return {"server_loss": lambda update: 1.0} if operator.needs_server_loss else {}


def compute_weights(operator: Operator | str, rows: Any, f: int | None = None, **options: Any) -> Tensor:
    actual = byzflow.parse(operator, f=f).explain(rows, **options).weights
    assert actual is not None
    return actual


def make_gram(rows: Tensor) -> Gram:
    return Gram(compute_inner_products(Rows.of(rows), [])[0], len(rows))


def find_bulyan_selection(spec: str, rows: Tensor) -> set[int]:
    """The rows that the first stage of Bulyan picks."""
    operator = byzflow.parse(spec)
    assert isinstance(operator, Mixing)
    return set(operator.weights(make_gram(rows)).argmax(1).tolist())


@pytest.mark.sweep(quick=7)
@pytest.mark.parametrize("dtype", [torch.float64, torch.float32])
@pytest.mark.parametrize("outlier", [30, 100, 300, 1e3, 1e6, 1e10, 1e18])
@pytest.mark.parametrize(("n", "f", "d"), [(7, 1, 50), (11, 2, 50)])
def test_caf_ends_near_the_honest_rows(
    n: int, f: int, d: int, outlier: float, dtype: torch.dtype, monkeypatch: pytest.MonkeyPatch
) -> None:
    iterations = []
    top_direction = spectrum.find_principal_component
    monkeypatch.setattr(
        spectrum, "find_principal_component", lambda *args: iterations.append(1) or top_direction(*args)
    )
    honest = 1 + 0.1 * draw_normal(n - f, d, dtype=dtype)
    for rows in (torch.cat([honest, honest.new_full((f, d), outlier)]), torch.cat([outlier * honest[:f], honest])):
        iterations.clear()
        with kernels.use_sum_order(3):  # takes the steps in Python, where they can be counted
            counted = byzflow.aggregate("caf", rows, f=f)
        assert 1 <= len(iterations) <= 2 * f + 1
        value = byzflow.aggregate("caf", rows, f=f)
        torch.testing.assert_close(value, counted)
        assert float((value - honest.mean(0)).norm()) < 0.1 * math.sqrt(d)


def test_caf_without_faults_and_caf_and_smea_on_equal_rows() -> None:
    rows = draw_normal(7, 5)
    torch.testing.assert_close(byzflow.aggregate("caf", rows, f=0), rows.mean(0))
    equal = rows[:1].expand(7, 5)
    for spec in ("caf", "smea"):
        for f in (0, 2):
            torch.testing.assert_close(byzflow.aggregate(spec, equal, f=f), rows[0])


@pytest.mark.parametrize("spec", ["caf", "smea"])
def test_nan_rows_leave_it_finite_and_equal_input_gives_equal_output(spec: str) -> None:
    rows = draw_normal(9, 20)
    rows[4, 7] = torch.nan
    first = byzflow.aggregate(spec, rows, f=2)
    assert torch.isfinite(first).all()
    torch.manual_seed(1)
    np.random.seed(1)
    assert torch.equal(byzflow.aggregate(spec, rows.clone(), f=2), first)


@pytest.mark.sweep(quick=2)
@parametrize_first_and_last_row
@pytest.mark.parametrize("value", [torch.nan, torch.inf, -torch.inf])
@pytest.mark.parametrize("spec", ["krum", "multi_krum", "krum(neighbors=n-f-1)", "bulyan"])
def test_a_row_that_is_not_finite_never_wins(
    spec: str, value: float, where: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    rows = draw_normal(9, 300)
    rows[where] = value
    with_one_bad_entry = rows.clone()
    with_one_bad_entry[where, 1:] = draw_normal(1, 299, seed=1)[0]
    for bad in (rows, with_one_bad_entry):
        for nonfinite in ("reject", "keep"):
            actual = compute_weights(spec, bad, f=1, nonfinite=nonfinite)
            assert actual[where] == 0
            assert float(actual.sum()) == pytest.approx(1)
        serial = byzflow.aggregate(spec, bad, f=1)
        with monkeypatch.context() as small, ThreadPoolExecutor(3) as pool:
            small.setattr(row_table, "TILE_ELEMENTS", 1)
            small.setattr(tiling, "TILE_ELEMENTS", 1)
            calls = [pool.submit(byzflow.aggregate, spec, bad, 1) for _ in range(4)]
            for call in calls:
                torch.testing.assert_close(call.result(), serial)


HOSTILE_VALUES = {
    "nan": torch.nan,
    "inf": torch.inf,
    "-inf": -torch.inf,
    "1e30": 1e30,
    "1e20": 1e20,
    "1e18": 1e18,
}


def corrupt_row(rows: Tensor, where: int, value: float, everywhere: bool = True) -> Tensor:
    bad = rows.clone()
    bad[where, slice(None) if everywhere else 3] = value
    return bad


@pytest.mark.medium
@pytest.mark.parametrize("spec", [*AGGREGATORS, "nnm | median", "arc | nnm | krum", "bucketing | geometric_median"],
                         ids=lambda s: s if isinstance(s, str) else s.operator.name)  # fmt: skip
def test_every_rule_survives_one_hostile_row(spec: str | Entry) -> None:
    operator = byzflow.parse(spec, f=1) if isinstance(spec, str) else make_operator(spec, 1)
    for kind in (*HOSTILE_VALUES, "one nan entry"):
        for where in (0, -1):
            assert_tolerates_hostile_row(operator, kind, where)


def assert_tolerates_hostile_row(operator: Operator, kind: str, where: int) -> None:
    clean = 0.1 * draw_normal(12, 20, dtype=torch.float32)
    honest = clean[1:] if where == 0 else clean[:-1]
    rows = corrupt_row(clean, where, HOSTILE_VALUES.get(kind, torch.nan), kind != "one nan entry")
    value = call_with_sample_extras(operator, rows, honest)
    assert torch.isfinite(value).all()
    if operator.name == "mean" and kind.startswith("1e"):
        torch.testing.assert_close(value, rows.double().mean(0).float())
    elif operator.name == "sign_majority":
        assert float((value - honest.sign().sum(0).sign()).abs().max()) <= 1  # one sign of twelve may tie a vote
    elif operator.declared and operator.bounds(12, 1, 20).breakdown != 0:  # else it says that it bears none
        assert float((value - honest.mean(0)).norm()) < 2 * float(honest.norm(dim=1).max())


@parametrize_first_and_last_row
@pytest.mark.parametrize("value", [torch.nan, torch.inf])
def test_nnm_with_a_row_that_is_not_finite_leaves_the_others_finite(value: float, where: int) -> None:
    for everywhere in (True, False):
        clean = draw_normal(7, 5)
        rows = corrupt_row(clean, where, value, everywhere)
        others = clean[1:] if where == 0 else clean[:-1]
        mixed = byzflow.aggregate("nnm", rows, f=2)
        torch.testing.assert_close(mixed, byzflow.aggregate("nnm", others, f=2))
        kept = byzflow.aggregate("nnm", rows, f=2, nonfinite="keep")
        assert kept.shape == (7, 5)
        assert torch.isfinite(kept[1:] if where == 0 else kept[:-1]).all()


@pytest.mark.parametrize("huge", [1e20, 1e30])
@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
def test_mda_does_not_care_where_a_huge_row_stands(huge: float, dtype: torch.dtype) -> None:
    honest = draw_normal(8, 30, dtype=dtype)
    outlier = torch.full((1, 30), huge, dtype=dtype)
    first = byzflow.aggregate("mda", torch.cat([outlier, honest]), f=1)
    last = byzflow.aggregate("mda", torch.cat([honest, outlier]), f=1)
    assert torch.equal(first, last)
    torch.testing.assert_close(first, honest.mean(0))


@parametrize_first_and_last_row
@pytest.mark.parametrize("value", [torch.nan, 1e30, -1e30, 1e18])
def test_smea_raises_no_linear_algebra_error(value: float, where: int) -> None:
    clean = draw_normal(9, 30, dtype=torch.float32)
    actual = byzflow.aggregate("smea", corrupt_row(clean, where, value), f=2)
    assert float((actual - clean.mean(0)).norm()) < float(clean.norm(dim=1).max())


def test_the_error_of_centered_clipping_does_not_grow_with_the_outlier() -> None:
    honest = draw_normal(9, 20, dtype=torch.float32)
    for spec in ("centered_clipping(tau=1)", "centered_clipping(tau=1, iterations=10)"):
        errors = []
        for huge in (1e2, 1e4, 1e18):
            rows = torch.cat([honest, honest.new_full((1, 20), huge)])
            errors.append(float((byzflow.aggregate(spec, rows) - honest.mean(0)).norm()))
        assert max(errors) < 2
        assert max(errors) - min(errors) < 1e-3


@pytest.mark.parametrize("scale", [1e-3, 1e3])
def test_the_geometric_median_scales_with_its_rows(scale: float) -> None:
    rows = torch.cat([draw_normal(9, 20), 30 + draw_normal(2, 20, seed=1)])
    unscaled = byzflow.aggregate("geometric_median", rows)
    assert float((unscaled - rows.mean(0)).norm()) > 10
    torch.testing.assert_close(byzflow.aggregate("geometric_median", scale * rows), scale * unscaled, rtol=1e-6, atol=0)


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize(("k", "cost", "stalled"), [(4, 38.5, 40), (50, 496, 500)])
def test_the_geometric_median_leaves_a_row_that_it_starts_on(k: int, cost: float, stalled: float) -> None:
    rows = torch.cat([torch.zeros(1, k), 10 * torch.eye(k)]).double()
    assert float(rows.norm(dim=1).sum()) == stalled

    def sum_distances(z: Tensor) -> float:
        return float((rows - z).norm(dim=1).sum())

    for order in (rows, rows.flip(0)):
        assert sum_distances(byzflow.aggregate("geometric_median", order)) < cost + 0.5
    # the minimum lies on the diagonal
    best = min(sum_distances(torch.full((k,), t / 1000, dtype=torch.float64)) for t in range(3000))
    assert sum_distances(byzflow.aggregate("geometric_median", rows)) == pytest.approx(best, rel=1e-5)


@pytest.mark.medium
@pytest.mark.parametrize("c", [100.0, 1000.0])
def test_a_common_offset_does_not_make_bad_rows_win(c: float) -> None:
    for seed in range(60):
        honest = c + 0.01 * draw_normal(7, 1000, seed=seed, dtype=torch.float32)
        bad = c + 0.05 * draw_normal(3, 1000, seed=1000 + seed, dtype=torch.float32)
        rows = torch.cat([bad, honest])
        assert compute_weights("krum", rows, f=3)[:3].sum() == 0
        assert compute_weights("mda", rows, f=3)[:3].sum() == 0
        assert compute_weights("nnm", rows, f=3)[3:, :3].sum() == 0, "honest rows mix with honest rows only"


@pytest.mark.medium
@pytest.mark.parametrize(("n", "lower"), [(2, -0.57), (4, -0.30), (6, -0.20), (10, -0.12)])
def test_the_median_of_an_even_number_is_the_midpoint_on_every_path(
    n: int, lower: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    rows = draw_normal(n, 100_000, seed=n)
    assert float(rows.median(0).values.mean()) == pytest.approx(lower, abs=0.02), "what the lower median would give"
    expected = torch.from_numpy(np.median(rows.numpy(), axis=0))
    assert abs(float(expected.mean())) < 0.01
    torch.testing.assert_close(byzflow.aggregate("median", rows), expected)
    torch.testing.assert_close(byzflow.aggregate("median", list(rows)), expected)
    torch.testing.assert_close(torch.from_numpy(byzflow.aggregate("median", rows.numpy())), expected)
    torch.testing.assert_close(byzflow.aggregate("median", [{"w": row} for row in rows])["w"], expected)
    torch.testing.assert_close(byzflow.aggregate("bucketing(s=1) | median", rows), expected)
    torch.testing.assert_close(byzflow.parse("median").explain(rows).value, expected)
    torch.testing.assert_close(byzflow.aggregate("median", rows.float()), expected.float())
    torch.testing.assert_close(byzflow.aggregate("median", torch.cat([rows, rows[:1] * torch.nan])), expected)
    monkeypatch.setattr(row_table, "TILE_ELEMENTS", 1)
    monkeypatch.setattr(tiling, "TILE_ELEMENTS", 1)
    torch.testing.assert_close(byzflow.aggregate("median", rows[:, :1000]), expected[:1000])


def test_rules_that_stand_on_a_median_take_the_midpoint_too() -> None:
    column = torch.tensor([[0.0], [1.0], [1.8], [10.0]])
    assert byzflow.aggregate("meamed", column, f=1).item() == pytest.approx(2.8 / 3)  # of 0, 1 and 1.8, about 1.4
    column = torch.tensor([[0.0], [4.0], [5.0], [8.0]])  # about 4.5 the nearest are 4, 5 and 8; about 4 they include 0
    assert byzflow.aggregate("meamed", column, f=1).item() == pytest.approx(17 / 3)


@pytest.mark.medium
def test_beta_of_k_over_n_trims_exactly_k_per_side() -> None:
    pairs = [(n, k) for n in range(1, 101) for k in range((n + 1) // 2)]
    short = [(n, k) for n, k in pairs if int(k / n * n) < k]
    assert len(short) == 63, "what int(beta n) would trim one too few of"
    assert (47, 3) in short
    for n, k in pairs:
        operator = byzflow.parse(f"trimmed_mean(beta={k / n!r})")
        assert getattr(operator, "count_trimmed")(n) == k  # noqa: B009
        if (n, k) in short or n in (10, 99):
            ranks = torch.arange(n, dtype=torch.float64).square().unsqueeze(1)
            shuffled = ranks[torch.randperm(n, generator=torch.Generator().manual_seed(n))]
            assert float(operator(shuffled)) == pytest.approx(float(ranks[k : n - k].mean()), rel=1e-12), (n, k)


@pytest.mark.parametrize("beta", [0.5, 0.7, -0.1, "nan"])
def test_trimming_half_of_the_rows_is_refused(beta: float | str) -> None:
    with pytest.raises(SpecError, match="beta must be"):
        byzflow.parse(f"trimmed_mean(beta={beta})")


def compute_reference_bulyan_selection(rows: Tensor, f: int) -> set[int]:
    """Bulyan's first stage as the paper gives it, slowly."""
    left, chosen = list(range(len(rows))), set()
    while len(chosen) < len(rows) - 2 * f:
        k = max(1, len(left) - f - 2)
        scores = {}
        for i in left:
            scores[i] = sum(sorted(float((rows[i] - rows[j]).square().sum()) for j in left if j != i)[:k])
        best = min(left, key=scores.__getitem__)
        chosen.add(best)
        left.remove(best)
    return chosen


@pytest.mark.medium
def test_bulyan_scores_again_after_each_pick() -> None:
    others = 0
    for seed in range(12):
        rows = draw_normal(15, 10, seed=seed)
        iterated, oneshot = (
            find_bulyan_selection("bulyan(f=3)", rows),
            find_bulyan_selection("bulyan(f=3, selection=oneshot)", rows),
        )
        assert iterated == compute_reference_bulyan_selection(rows, 3)
        others += iterated != oneshot
        differ = not torch.allclose(
            byzflow.aggregate("bulyan", rows, f=3), byzflow.aggregate("bulyan(selection=oneshot)", rows, f=3)
        )
        assert differ == (iterated != oneshot)
    assert others >= 7


def test_picking_at_once_keeps_more_colluders_near_the_edge() -> None:
    kept = {"iterated": 0, "oneshot": 0}
    for seed in range(20):
        honest = draw_normal(18, 10, seed=seed)
        bad = (honest.mean(0) - honest.std(0)).expand(5, 10)
        for selection in kept:
            chosen = find_bulyan_selection(f"bulyan(f=5, selection={selection})", torch.cat([bad, honest]))
            kept[selection] += len(chosen & set(range(5)))
    assert kept["oneshot"] / 20 > 4.9
    assert kept["iterated"] / 20 < 4.6


def test_the_second_stage_of_bulyan_trims() -> None:
    rows = draw_normal(15, 1, seed=4)
    f = 3
    chosen = rows[sorted(find_bulyan_selection("bulyan(f=3)", rows)), 0]
    assert len(chosen) == 9
    nearest = chosen[(chosen - chosen.median()).abs().argsort()[: 9 - 2 * f]]
    value = byzflow.aggregate("bulyan", rows, f=f)
    assert float(value) == pytest.approx(float(nearest.mean()))
    assert abs(float(value - chosen.mean())) > 1e-3
    assert int((compute_weights("bulyan", rows, f=f) > 0).sum()) == 3


WEIGHTED_AGGREGATORS = [e for e in AGGREGATORS if "sample_weights" in get_extra_names(e.operator)]
parametrize_weighted_aggregators = pytest.mark.parametrize("entry", WEIGHTED_AGGREGATORS, ids=lambda e: e.operator.name)


@pytest.mark.sweep(quick=12)
@parametrize_weighted_aggregators
@pytest.mark.parametrize("claim", [-1.0, -1e9, float("nan"), float("inf")])
def test_impossible_claims_are_refused(entry: Entry, claim: float) -> None:
    with pytest.raises(ExtraError, match=r"sample_weights.*finite.*>= 0"):
        make_operator(entry, 1)(draw_normal(7, 3), sample_weights=[claim, *[1.0] * 6])


@pytest.mark.sweep(quick=12)
@parametrize_operators(
    entry for entry in WEIGHTED_AGGREGATORS if make_operator(entry, 1).declared
)  # the mean is no defence
@pytest.mark.parametrize("claim", [8.5, 1e3, 1e9, 1e300])
def test_no_claim_takes_over(entry: Entry, claim: float) -> None:
    """It is capped or refused where f rows could claim as much as all others: the weighted form of 2f < n."""
    rows = draw_normal(9, 30)
    operator = make_operator(entry, 1)
    try:
        result = operator.explain(rows, sample_weights=[claim, *[1.0] * 8], **make_constant_loss_extras(operator))
    except ExtraError as error:
        refusal = str(error)
    else:
        assert result.weights is not None
        assert float(result.weights[0]) < 0.5
        return
    assert "sample_weights" in refusal


@pytest.mark.sweep(quick=5)
@parametrize_weighted_aggregators
def test_a_row_that_claims_nothing_weighs_nothing(entry: Entry) -> None:
    operator = make_operator(entry, 1)
    actual = compute_weights(
        operator, draw_normal(7, 3000), sample_weights=[0.0, 2.5, *[1.0] * 5], **make_constant_loss_extras(operator)
    )
    assert actual[0] == 0
    assert actual[1] > actual[2]


@pytest.mark.parametrize("name", ["krum", "multi_krum", "bulyan", "mda", "nnm"])
def test_rules_that_select_take_no_claims(name: str) -> None:
    with pytest.raises(ExtraError, match="does not accept 'sample_weights'"):
        byzflow.aggregate(name, draw_normal(9, 3), f=1, sample_weights=[1e9, *[1.0] * 8])


def test_the_power_of_krum_matters_and_is_2() -> None:
    rows = draw_normal(9, 3, seed=93)
    chosen = {power: int(compute_weights(f"krum(f=2, power={power})", rows).argmax()) for power in (1, 2, 4)}
    assert len(set(chosen.values())) == 3
    distances = torch.cdist(rows, rows)
    for power, row in chosen.items():
        scores = (distances**power).sort(1).values[:, 1:6].sum(1)
        assert row == int(scores.argmin())
    assert int(compute_weights("krum(f=2)", rows).argmax()) == chosen[2]


@pytest.mark.parametrize(
    "name", ["clipping", "arc", "normalize", "momentum", "sign_guard", "nnm", "clipped_clustering"]
)
def test_the_rows_are_not_written_to(name: str) -> None:
    entry = byzflow.installed().find(name)
    rows = 10 * draw_normal(9, 4)
    arrays = rows.numpy().copy()
    arrays.setflags(write=False)  # byzflow reads it, and would fail to write
    mappings = [{"w": row.clone()} for row in rows]
    operator = make_operator(entry, 2)
    extras = make_sample_extras(operator, rows)
    operator(rows, **extras)
    operator(arrays, **{k: v.numpy() for k, v in extras.items()})
    operator(mappings, **{k: {"w": v} for k, v in extras.items()})
    assert np.array_equal(rows.numpy(), arrays)
    assert all(np.array_equal(mapping["w"].numpy(), row) for mapping, row in zip(mappings, arrays, strict=True))


def test_mimic_returns_copies() -> None:
    honest = draw_normal(5, 4)
    before = honest.clone()
    malicious = byzflow.attack("mimic", list(honest), f=2)
    assert torch.equal(malicious[0], honest[0])
    malicious[0].add_(1)
    assert torch.equal(honest, before)
    assert torch.equal(malicious[1], honest[0])


@pytest.mark.sweep(quick=6)
@parametrize_operators_by_tier(ENTRIES)
@pytest.mark.parametrize("dtype", DTYPES)
def test_dtype_and_device_of_the_result_are_those_of_the_rows(entry: Entry, dtype: torch.dtype) -> None:
    operator = make_operator(entry, 1)
    rows = shape_rows(operator, 300 + 20 * draw_normal(operator.min_senders + 3, 2000)).to(dtype)
    value = operator(rows, **make_sample_extras(operator, rows))
    assert value.dtype == dtype
    assert value.device == rows.device
    if operator.shift_invariant:  # norms are about 13,000, and their squares far beyond float16
        assert float((value.double() - 300).abs().max()) < 120


@pytest.mark.skipif(not torch.cuda.is_available(), reason="no GPU here")
@pytest.mark.parametrize("dtype", DTYPES)
def test_on_a_gpu_it_is_as_on_the_cpu(dtype: torch.dtype) -> None:
    for operator in (make_operator(entry, 1) for entry in ENTRIES):
        rows = shape_rows(operator, 1 + draw_normal(operator.min_senders + 3, 500) / 4).to(dtype)
        extras = make_sample_extras(operator, rows)
        value = operator(rows.cuda(), **{k: v.cuda() if isinstance(v, Tensor) else v for k, v in extras.items()})
        assert (value.device.type, value.dtype) == ("cuda", dtype), str(operator)
        torch.testing.assert_close(value.cpu(), operator(rows, **extras), equal_nan=True, msg=str(operator))


@pytest.mark.sweep(quick=12)
@parametrize_all_operators
def test_rows_of_integers_or_of_several_dtypes_or_devices_are_refused(entry: Entry) -> None:
    operator = make_operator(entry, 1)
    rows = list(draw_normal(operator.min_senders + 1, 4))
    extras = make_sample_extras(operator, torch.stack(rows))
    for wrong, words in (
        (rows[1].long(), r"row 1 is torch.int64: only floating-point"),
        (rows[1].bool(), r"row 1 is torch.bool: only floating-point"),
        (rows[1].float(), r"row 1 is torch.float32.*torch.float64"),
        (rows[1].to("meta"), r"row 1.*meta.*cpu"),
    ):
        with pytest.raises(RowsError, match=words):
            operator([rows[0], wrong, *rows[2:]], **extras)


@pytest.mark.sweep(quick=12)
@parametrize_operators(
    entry for entry in ENTRIES if any(parameter.name == "f" for parameter in list_parameters(entry.operator))
)
def test_a_wrong_f_is_refused_at_once(entry: Entry) -> None:
    names = [parameter.name for parameter in list_parameters(entry.operator)]
    others = {name: getattr(make_operator(entry, 1), name) for name in names if name != "f"}
    wrong_values = [1.5, 1.0, True, -1, "two", math.nan]
    if getattr(entry.operator, "f", 0) is not None:  # None is valid where it is the default
        wrong_values.append(None)
    for f in wrong_values:
        with pytest.raises(SpecError, match=r"f must.*int >= 0"):
            entry.operator(f=f, **others)


@pytest.mark.parametrize(
    "spec",
    [
        "centered_clipping(tau={})",
        "clipping(c={})",
        "geometric_median(nu={})",
        "ipm(f=1, tau={})",
        "huber(threshold={})",
    ],
)
@pytest.mark.parametrize("value", ["nan", "inf", "-inf"])
def test_a_threshold_that_is_not_finite_is_refused_at_once(spec: str, value: str) -> None:
    with pytest.raises(SpecError, match="must be a finite number"):
        byzflow.parse(spec.format(value))


@pytest.mark.sweep(quick=12)
@parametrize_operators(
    entry
    for entry in ENTRIES
    if entry.kind != "attack" and make_operator(entry, 3).declared and not entry.operator.needs_server_update
)
def test_half_of_the_rows_byzantine_is_refused(entry: Entry) -> None:
    operator = make_operator(entry, 3)
    rows = draw_normal(6, 4)
    with pytest.raises(NotEnoughSenders, match=rf"least {operator.min_senders} .*got 6"):
        operator(rows, **make_sample_extras(operator, rows))


@pytest.mark.parametrize("row", [1, 4])
def test_errors_about_shapes_name_the_row(row: int) -> None:
    rows = list(draw_normal(5, 4))
    rows[row] = rows[row][:3]
    with pytest.raises(RowsError, match=rf"row {row}.*\(3,\).*\(4,\)"):
        byzflow.aggregate("median", rows)


def test_one_object_in_two_threads() -> None:
    rule = byzflow.parse("nnm | geometric_median", f=2)
    clip = byzflow.parse("centered_clipping(tau=1)")
    problems = [draw_normal(7 + k % 5, 50 + k, seed=k) for k in range(40)]
    with ThreadPoolExecutor(2) as pool:
        for operator in (rule, clip):
            alone = [operator(rows) for rows in problems]
            assert all(map(torch.equal, pool.map(operator, problems), alone))


def test_one_object_twice_in_one_chain() -> None:
    mix = byzflow.parse("nnm", f=2)
    rows = draw_normal(9, 20)
    twice = Chain((mix, mix, byzflow.parse("median")))
    torch.testing.assert_close(twice(rows), byzflow.aggregate("median", mix(mix(rows))))


@pytest.mark.sweep(quick=7, ci=20)
@parametrize_all_operators
def test_nothing_stays_behind_after_an_exception(entry: Entry) -> None:
    operator = make_operator(entry, 1)
    before = dict(vars(operator))
    rows = shape_rows(operator, draw_normal(operator.min_senders + 2, 10))
    extras = make_sample_extras(operator, rows)
    expected = operator(rows, **extras)
    reads_own = getattr(operator, "knowledge", "omniscient") != "omniscient"
    for wrong in (torch.full_like(rows, torch.nan), torch.empty(0, 10), rows.long()):
        with pytest.raises((RowsError, ExtraError) if reads_own else RowsError):
            operator(rows, **extras | {"own": wrong}) if reads_own else operator(wrong, **extras)
    assert vars(operator) == before
    torch.testing.assert_close(operator(rows, **extras), expected, rtol=0, atol=0, equal_nan=True)


@pytest.mark.medium
def test_mda_does_not_list_subsets() -> None:
    for n, f in ((30, 10), (40, 15)):
        for seed in range(3):
            rows = draw_normal(n, 1000, seed=seed, dtype=torch.float32)
            chosen = compute_weights("mda", rows, f=f)
            assert int((chosen > 0).sum()) == n - f
            # no single exchange makes the diameter smaller
            distances = torch.cdist(rows.double(), rows.double())
            inside, outside = chosen.nonzero().flatten().tolist(), (chosen == 0).nonzero().flatten().tolist()
            best = float(distances[inside][:, inside].max())
            for i, j in ((i, j) for i in inside for j in outside):
                other = [j, *(k for k in inside if k != i)]
                assert float(distances[other][:, other].max()) >= best - 1e-9


def test_mda_is_exact() -> None:
    for seed in range(10):
        rows = draw_normal(9, 3, seed=seed)
        distances = torch.cdist(rows, rows)
        best = min(float(distances[list(s)][:, list(s)].max()) for s in combinations(range(9), 6))
        inside = compute_weights("mda", rows, f=3).nonzero().flatten().tolist()
        assert float(distances[inside][:, inside].max()) == pytest.approx(best)


@pytest.mark.parametrize("spec", ["smea", "mva"])
def test_above_its_limit_it_raises_and_recommends_auto(spec: str) -> None:
    with pytest.raises(LimitExceeded, match=r"subsets .* use 'auto'"):
        byzflow.aggregate(spec, draw_normal(40, 5), f=15)
    with pytest.raises(LimitExceeded, match="'auto'"):
        byzflow.aggregate("mda(limit=1)", draw_normal(40, 5), f=15)


def test_centered_clipping_takes_the_callers_state_and_keeps_none() -> None:
    rows = draw_normal(9, 5)
    operator = byzflow.parse("centered_clipping(tau=0.5)")
    first = operator.explain(rows)
    assert torch.equal(operator(rows), first.value)
    assert torch.equal(first.state["center"], first.value)
    center = torch.full((5,), 3.0, dtype=torch.float64)
    difference = rows - center
    expected = center + (difference * (0.5 / difference.norm(dim=1, keepdim=True)).clamp(max=1)).mean(0)
    torch.testing.assert_close(operator(rows, center=center), expected)
    assert torch.equal(center, torch.full((5,), 3.0, dtype=torch.float64))


@pytest.mark.sweep(quick=0, ci=1)
@pytest.mark.parametrize("name", ["opt_ipm", "opt_alie"])
def test_an_optimised_attack_leaves_the_state_of_the_defence_alone(name: str) -> None:
    honest = draw_normal(9, 20)
    state = byzflow.parse("centered_clipping(tau=1)").explain(honest).state
    center = state["center"].clone()
    attack, defence = byzflow.parse(name, f=3), byzflow.parse("centered_clipping(tau=1)")
    before = dict(vars(attack)), dict(vars(defence))
    options = {"against": defence, "against_state": state}
    malicious = [attack(honest, **options), attack(honest, **options)]
    assert torch.equal(*malicious)
    assert (vars(attack), vars(defence)) == before
    assert list(state) == ["center"]
    assert torch.equal(state["center"], center)
    opposite = [{"center": sign * 5 * honest.std(0)} for sign in (1, -1)]
    sides = [attack(honest, against=defence, against_state=defence_state) for defence_state in opposite]
    assert not torch.equal(*sides), "the state plays its part"


def measure_damage(defence: str, honest: Tensor, row: Tensor, f: int) -> float:
    rows = torch.cat([honest, row.expand(f, -1)])
    return float((byzflow.aggregate(defence, rows, f=f) - honest.mean(0)).norm())


@pytest.mark.medium
@pytest.mark.parametrize("name", ["opt_ipm", "opt_alie"])
@pytest.mark.parametrize("defence", [weekly_case("nnm | geometric_median"), "trimmed_mean", weekly_case("krum")])
def test_the_search_finds_nearly_the_best_factor(name: str, defence: str) -> None:
    for seed in range(2):
        honest = 1 + draw_normal(9, 20, seed=seed)
        mean, std = honest.mean(0), honest.std(0)
        factors = [t / 5 for t in range(-100, 101)]
        rows = [-t * mean if name == "opt_ipm" else mean - t * std for t in factors]
        best = max(measure_damage(defence, honest, row, 3) for row in rows)
        malicious = byzflow.attack(name, honest, f=3, against=defence)
        assert torch.equal(malicious[0], malicious[2])
        assert measure_damage(defence, honest, malicious[0], 3) >= 0.95 * best


@pytest.mark.parametrize(
    ("n", "f", "quantile", "paper"),
    [(50, 24, 1.43, 1.75), (50, 12, 0.336, 0.583), (20, 4, 0.157, 0.385), (10, 1, -0.14, None)],
)
def test_alie_shifts_by_a_quantile_of_standard_deviations(n: int, f: int, quantile: float, paper: float | None) -> None:
    honest = 0.01 * draw_normal(n - f, 6)
    mean, std = honest.mean(0), honest.std(0)
    assert float((std - std.sqrt()).abs().min()) > 0.05, "a root of the deviation would show"
    for z, expected in (("quantile", quantile), ("paper-v1", paper)):
        if expected is None:
            continue
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")  # a z below 0 may be warned of
            malicious = byzflow.attack(f"alie(z={z})", honest, f=f)
        assert ((mean - malicious[0]) / std).tolist() == pytest.approx([expected] * 6, abs=0.005)


def test_alie_takes_any_sequence() -> None:
    honest = draw_normal(8, 5)
    expected = byzflow.attack("alie(z=1)", honest, f=2)
    for rows in (list(honest), tuple(honest), honest.numpy(), list(honest.numpy()), [{"w": row} for row in honest]):
        malicious = byzflow.attack("alie(z=1)", rows, f=2)
        assert len(malicious) == 2
        last = malicious[1]["w"] if isinstance(malicious[1], dict) else malicious[1]
        torch.testing.assert_close(torch.as_tensor(last), expected[1])


def test_noise_with_a_seed_differs_between_rounds_and_repeats_between_runs() -> None:
    honest = draw_normal(5, 30)
    runs = []
    for _ in range(2):
        attack, state = byzflow.parse("gaussian(seed=4)", f=2), {}
        malicious = []
        for _ in range(3):
            result = attack.explain(honest, **state)
            malicious.append(result.value)
            state = result.state
        runs.append(torch.stack(malicious))
    assert torch.equal(*runs)
    rows = runs[0].view(-1, 30)
    assert len({tuple(row.tolist()) for row in rows}) == 6, "every attacker in every round has its own"
    assert not torch.equal(byzflow.attack("gaussian(seed=5)", honest, f=2), runs[0][0])


@pytest.mark.parametrize("direction", ["std", "unit", "sign"])
@pytest.mark.parametrize("name", ["min_max"])
def test_min_max_keeps_to_its_constraint_and_touches_it(name: str, direction: str) -> None:
    for seed in range(8):
        honest = 0.5 + draw_normal(9, 20, seed=seed)
        malicious = byzflow.attack(f"{name}(direction={direction})", honest, f=2)[0]
        allowed = float(torch.pdist(honest).max())
        assert float((honest - malicious).norm(dim=1).max()) == pytest.approx(allowed, rel=1e-9)


@pytest.mark.parametrize("bound", ["min", "max"])
@pytest.mark.parametrize("name", ["min_sum"])
def test_min_sum_keeps_to_its_constraint_and_touches_it(name: str, bound: str) -> None:
    for seed in range(8):
        honest = 0.5 + draw_normal(9, 20, seed=seed)
        malicious = byzflow.attack(f"{name}(bound={bound})", honest, f=2)[0]
        sums = torch.cdist(honest, honest).square().sum(1)
        allowed = float(sums.min() if bound == "min" else sums.max())
        assert float((honest - malicious).square().sum()) == pytest.approx(allowed, rel=1e-9)


@pytest.mark.parametrize("name", ["dnc"])
def test_dnc_raises_when_no_row_survives_every_round(name: str) -> None:
    """Each iteration looks at one coordinate and drops 2 of 5 rows; over many of them none is left."""
    rows = 10 * torch.eye(5, dtype=torch.float64)
    with pytest.raises(RowsError, match="dropped every row"):
        byzflow.aggregate(f"{name}(r=1, iters=50)", rows, f=2)


@pytest.mark.parametrize("name", ["sign_guard"])
def test_the_upper_norm_test_of_sign_guard_drops_a_long_row(name: str) -> None:
    honest = 1 + 0.1 * draw_normal(9, 200)
    long = 50 * honest[:1]  # of the same signs, so that only its norm tells
    actual = compute_weights(name, torch.cat([honest, long]), f=1)
    assert actual[-1] == 0
    assert int((actual[:-1] > 0).sum()) == 9


@pytest.mark.parametrize("name", ["partial_drop"])
def test_partial_drop_changes_its_row(name: str) -> None:
    honest = 1 + draw_normal(5, 100)
    malicious = byzflow.attack(name, honest, f=1)
    assert 0 < int((malicious == 0).sum()) < 100


@pytest.mark.parametrize("spec", ["krum", "multi_krum", "nnm", "medoid"])
def test_self_is_left_out_by_index_even_where_others_seem_nearer(spec: str) -> None:
    """A Gram whose diagonal is noise: duplicates come out at a distance below that of a row to itself."""
    operator = byzflow.parse(spec, f=1)
    assert isinstance(operator, Mixing)
    rows = draw_normal(7, 20)
    rows[1] = rows[0]
    rows[4] = rows[3]
    exact = make_gram(rows)
    expected = operator.weights(exact)
    for seed in range(10):
        noise = torch.diag(1e-7 * draw_normal(8, seed=seed).abs())
        actual = operator.weights(Gram(exact.inner - noise, 7))
        torch.testing.assert_close(actual @ rows, expected @ rows)  # which of two equal rows is taken may change
        if spec == "nnm":
            assert (actual.diagonal() > 0).all()


def test_a_row_is_no_neighbour_of_its_own() -> None:
    """Two equal rows, far from the others, are each other's nearest, and cost nothing; alone they would win."""
    rows = torch.tensor([[100.0], [100.0], [0.0], [1.0], [2.0], [3.0], [4.0]])
    assert compute_weights("krum(f=2)", rows)[:2].sum() == 0
    crowd = torch.cat([torch.zeros(6, 1), torch.arange(1.0, 4.0).unsqueeze(1)])  # of 9 the 5 nearest, 6 of them equal
    assert (compute_weights("nnm(f=4)", crowd).diagonal() > 0).all()


@pytest.mark.medium
@pytest.mark.parametrize("spec", ["median", "meamed"])
def test_more_elements_than_a_quantile_takes(spec: str) -> None:
    d = 2**24 // 3 + 5
    base = torch.arange(d, dtype=torch.float32) % 1000
    rows = torch.stack([base, base + 1, base + 5])
    assert rows.numel() > 2**24
    value = byzflow.aggregate(spec, rows, f=1)
    assert float((value - base - (1 if spec == "median" else 0.5)).abs().max()) == 0


@pytest.mark.parametrize(
    ("spec", "error", "words"),
    [
        ("avarage", UnknownOperator, "did you mean average"),
        ("fed_avg_robust_v9", UnknownOperator, "unknown operator"),
        ("krum(f=1, m=2)", SpecError, "krum has no parameter 'm'"),
        ("krum(f=1, neighbours=n-f-1)", SpecError, "did you mean neighbors"),
        ("multi_krum(f=1, m=0)", SpecError, "m must be"),
        ("trimmed_mean(f=1, beta=2)", SpecError, "beta must be"),
    ],
)
def test_what_is_unknown_or_wrong_raises(spec: str, error: type[Exception], words: str) -> None:
    with pytest.raises(error, match=words):
        byzflow.aggregate(spec, draw_normal(9, 3))


@pytest.mark.parametrize(
    "entry", [e for e in AGGREGATORS if "server" in e.operator.vectors], ids=lambda e: e.operator.name
)
def test_a_missing_server_gradient_raises(entry: Entry) -> None:
    operator = make_operator(entry, 1)
    rows = draw_normal(7, 3)
    operator(rows, **make_sample_extras(operator, rows))
    with pytest.raises(ExtraError, match="server"):
        operator(rows)


@pytest.mark.medium
def test_attacks_send_as_many_rows_as_are_asked_for() -> None:
    for entry in byzflow.installed().of_kind("attack"):
        for f in (0, 1, 3):
            attack = make_operator(entry, f)
            assert isinstance(attack, Attack)
            honest = draw_normal(max(9, attack.min_senders), 4)
            malicious = attack(honest, **make_sample_extras(attack, honest))
            assert malicious.shape == (f, 4)
