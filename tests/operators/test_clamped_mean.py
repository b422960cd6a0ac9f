"""`clamped_mean` follows its definition and its bounds, and one client cannot take over a large model under it."""

import math

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

import byzflow
from byzflow.aggregation.participation import aggregate_round, resolve_aggregator
from byzflow.engine.clamping import unmix_selected_rows
from byzflow.engine.passes.with_c import kernels
from byzflow.errors import ExtraError, SpecError
from byzflow.rows import Mixed, Rows, Shifted
from tests.operators.adam_updates import MODEL_SIZE, concentrate_first_update, draw_adam_updates
from tests.tiers import weekly_case


def compute_reference_clamped_mean(rows, f, margin=0.5, slack=0.8):
    """Return the result for rows that are at most 20q long, with `bounded_mean` for the weights."""
    norms = rows.norm(dim=1)
    clipped = rows * (2 * norms.sort().values[-1 - f] / norms).clamp(max=1)[:, None]
    magnitudes = norms**2 / rows.abs().sum(1)
    supports, evenness = rows.abs().sum(1) / magnitudes, magnitudes / (rows.pow(4).sum(1).sqrt() / norms)
    sparseness = torch.maximum(3000 / supports, (0.3 / evenness) ** 2)
    slacks = magnitudes * torch.maximum(slack * evenness, sparseness**2)
    max_opposition = max(0.25, 0.8 * min(1, float(sparseness.sort().values[-1 - f])))
    weights = byzflow.parse(f"bounded_mean(max_opposition={max_opposition})", f=f).explain(clipped).weights
    low, high = clipped.sort(0).values[[f, -1 - f]]
    room = margin * (high - low) + slacks.sort().values[-1 - f]
    return weights @ clipped.clamp(low - room, high + room)


@pytest.fixture(params=["compiled", "torch"])
def kernel_backend(request, monkeypatch):
    if request.param == "torch":
        monkeypatch.setattr(kernels, "load_library", lambda: None)


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize(("n", "f"), [(3, 1), (5, 1), (10, 2), weekly_case(19, 6), weekly_case(35, 7)])
@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
def test_it_follows_its_definition(n, f, dtype, kernel_backend):
    rows = concentrate_first_update(draw_adam_updates(n))
    rows[0] = 3 * rows[0] - 2 * rows[1]
    result = byzflow.aggregate("clamped_mean", rows.to(dtype), f=f)
    torch.testing.assert_close(result.double(), compute_reference_clamped_mean(rows, f), rtol=0, atol=1e-8)


@pytest.mark.sweep(quick=5)
@pytest.mark.parametrize("scale", [1e-25, 1e-8, 1e15, 1e35])
def test_the_result_scales_with_the_updates(scale, kernel_backend):
    rows = concentrate_first_update(draw_adam_updates(5, dtype=torch.float32))
    rule = byzflow.parse("clamped_mean", f=1)
    torch.testing.assert_close(rule(rows * scale) / scale, rule(rows), rtol=0, atol=1e-8)


@pytest.mark.parametrize(("n", "f"), [(3, 1), (10, 2)])
def test_a_small_model_gets_the_plain_mean(n, f):
    rows = draw_adam_updates(n, d=500)
    torch.testing.assert_close(byzflow.aggregate("clamped_mean", rows, f=f), rows.mean(0))


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize(("n", "f"), [(5, 1), (10, 2), (40, 8)])
def test_honest_updates_of_a_large_model_stay_near_their_mean(n, f):
    rows = draw_adam_updates(n)
    mean = rows.mean(0)
    distances = [(byzflow.aggregate(rule, rows, f=f) - mean).norm() for rule in ("clamped_mean", "trimmed_mean")]
    assert distances[0] < 0.1 * mean.norm()
    assert distances[0] < 0.5 * distances[1]


def test_a_concentrated_update_moves_little_and_loses_its_weight(kernel_backend):
    rows = concentrate_first_update(draw_adam_updates(5))
    clamped, bounded = (byzflow.parse(rule, f=1).explain(rows) for rule in ("clamped_mean", "bounded_mean"))
    pushes = [(result.value - rows[1:].mean(0))[:200].mean() for result in (clamped, bounded)]
    assert pushes[0] < 0.25 * pushes[1]
    assert clamped.weights[0] < 0.25 * clamped.weights[1:].min()
    torch.testing.assert_close(clamped.distances, (rows - clamped.value).norm(dim=1))


def test_the_large_values_of_one_site_stay_if_all_updates_are_uneven():
    rows = draw_adam_updates(5)
    for site in range(5):  # as SGD gives for the last layer, if each site has other classes
        rows[site, 10 * site : 10 * site + 10] = 0.05
    torch.testing.assert_close(byzflow.aggregate("clamped_mean", rows, f=1), rows.mean(0))


