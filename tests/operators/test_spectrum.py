"""Principal components and scaled Gram matrices match those computed directly from the coordinates."""

import numpy as np
import pytest
import torch
from torch import Tensor

import byzflow
from byzflow.engine.passes.with_c import kernels
from byzflow.gram import Gram
from byzflow.passes import compute_inner_products, find_principal_component
from byzflow.rows import Rows

SIZES = (2, 3, 7, 8, 9, 33, 150, 151, 203)
SUM_ORDERS = (3, kernels.SUM_ORDER)


def draw_normal(*shape: int, seed: int = 0) -> Tensor:
    return torch.randn(*shape, dtype=torch.float64, generator=torch.Generator().manual_seed(seed))


def make_gram(x: Tensor, *vectors: Tensor) -> Gram:
    inner, _ = compute_inner_products(Rows.of(x), [Rows.of(vector[None]) for vector in vectors])
    return Gram(inner, len(x), {f"vector {k}": 1 for k in range(len(vectors))})


def draw_weights(n: int, seed: int = 1) -> np.ndarray:
    weights = draw_normal(n, seed=seed).abs().numpy()
    weights[2::5] = 0
    return weights / weights.sum()


def assert_is_principal_component(
    x: Tensor, p: np.ndarray, component: tuple[np.ndarray, np.ndarray], scale: float = 1.0
) -> None:
    centred = x.numpy() - p @ x.numpy()
    _, deviations, directions = np.linalg.svd(np.sqrt(p)[:, None] * centred, full_matrices=False)
    expected, projections = centred @ directions[0], component[1] / scale
    tolerance = (1e-5 if len(x) > 150 else 1e-10) * deviations[0]
    np.testing.assert_allclose(component[0] / scale**2, deviations[0] ** 2, rtol=1e-11)
    np.testing.assert_allclose(projections * np.sign(projections @ expected), expected, rtol=0, atol=tolerance)


@pytest.mark.sweep(quick=9)
@pytest.mark.parametrize("order", SUM_ORDERS)
@pytest.mark.parametrize("d", [1, 4, 300])
@pytest.mark.parametrize("n", SIZES)
def test_the_component_is_that_of_the_coordinates(n: int, d: int, order: int) -> None:
    x, p = draw_normal(n, d) + 3, draw_weights(n)
    with kernels.use_sum_order(order):
        assert_is_principal_component(x, p, find_principal_component(make_gram(x, draw_normal(d, seed=2)), p))


@pytest.mark.parametrize("scale", [1e-130, 1e130])
@pytest.mark.parametrize("n", [9, 203])
def test_the_unit_of_the_rows_does_not_matter(n: int, scale: float) -> None:
    if kernels.load_library() is None and n > 150:
        pytest.skip("squares of inner products leave the range of float64 in the NumPy iteration")
    x, p = draw_normal(n, 40), draw_weights(n)
    assert_is_principal_component(x, p, find_principal_component(make_gram(scale * x), p), scale)


@pytest.mark.parametrize("n", [9, 203])
def test_a_far_row_without_weight_does_not_set_the_scale(n: int) -> None:
    x, p = draw_normal(n, 40), draw_weights(n)
    near = find_principal_component(make_gram(x), p)
    x[2] *= 1e100
    far = find_principal_component(make_gram(x), p)
    np.testing.assert_allclose(far[0], near[0], rtol=1e-11)
    np.testing.assert_allclose(abs(far[1][p > 0]), abs(near[1][p > 0]), atol=1e-5)


@pytest.mark.parametrize("start", ["second", 0.0, np.nan, np.inf])
def test_a_bad_start_finds_the_top_direction(start: str | float) -> None:
    x, p = draw_normal(203, 40), np.full(203, 1 / 203)
    second = np.linalg.svd((x - x.mean(0)).numpy())[0][:, 1]
    guess = second if start == "second" else np.full(203, start)
    assert_is_principal_component(x, p, find_principal_component(make_gram(x), p, guess))


@pytest.mark.parametrize("n", [1, *SIZES])
def test_equal_rows_have_no_variance(n: int) -> None:
    variance, projections = find_principal_component(make_gram(draw_normal(1, 5).repeat(n, 1)), np.full(n, 1 / n))
    assert variance == 0
    assert not projections.any()


@pytest.mark.parametrize("n", SIZES)
def test_equal_variance_in_all_directions_gives_one_of_them(n: int) -> None:
    p = np.full(n, 1 / n)
    variance, projections = find_principal_component(make_gram(torch.eye(n, dtype=torch.float64)), p)
    np.testing.assert_allclose([variance[0], p @ projections**2], 1 / n, rtol=1e-11)


