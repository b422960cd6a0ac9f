"""Rules that look for a centre: huber, auto_gm, aksel, foundation_fl, fed_rdf; and rules of signs."""

import math

import pytest
import torch
from torch import Tensor

import byzflow
from byzflow.errors import SpecError
from byzflow_aggregators.auto_gm import compute_trust_weights


def draw_rows(n: int = 9, d: int = 40, seed: int = 0) -> Tensor:
    return torch.randn(n, d, generator=torch.Generator().manual_seed(seed), dtype=torch.float64)


def test_huber_lies_between_the_mean_and_the_geometric_median() -> None:
    x = draw_rows()
    torch.testing.assert_close(byzflow.aggregate("huber(threshold=1e9)", x), x.mean(0))
    gap = byzflow.aggregate("huber(threshold=1e-4)", x) - byzflow.aggregate("geometric_median", x)
    assert float(gap.norm()) < 1e-4


def test_huber_is_a_minimum() -> None:
    x, threshold = draw_rows(7, 5), 1.5

    def compute_huber_loss(z: Tensor) -> Tensor:
        r = (x - z).norm(dim=1)
        return torch.where(r <= threshold, r**2 / 2, threshold * (r - threshold / 2)).sum()

    best = byzflow.aggregate(f"huber(threshold={threshold})", x)
    g = torch.Generator().manual_seed(0)
    for size in (1e-1, 1e-2, 1e-3):
        for _ in range(50):
            assert compute_huber_loss(best) <= compute_huber_loss(
                best + size * torch.randn(5, generator=g, dtype=torch.float64)
            )


@pytest.mark.sweep(quick=4)
@pytest.mark.parametrize("scale", [1e3, 1e30, 1e100])
@pytest.mark.parametrize("spec", ["geometric_median", "huber(threshold=2)", "auto_gm(lam=100)"])
def test_a_bare_majority_brings_the_centre_back_from_any_distance(spec: str, scale: float) -> None:
    x = draw_rows(41, 30)
    x[:20] = scale * draw_rows(20, 30, 1)
    assert float((byzflow.aggregate(spec, x, f=20) - x[20:].mean(0)).norm()) < 3
    x[:20] = scale
    assert float((byzflow.aggregate(spec, x, f=20) - x[20:].mean(0)).norm()) < 100


def test_the_trust_of_auto_gm_by_hand() -> None:
    # eta is 1.5 over the two nearest; over all three it would be 8/3, nearer than the third
    assert compute_trust_weights(torch.tensor([1.0, 0.0, 5.0]).double(), 2.0).tolist() == [0.25, 0.75, 0.0]
    assert compute_trust_weights(torch.tensor([1e30, 1e30]).double(), 2.0).tolist() == [0.5, 0.5]


def test_auto_gm_drops_outliers_and_evens_weights_with_lam() -> None:
    x = draw_rows()
    x[8] += 50
    weights = byzflow.parse("auto_gm(lam=30)").explain(x).weights
    assert weights is not None
    assert float(weights[8]) < 1e-6
    assert float(weights[:8].min()) > 0.05
    even = byzflow.aggregate("auto_gm(lam=1e9)", x)
    torch.testing.assert_close(even, byzflow.aggregate("geometric_median", x), rtol=1e-4, atol=1e-4)


def test_aksel_keeps_the_rows_nearest_to_the_median() -> None:
    x = draw_rows(9)
    nearest = (x - byzflow.aggregate("median", x)).norm(dim=1).argsort()
    torch.testing.assert_close(byzflow.aggregate("aksel", x), x[nearest[:5]].mean(0))
    torch.testing.assert_close(byzflow.aggregate("aksel(mode=n-f)", x, f=2), x[nearest[:7]].mean(0))
    with pytest.raises(SpecError, match="needs f"):
        byzflow.parse("aksel(mode=n-f)")


