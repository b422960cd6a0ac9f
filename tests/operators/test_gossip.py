"""Gossip aggregators match plain reference implementations, and tolerate extreme values."""

import math
from collections.abc import Callable

import numpy as np
import pytest
import torch

import byzflow
from byzflow.errors import ExtraError, NotEnoughSenders, SpecError
from byzflow.gram import Gram
from byzflow.rows import Rows
from byzflow.testing import check_operator
from byzflow_gossip.sketchguard import SketchGuard


def list_neighbour_distances(rows: np.ndarray) -> list[float]:
    return [math.dist(row, rows[0]) for row in rows[1:]]


def mix_neighbours(rows: np.ndarray, w: list[float], share: list[float]) -> np.ndarray:
    result = rows[0].copy()
    for j, row in enumerate(rows[1:]):
        if share[j] > 0:
            result += w[j] * share[j] * (row - rows[0])
    return result


def mix_clipped_neighbours(rows: np.ndarray, w: list[float], tau: float) -> np.ndarray:
    return mix_neighbours(rows, w, [min(1.0, tau / r) if r > 0 else 1.0 for r in list_neighbour_distances(rows)])


def compute_reference_gossip(rows: np.ndarray, w: list[float], b: float) -> np.ndarray:
    return mix_neighbours(rows, w, [1.0] * len(w))


def compute_reference_clipped_gossip(rows: np.ndarray, w: list[float], b: float) -> np.ndarray:
    weight, total = 0.0, 0.0
    for r, share in sorted(zip(list_neighbour_distances(rows), w, strict=True)):
        if weight >= sum(w) - b - 1e-6:
            break
        weight, total = weight + share, total + share * r * r
    return mix_clipped_neighbours(rows, w, math.sqrt(total / b))


def compute_reference_cs_plus(rows: np.ndarray, w: list[float], b: float) -> np.ndarray:
    weight, tau = 0.0, 0.0
    for r, share in sorted(zip(list_neighbour_distances(rows), w, strict=True)):
        weight += share
        if weight > sum(w) - 2 * b + 1e-6:
            break
        tau = r
    return mix_clipped_neighbours(rows, w, tau)


def compute_reference_gts(rows: np.ndarray, w: list[float], b: float) -> np.ndarray:
    share, left = [1.0] * len(w), b
    for r, j in sorted(((r, j) for j, r in enumerate(list_neighbour_distances(rows))), reverse=True):
        cut = min(left, w[j])
        share[j], left = (w[j] - cut) / w[j], left - cut
        assert r >= 0
    return mix_neighbours(rows, w, share)


REFERENCES: dict[str, Callable[[np.ndarray, list[float], float], np.ndarray]] = {
    "gossip": compute_reference_gossip,
    "clipped_gossip": compute_reference_clipped_gossip,
    "cs_plus": compute_reference_cs_plus,
    "gts": compute_reference_gts,
}
parametrize_all_rules = pytest.mark.parametrize("name", REFERENCES)
parametrize_robust_rules = pytest.mark.parametrize("name", [name for name in REFERENCES if name != "gossip"])


def format_spec(name: str, b: float) -> str:
    return name if name == "gossip" else f"{name}(b={b!r})"