@pytest.mark.parametrize("n", [11, 37, 203])
def test_equal_rows_keep_equal_weights(n: int) -> None:
    if kernels.load_library() is None:
        pytest.skip("a matrix library may add each row in another order")
    x, equal = draw_normal(n, 50), [0, n // 2, n - 1]
    x[equal] = 1.5 * x[0] + 0.5
    gram = make_gram(x)
    scaled = gram.mixed(byzflow.parse("arc", f=3).weights(gram))
    assert len(set(find_principal_component(scaled, np.full(n, 1 / n))[1][equal])) == 1
    assert len(set(byzflow.parse("caf", f=3).weights(scaled)[equal].tolist())) == 1


@pytest.mark.parametrize("n", [9, 160])
def test_each_problem_of_a_stack_has_its_own_component(n: int) -> None:
    problems = [(10.0**k * draw_normal(n, 20, seed=k), draw_weights(n, k)) for k in range(3)]
    stack = Gram(torch.stack([make_gram(x).inner for x, _ in problems]), n)
    variances, projections = find_principal_component(stack, np.stack([p for _, p in problems]))
    for k, (x, p) in enumerate(problems):
        assert_is_principal_component(x, p, (variances[k], projections[k]))


def test_arrays_may_be_strided_or_read_only() -> None:
    x, p = draw_normal(203, 20), draw_weights(203)
    inner = make_gram(x).inner.repeat_interleave(2, 1)[:, ::2]
    assert_is_principal_component(
        x, p, find_principal_component(Gram(inner, 203), p, np.broadcast_to(np.float32(1), 203))
    )


@pytest.mark.parametrize("order", SUM_ORDERS)
@pytest.mark.parametrize("off_diagonal", [0.0, 0.5])
def test_the_gram_of_scaled_rows_is_that_of_their_coordinates(off_diagonal: float, order: int) -> None:
    x, vector = draw_normal(6, 9) + 2, draw_normal(9, seed=1)
    mixing = torch.diag(torch.tensor([1, 0.25, 0, -3, 1, 0], dtype=torch.float64))
    mixing[4, 1] = off_diagonal
    with kernels.use_sum_order(order):
        mixed = make_gram(x, vector).mixed(mixing)
    points = torch.cat([mixing @ x, vector[None]])
    torch.testing.assert_close(mixed.products, points @ points.T, rtol=0, atol=1e-11)
    assert torch.equal(mixed.inner, mixed.inner.T)
    assert mixed.squared_distances[2, 5] == 0


def test_a_huge_row_is_scaled_to_a_tiny_one() -> None:
    x = 1e-40 * draw_normal(5, 9)
    x[1] *= 1e170
    mixing = torch.diag(torch.tensor([1, 1e-170, 1, 1, 1], dtype=torch.float64))
    torch.testing.assert_close(
        make_gram(x).mixed(mixing).squared_norms, (mixing @ x).square().sum(1), rtol=1e-12, atol=0
    )


@pytest.mark.sweep(quick=5)
@pytest.mark.parametrize("spec", ["caf", "arc | caf"])
@pytest.mark.parametrize("weighted", [False, True])
@pytest.mark.parametrize(("n", "f"), [(3, 1), (10, 0), (10, 2), (11, 5), (40, 8), (203, 40)])
def test_the_compiled_steps_give_the_weights_of_those_in_numpy(n: int, f: int, weighted: bool, spec: str) -> None:
    x, operator = (
        draw_normal(n + weighted, 60) * (1 + draw_normal(n + weighted, 1, seed=1).abs()),
        byzflow.parse(spec, f=f),
    )
    x[:f] += 2
    extras = {"sample_weights": [1.0] * n + [0.0]} if weighted else {}
    with kernels.use_sum_order(3):
        expected = operator.explain(x, **extras).weights
    torch.testing.assert_close(operator.explain(x, **extras).weights, expected, rtol=0, atol=1e-7 if n > 150 else 1e-12)


@pytest.mark.parametrize("first", ["arc", "nnm"])
def test_a_chain_of_many_rows_equals_its_stages_one_by_one(first: str) -> None:
    x = draw_normal(70, 20) * (1 + draw_normal(70, 1, seed=1).abs())
    expected = byzflow.parse("clipping(c=1)")(byzflow.parse(first, f=9)(x))
    torch.testing.assert_close(byzflow.parse(f"{first} | clipping(c=1)", f=9)(x), expected)