def test_frozen_coordinates_change_nothing():
    rows, rule = concentrate_first_update(draw_adam_updates(5, dtype=torch.float32)), byzflow.parse("clamped_mean", f=1)
    frozen = torch.nn.functional.pad(rows, (10 * MODEL_SIZE, 0))
    torch.testing.assert_close(rule(frozen)[-MODEL_SIZE:], rule(rows), rtol=0, atol=1e-8)


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_models_in_arrays_give_the_result_of_flat_updates(dtype, kernel_backend):
    origin = torch.randn(MODEL_SIZE, generator=torch.Generator().manual_seed(1)).to(dtype) / 100
    models = (origin + concentrate_first_update(draw_adam_updates(5, dtype=torch.float32))).to(dtype)
    first, *arrays = (dict(zip("abc", row.split([7, MODEL_SIZE - 100, 93]), strict=True)) for row in (origin, *models))
    rule = byzflow.parse("clamped_mean", f=1)
    result, expected = rule.explain(Shifted(arrays, first)), rule.explain(models.float() - origin.float())
    torch.testing.assert_close(torch.cat([*result.value.values()]), expected.value.to(dtype), rtol=0.01, atol=1e-8)
    torch.testing.assert_close(result.weights, expected.weights, rtol=1e-5, atol=0)


def test_it_works_behind_a_stage_that_selects_rows():
    rows = concentrate_first_update(draw_adam_updates(6))
    origin, selection = torch.ones(MODEL_SIZE, dtype=torch.float64), torch.eye(6, dtype=torch.float64)[[4, 0, 2, 3, 5]]
    rule, expected = byzflow.parse("clamped_mean", f=1), selection @ rows
    for source in Rows.of(rows), Shifted(rows + origin, origin):
        assert type(unmix_selected_rows(Mixed([source], selection))) is type(source)
        torch.testing.assert_close(rule.produce(Mixed([source], selection))[0][0], rule(expected))
        torch.testing.assert_close(rule.produce(Mixed([source], selection / 2))[0][0], rule(expected / 2))


def test_direction_filter_may_stand_in_front():
    rows = draw_adam_updates(7, d=20_000, dtype=torch.float32)
    updates = [{"weight": row.view(100, 200)} for row in concentrate_first_update(rows)]
    result = byzflow.parse("direction_filter | clamped_mean", f=1).explain(updates)
    assert result.value["weight"].flatten()[:200].mean() < 1e-3
    assert result.weights[0] < 0.05


@pytest.mark.parametrize("value", [math.nan, math.inf, 1e30])
def test_a_broken_update_has_no_weight(value, kernel_backend):
    rows = draw_adam_updates(5, dtype=torch.float32)
    rows[2] = value
    for nonfinite in "reject", "keep":
        result = byzflow.parse("clamped_mean", f=1).explain(rows, nonfinite=nonfinite)
        honest_mean = rows[[0, 1, 3, 4]].mean(0)
        assert result.weights[2] < 1e-9
        assert (result.value - honest_mean).norm() < 0.2 * honest_mean.norm()  # the fences of four rows are narrow


def test_missing_clients_make_no_attacker_stronger():
    rows, rule = concentrate_first_update(draw_adam_updates(2)), byzflow.parse("clamped_mean", f=1)
    rows[0] *= 100
    result = aggregate_round(rule, rows, missing=3)
    assert result.votes == 1
    assert result.value.abs().max() < 2 * rows[1].abs().max()


@pytest.mark.medium
@settings(max_examples=40, deadline=None, derandomize=True)
@given(st.integers(1, 3), st.integers(0, 4), st.sampled_from([4, 8000]), st.integers(0, 999), st.floats(-30, 30))
def test_it_keeps_its_proven_bounds(f, spare, d, seed, factor):
    n, generator = 2 * f + 1 + spare, torch.Generator().manual_seed(seed)
    honest = draw_adam_updates(n - f, d, seed) * torch.rand(n - f, 1, generator=generator) + seed % 3 * 1e-3
    mask = torch.rand(f, d, generator=generator) < 0.5 ** (seed % 8)
    result = byzflow.aggregate("clamped_mean", torch.cat([honest, factor * honest[:1] * mask]), f=f)
    longest = honest.norm(dim=1).max()
    assert result.norm() <= longest * (1 + f * (2 + math.sqrt((n - f) / (n - 2 * f))) / (n - f))
    magnitudes = honest.square().sum(1) / honest.abs().sum(1)
    slack = (magnitudes * ((3000 * magnitudes / honest.abs().sum(1)) ** 2).clamp(min=0.8)).max()  # they are even
    assert (result.abs() <= 2 * honest.abs().amax(0) + slack).all()