@pytest.mark.medium
@parametrize_all_rules
def test_gossip_aggregators_match_their_loop_definitions(name: str) -> None:
    rng = np.random.default_rng(5)
    for _ in range(1000 // len(REFERENCES)):
        k, d = int(rng.integers(1, 12)), int(rng.integers(1, 6))
        rows = rng.normal(size=(k + 1, d)) * rng.uniform(0.1, 10, size=(k + 1, 1))
        w = rng.dirichlet(np.ones(k + 1))
        b = float(rng.uniform(0.01, 0.7))
        result = byzflow.parse(format_spec(name, b))(rows, weights=w)
        np.testing.assert_allclose(result, REFERENCES[name](rows, w[1:].tolist(), b), rtol=1e-9, atol=1e-9)


@parametrize_all_rules
def test_without_weights_each_row_weighs_as_much_and_f_neighbours_are_byzantine(name: str) -> None:
    rows = np.random.default_rng(1).normal(size=(9, 4))
    result = byzflow.parse(name, f=2)(rows)
    np.testing.assert_allclose(result, REFERENCES[name](rows, [1 / 9] * 8, 2 / 9), rtol=1e-9)
    with_weights = byzflow.parse(name, f=2)(rows, weights=np.full(9, 1 / 9))
    np.testing.assert_allclose(result, with_weights, rtol=1e-12)


@parametrize_robust_rules
def test_f_is_the_weight_of_the_heaviest_neighbours(name: str) -> None:
    rows = np.random.default_rng(2).normal(size=(7, 3))
    w = np.array([0.1, 0.05, 0.3, 0.1, 0.15, 0.2, 0.1])
    result = byzflow.parse(name, f=2)(rows, weights=w)
    np.testing.assert_allclose(result, REFERENCES[name](rows, w[1:].tolist(), 0.5), rtol=1e-9)


@pytest.mark.parametrize(("k", "weight", "b"), [(10, 0.1, 0.2), (4, 0.3, 0.4)])
def test_gts_splits_the_weight_at_the_boundary(k: int, weight: float, b: float) -> None:
    """The authors' code keeps 0.7 in both."""
    rows = torch.arange(k + 1.0)[:, None]
    for dtype in (torch.float64, torch.float32):
        w = torch.tensor([1 - k * weight, *[weight] * k], dtype=dtype)
        kept = byzflow.parse(f"gts(b={b})").explain(rows, weights=w).weights
        assert kept is not None
        assert float(kept[1:].sum()) == pytest.approx(0.8, abs=1e-7)
        assert float(kept[-1]) == 0


def test_cs_plus_at_the_ends_of_b() -> None:
    rows = torch.tensor([[0.0], [1.0], [2.0], [3.0], [4.0]], dtype=torch.float64)
    assert float(byzflow.parse("cs_plus(b=0)")(rows)) == pytest.approx(2)
    assert float(byzflow.parse("cs_plus(b=0.41)")(rows)) == 0  # all of 0.8 is less than twice b
    assert float(byzflow.parse("cs_plus(b=0.2)")(rows)) == pytest.approx((1 + 2 + 2 + 2) / 5)
    assert float(byzflow.parse("cs_plus(b=0.2, step=0.5)")(rows)) == pytest.approx((1 + 2 + 2 + 2) / 10)
    assert float(byzflow.parse("clipped_gossip(b=0)")(rows)) == pytest.approx(2)
    assert float(byzflow.parse("clipped_gossip(tau=0)")(rows)) == 0


@parametrize_robust_rules
@pytest.mark.parametrize("b", [1e-7, 1e-9, 1e-320])
def test_a_tiny_byzantine_weight_is_tolerated(name: str, b: float) -> None:
    """As small as what rounding is allowed, or smaller."""
    rows = np.array([[0.0], [1.0], [2.0], [3.0], [1e30]])
    w = np.array([0.25 - b, 0.25, 0.25, 0.25, b])
    assert 0 <= float(byzflow.parse(format_spec(name, b))(rows, weights=w)[0]) < 4 / math.sqrt(b)


def test_adaptive_clipping_handles_several_byzantine_neighbours() -> None:
    """N13: the second largest distance would let one of two far liars set the length."""
    rows = torch.tensor([[0.0], *[[1.0]] * 6, [1e9], [1e9]], dtype=torch.float64)
    assert float(byzflow.parse("clipped_gossip(f=2)")(rows)) == pytest.approx((6 + 2 * math.sqrt(3)) / 9)


@pytest.mark.sweep(quick=10)
@parametrize_all_rules
@pytest.mark.parametrize("value", [math.nan, math.inf, -math.inf])
@pytest.mark.parametrize("policy", ["reject", "keep"])
@pytest.mark.parametrize("weighted", [True, False])
def test_a_row_that_is_not_finite_counts_as_the_own_one(name: str, value: float, policy: str, weighted: bool) -> None:
    rows = np.random.default_rng(3).normal(size=(8, 3))
    w = np.array([0.2, 0.1, 0.15, 0.05, 0.1, 0.1, 0.2, 0.1]) if weighted else np.full(8, 1 / 8)
    bad = rows.copy()
    bad[[2, 5], 1] = value
    clean = rows.copy()
    clean[[2, 5]] = rows[0]
    rule = byzflow.parse(format_spec(name, 0.3))
    extras = {"weights": w} if weighted else {}
    result = rule.explain(bad, nonfinite=policy, **extras)  # type: ignore[arg-type]
    np.testing.assert_allclose(result.value, REFERENCES[name](clean, w[1:].tolist(), 0.3), rtol=1e-9)
    if policy == "reject":
        assert result.rejected == (2, 5)


@pytest.mark.sweep(quick=12)
@parametrize_robust_rules
@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
@pytest.mark.parametrize("huge", [1e18, 1e30, -1e30, 3e38])
def test_a_huge_row_moves_the_result_no_further_than_others(name: str, dtype: torch.dtype, huge: float) -> None:
    rows = torch.from_numpy(np.random.default_rng(4).normal(size=(8, 3))).to(dtype)
    for place in (1, 7):
        bad = rows.clone()
        bad[place] = huge
        value = byzflow.parse(name, f=1)(bad)
        assert bool(torch.isfinite(value).all())
        assert float((value - rows[0]).norm()) < 8


@pytest.mark.sweep(quick=10)
@parametrize_robust_rules
@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
@pytest.mark.parametrize("huge", [1e8, 1e12, 1e30])
def test_low_weight_attackers_may_send_most_rows(name: str, dtype: torch.dtype, huge: float) -> None:
    """Beside so many huge rows nothing is left of the honest distances in the inner products."""
    rng = np.random.default_rng(8)
    rows, w = rng.normal(size=(10, 3)).astype(np.float32), np.full(10, 0.01)
    w[:4] = 0.19, 0.25, 0.25, 0.25
    far = rows.astype(np.float64)
    far[4:] *= 1e8
    bad = torch.from_numpy(rows).to(dtype)
    bad[4:] *= huge
    value = byzflow.parse(f"{name}(b=0.06)")(bad, weights=w)
    np.testing.assert_allclose(value, REFERENCES[name](far, w[1:].tolist(), 0.06), rtol=1e-6, atol=1e-6)


def test_float64_rows_whose_distances_overflow() -> None:
    rows = np.zeros((5, 2))
    rows[1:4] = 1
    rows[4] = 1e200
    for name in ("clipped_gossip(f=1)", "cs_plus(f=1)", "gts(f=1)", "clipped_gossip(tau=1)"):
        value = byzflow.parse(name)(rows)
        assert np.isfinite(value).all()
        assert np.abs(value).max() < 2


def test_invalid_gossip_arguments_raise() -> None:
    rows = torch.randn(5, 2, dtype=torch.float64)
    with pytest.raises(NotEnoughSenders, match=r"least 7.*got 5"):
        byzflow.parse("gts(f=3)")(rows)
    with pytest.raises(SpecError, match=r"needs f.*or b"):
        byzflow.parse("cs_plus")(rows)
    refused = [
        ([0.5] * 5, "sum to 1"),
        ([0.5] * 2, "row: 5, got 2"),
        ([0.5, -0.5, 0.5, 0.25, 0.25], ">= 0, got -0.5"),
        ([math.nan] * 5, "finite"),
    ]
    for w, message in refused:
        with pytest.raises(ExtraError, match=message):
            byzflow.parse("gts(b=0.1)")(rows, weights=w)
    rows[0, 0] = math.nan
    with pytest.raises(SpecError, match="reference update holds NaN"):
        byzflow.parse("gts(b=0.1)")(rows)


def test_an_own_row_elsewhere_and_neighbours_without_one() -> None:
    rows = np.random.default_rng(6).normal(size=(6, 2))
    reordered = rows[[1, 2, 0, 3, 4, 5]]
    expected = byzflow.parse("cs_plus(f=1)")(rows)
    np.testing.assert_allclose(byzflow.parse("cs_plus(f=1, reference_index=2)")(reordered), expected, rtol=1e-12)
    with_absent = byzflow.parse("cs_plus(f=1, absent=2)")(rows)
    with_copies = byzflow.parse("cs_plus(f=1)")(np.concatenate([rows, rows[:1], rows[:1]]))
    np.testing.assert_allclose(with_absent, with_copies, rtol=1e-12)


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize(
    "name", ["clipped_gossip(f=2, reference_index=3)", "nnm(f=1) | cs_plus(f=1, reference_index=3)"]
)
def test_the_contract_where_the_clipping_is_adaptive_and_in_chains(name: str) -> None:
    check_operator(name)


def compute_reference_rtc(rows: np.ndarray, w: list[float], b: float) -> np.ndarray:
    left, weight = set(range(len(w))), 0.0
    for _, j in sorted((-r, j) for j, r in enumerate(list_neighbour_distances(rows))):
        if weight >= b - 1e-6:
            break
        left.remove(j)
        weight += w[j]
    r = list_neighbour_distances(rows)
    tau = math.sqrt(sum(w[j] * r[j] ** 2 for j in left) / b)
    return mix_neighbours(
        rows, w, [(min(1.0, tau / r[j]) if r[j] else 1.0) if j in left else 0.0 for j in range(len(w))]
    )


def compute_reference_ios(rows: np.ndarray, w: list[float], f: int) -> np.ndarray:
    weights = [1 - sum(w), *w]
    for _ in range(f):
        mean = np.average(rows, axis=0, weights=weights)
        distances = [math.dist(row, mean) if k and weights[k] else -1.0 for k, row in enumerate(rows)]
        weights[int(np.argmax(distances))] = 0.0
    return np.average(rows, axis=0, weights=weights)


@pytest.mark.parametrize("seed", range(8))
def test_rtc_and_ios_do_what_their_definitions_say(seed: int) -> None:
    random = np.random.default_rng(seed)
    rows = random.normal(size=(8, 5))
    rows[6:] += 30
    w = list(random.uniform(0.05, 0.12, 7))
    weights = torch.tensor([1 - sum(w), *w])
    b = sum(sorted(w)[-2:])
    actual = byzflow.aggregate("rtc(f=2)", rows, weights=weights)
    np.testing.assert_allclose(actual, compute_reference_rtc(rows, w, b), rtol=1e-9)
    np.testing.assert_allclose(
        byzflow.aggregate("ios(f=2)", rows, weights=weights), compute_reference_ios(rows, w, 2), rtol=1e-9
    )
    assert abs(byzflow.aggregate("ios(f=2)", rows)).max() < 3


def test_balance_takes_neighbours_within_a_radius_that_shrinks() -> None:
    rows = np.array([[10.0, 0.0], [11.0, 0.0], [12.5, 0.0], [100.0, 0.0]])
    assert byzflow.aggregate("balance", rows).tolist() == [10.875, 0.0]  # 11 and 12.5 are within 3
    assert byzflow.aggregate("balance", rows, round=100).tolist() == [10.5, 0.0]  # 11 is within 3/e
    assert byzflow.aggregate("balance(gamma=0.01)", rows).tolist() == [10.0, 0.0]


def build_count_sketch_matrix(d: int, size: int) -> np.ndarray:
    """Return the groups and signs of `sketchguard` as a matrix (d, size), from its sketches of unit vectors."""
    unit = torch.eye(d, dtype=torch.float64)
    gram = Gram(torch.zeros(d + 1, d + 1, dtype=torch.float64), d, source=Rows.of(unit))
    return SketchGuard(size=size).compute_sketches(gram).numpy()


def test_a_count_sketch_adds_each_coordinate_to_one_group_with_a_random_sign() -> None:
    signs = build_count_sketch_matrix(400, 20)
    assert (np.abs(signs).sum(1) == 1).all()
    assert 150 < (signs.sum(1) > 0).sum() < 250
    assert np.abs(signs).sum(0).min() > 5


@pytest.mark.medium
@pytest.mark.parametrize("size", [1, 4, 30])
def test_sketchguard_takes_neighbours_that_are_near_in_the_sketch_and_in_full(size: int) -> None:
    signs, rng, refused = build_count_sketch_matrix(12, size), np.random.default_rng(size), 0
    for _ in range(50):
        rows = 1 + rng.normal(size=(9, 12)) * rng.uniform(0, 0.4, size=(9, 1))
        limit = 0.3 * math.exp(-0.5)
        near = [row for row in rows[1:] if math.dist(row, rows[0]) <= limit * math.hypot(*rows[0])]
        own = rows[0] @ signs
        passed = [row for row in near if math.dist(row @ signs, own) <= limit * math.hypot(*own)]
        refused += len(near) - len(passed)
        expected = (rows[0] + np.mean(passed, axis=0)) / 2 if passed else rows[0]
        np.testing.assert_allclose(byzflow.aggregate(f"sketchguard(size={size})", rows, round=50), expected, rtol=1e-9)
    assert refused, "the sketch decides, too"


def test_sketchguard_and_rows_that_an_attacker_may_choose() -> None:
    """With one coordinate, a sketch is the row itself, and so `balance` decides alone."""
    rows = np.array([[10.0], [11.0], [11.0], [12.5], [-10.0], [1e30], [math.nan]])
    before = rows.copy()
    assert byzflow.aggregate("sketchguard", rows).tolist() == [10.75]
    assert byzflow.aggregate("balance", rows).tolist() == [10.75]
    np.testing.assert_array_equal(rows, before)
    assert byzflow.aggregate("sketchguard", rows[:1]).tolist() == [10.0]


def test_a_bad_model_with_a_good_sketch_is_found() -> None:
    rows, signs = np.ones((2, 12)), build_count_sketch_matrix(12, 1)
    rows[1, : np.abs(signs[:, 0].cumsum()).argmin() + 1] = 1e6  # up to here there are as many + as -
    assert np.ptp(rows @ signs) == 0
    assert byzflow.aggregate("sketchguard(size=1)", rows).tolist() == [1.0] * 12


def test_ubar_takes_near_neighbours_that_are_good_on_the_own_data() -> None:
    rows = np.array([[0.0], [1.0], [2.0], [3.0], [900.0]])
    losses = [1.0, 5.0, 0.5, 0.1, 0.0]
    assert byzflow.aggregate("ubar(rho=0.5)", rows, losses=losses).tolist() == [1.0]  # of 1 and 2 the second is good
    assert byzflow.aggregate("ubar(rho=0.25)", rows, losses=losses).tolist() == [0.5]  # none is good: the best one
    assert byzflow.aggregate("ubar(rho=0.5)", rows, losses=[1.0, math.nan, 0.5, 0, 0]).tolist() == [1.0]
    with pytest.raises(ExtraError, match="needs losses"):
        byzflow.aggregate("ubar", rows)


def test_bridge_screens_the_neighbours_of_each_coordinate_and_keeps_the_own_value() -> None:
    rows = np.array([[5.0, 0.0], [1.0, 1.0], [2.0, -1e30], [3.0, 2.0], [1e30, 3.0]])
    assert byzflow.aggregate("bridge(f=1)", rows).tolist() == [(5 + 2 + 3) / 3, (0 + 1 + 2) / 3]
    assert byzflow.aggregate("bridge(f=1, screen=median)", rows).tolist() == [3.75, 0.75]
    with pytest.raises(NotEnoughSenders, match="at least 4"):
        byzflow.aggregate("bridge(f=1)", rows[:3])