@pytest.mark.parametrize("m", [None, 0, 3])
@pytest.mark.parametrize("base", ["trimmed_mean", "median"])
def test_foundation_fl_copies_the_row_farthest_from_both_corners(base: str, m: int | None) -> None:
    x = draw_rows(9)
    corners = torch.minimum((x - x.max(0).values).norm(dim=1), (x - x.min(0).values).norm(dim=1))
    copies = x[corners.argmax()].expand(4 if m is None else m, -1)
    spec = f"foundation_fl(base={base}, m={'none' if m is None else m})"
    expected = byzflow.aggregate(base, torch.cat([x, copies]), f=2)
    torch.testing.assert_close(byzflow.aggregate(spec, x, f=2), expected)


def test_fed_rdf_finds_the_mode() -> None:
    g = torch.Generator().manual_seed(0)
    low = 0.3 * torch.randn(40, 200, generator=g)
    high = 6 + 2 * torch.randn(30, 200, generator=g)
    x = torch.cat([low, high])
    mode = byzflow.aggregate("fed_rdf", x)
    assert float(mode.abs().max()) < 0.3
    assert float(byzflow.aggregate("median", x).mean()) > 0.3  # at the edge of the low values


def test_fed_rdf_agrees_with_the_density_written_out() -> None:
    x = draw_rows(15, 30)
    median = x.sort(0).values[7]
    spread = 1.4826 * (x - median).abs().sort(0).values[7]
    u = (x - median) / spread
    density = torch.exp(-((u[:, None] - u[None, :]) ** 2) / 2).sum(1)
    actual = byzflow.aggregate("fed_rdf", x)
    chosen = density.gather(0, (x - actual).abs().argmin(0, keepdim=True))[0]
    assert ((x - actual).abs().min(0).values == 0).all()  # it is the value of a row
    assert (chosen >= density.max(0).values * (1 - 2e-2)).all()  # the series stops after a few terms


@pytest.mark.parametrize("huge", [1e3, 1e30, -1e38])
def test_fed_rdf_does_not_look_at_far_values(huge: float) -> None:
    x = draw_rows(11).float()
    x[0], x[1] = huge, -huge
    assert float(byzflow.aggregate("fed_rdf", x, f=2).abs().max()) < 4
    x[:5] = huge  # all the attackers that 2f < n allows, in one place
    assert float(byzflow.aggregate("fed_rdf", x, f=5).abs().max()) < 4


def test_fed_rdf_of_equal_values() -> None:
    x = torch.tensor([[2.0, 1.0], [2.0, 7.0], [2.0, 7.0], [5.0, 7.0]])
    assert byzflow.aggregate("fed_rdf", x).tolist() == [2, 7]


def test_sign_majority_takes_the_majority_sign() -> None:
    x = torch.tensor([[1e30, -1.0, 0.0, 2.0], [-1, -5.0, 0.0, -2.0], [-1, 9.0, 1.0, 0.0]])
    assert byzflow.aggregate("sign_majority(scale=0.5)", x).tolist() == [-0.5, -0.5, 0.5, 0.0]
    assert byzflow.parse("sign_majority").explain(x).weights is None


def test_rlr_negates_coordinates_with_too_few_agreeing_signs() -> None:
    x = torch.tensor([[1.0, 1.0, 0.0], [1.0, 1.0, 0.0], [1.0, 1.0, 0.0], [-2.0, 1.0, 8.0]])
    assert byzflow.aggregate("rlr(threshold=3)", x).tolist() == [-0.25, 1.0, -2.0]
    assert byzflow.aggregate("rlr(threshold=4)", x).tolist() == [-0.25, 1.0, -2.0]
    assert byzflow.aggregate("rlr(threshold=4.5)", x).tolist() == [-0.25, -1.0, -2.0]
    assert byzflow.aggregate("rlr(threshold=0)", x).tolist() == [0.25, 1.0, 2.0]
    assert math.isfinite(byzflow.aggregate("rlr(threshold=2)", torch.tensor([[3e38], [3e38]])).item())