def train_three_sites(rule, rounds):
    """Return the accuracy of the third site, which alone has a hard class."""
    generator, classes = torch.Generator().manual_seed(0), torch.tensor([[0, 1], [0, 1], [1, 2]])
    y = classes.repeat(1, 40)
    x = 0.4 * (torch.tensor([[-4.0, 0], [2, -2.4], [2, 2.4]])[y] + torch.randn(3, 80, 2, generator=generator))
    x, model = torch.nn.functional.pad(x, (0, 1), value=1.0), torch.zeros(3, 3)
    for _ in range(rounds):
        errors = (x @ model).softmax(2) - torch.nn.functional.one_hot(y, 3)
        model += rule(-(x.mT @ errors).flatten(1) / 80).view(3, 3)
    return ((x[2] @ model).argmax(1) == y[2]).float().mean()


@pytest.mark.medium
def test_a_long_run_keeps_the_one_site_with_hard_cases():
    clamped, bounded = (train_three_sites(byzflow.parse(rule, f=1), 300) for rule in ("clamped_mean", "bounded_mean"))
    assert clamped > 0.8
    assert clamped > bounded + 0.02


def test_a_declared_size_explains_a_longer_update():
    sizes = torch.tensor([400.0, 40, 40, 50, 30], dtype=torch.float64)
    rows = draw_adam_updates(5) * (sizes[:, None] / 40) ** 0.8
    result = aggregate_round(byzflow.parse("clamped_mean", f=1), rows, sizes=sizes.tolist())
    torch.testing.assert_close(result.weights, sizes / sizes.sum(), rtol=0.15, atol=0)
    expected = sizes @ rows / sizes.sum()
    assert (result.value - expected).norm() < 0.2 * expected.norm()


def test_a_size_explains_no_length_if_sites_take_equally_many_steps():
    sizes, rows = [200, 200, 100, 100, 100, 50, 50], draw_adam_updates(7)
    rows[0] *= 10
    result = aggregate_round(byzflow.parse("clamped_mean", f=1), rows, sizes=sizes)
    assert result.weights[0] * rows[0].norm() < 1.5 * result.weights[1] * rows[1].norm()


def test_an_absent_large_site_gives_the_others_no_more_weight():
    rows, rule = draw_adam_updates(4, d=50), byzflow.parse("clamped_mean", f=1)
    weights = aggregate_round(rule, rows, missing=1, sizes=[60, 10, 10, 10, 910]).weights
    assert weights[0] == pytest.approx(60 / 990)


def test_equal_sizes_change_nothing_and_f_0_is_the_weighted_mean():
    rows, rule = concentrate_first_update(draw_adam_updates(5)), byzflow.parse("clamped_mean", f=1)
    torch.testing.assert_close(aggregate_round(rule, rows, sizes=[1e308] * 5).value, rule(rows))
    sizes = torch.tensor([1.0, 2, 3, 4, 90], dtype=torch.float64)
    result = aggregate_round(rule.shrunk(1), rows, missing=1, sizes=[*sizes.tolist(), 500])
    torch.testing.assert_close(result.value, sizes @ rows / 100)


@pytest.mark.parametrize(
    ("extras", "word"),
    [
        ({"declared_sizes": [1, 2, -1]}, "declared_sizes"),
        ({"declared_sizes": [1, 2, math.nan]}, "declared_sizes"),
        ({"declared_sizes": [1, 2, 3], "sample_weights": [1, 1, 1]}, "both"),
        ({"absent_size": 3.0}, "absent_size"),
        ({"sample_weights": [1, 1, 9]}, "decide alone"),
    ],
)
def test_wrong_weights_are_refused(extras, word):
    with pytest.raises(ExtraError, match=word):
        byzflow.parse("clamped_mean", f=1)(draw_adam_updates(3, d=5), **extras)


def test_gossip_refuses_it():
    with pytest.raises(SpecError, match="needs updates"):
        resolve_aggregator("clamped_mean", 1, own=True)


def test_a_searching_attack_tries_the_whole_rows():
    honest, rule = draw_adam_updates(4, dtype=torch.float32), byzflow.parse("clamped_mean", f=1)
    searched = byzflow.attack("undo_progress(evaluations=20)", honest, f=1, against=rule)
    progress = [
        rule(torch.cat([honest, malicious])) @ honest.mean(0)
        for malicious in (searched, byzflow.attack("ipm", honest, f=1))
    ]
    assert progress[0] <= progress[1]
