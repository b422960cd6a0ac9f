"""`Shifted` rows give the same results as explicit differences from the origin, without computing these."""

from collections.abc import Iterator
from typing import Any

import numpy as np
import pytest
import torch

import byzflow
from byzflow.engine.passes.interface import compute_inner_products, materialize_rows
from byzflow.engine.passes.with_c import kernels
from byzflow.errors import RowsError
from byzflow.layout import Span
from byzflow.rows import Mixed, Rows, Shifted

N, D, F = 11, 3000, 2
# Spans and columns, rules that measure from the origin and rules that do not, chains, and rules that are neither.
SPECS = [
    "mean",
    "median",
    "meamed",
    "winsorized_mean",
    "krum",
    "bulyan",
    "geometric_median",
    "cge",
    "caf",
    "centered_clipping(tau=0.3)",
    "huber(threshold=0.3)",
    "clipped_clustering",
    "foolsgold",
    "dnc",
    "aksel",
    "rlr(threshold=2)",
    "layerwise(rule=cge)",
    "clipping(c=0.3) | median",
    "arc | nnm | geometric_median",
    "nnm | trimmed_mean",
]


@pytest.fixture(params=["c", "torch"])
def kernel_backend(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Both ways to run the passes."""
    if request.param == "c" and kernels.load_library() is None:
        pytest.skip("no compiled kernels here")
    monkeypatch.setenv(kernels.KERNELS_ENV_VAR, request.param)
    kernels.load_library.cache_clear()
    yield
    monkeypatch.undo()
    kernels.load_library.cache_clear()


def draw_models_and_origin(
    dtype: torch.dtype = torch.float32, step: float = 0.01
) -> tuple[list[dict[str, Any]], dict[str, Any]]:
    """Return models of two arrays that lie near an origin, and that origin."""
    generator = torch.Generator().manual_seed(0)
    origin = torch.randn(D, generator=generator).to(dtype)
    steps = step * torch.randn(N, D, generator=generator)
    steps[-F:] += 3 * step
    leaves = [{"a": row[:1000].view(20, 50), "b": row[1000:]} for row in (*(origin + steps).to(dtype), origin)]
    return leaves[:-1], leaves[-1]


def subtract_origin(rows: list[dict[str, Any]], origin: dict[str, Any], dtype: torch.dtype) -> list[dict[str, Any]]:
    return [{name: leaf.to(dtype) - origin[name].to(dtype) for name, leaf in row.items()} for row in rows]


def flatten_model(value: dict[str, Any]) -> torch.Tensor:
    return torch.cat([torch.as_tensor(leaf).flatten().double() for leaf in value.values()])


@pytest.mark.sweep(quick=6)
@pytest.mark.usefixtures("kernel_backend")
@pytest.mark.parametrize("spec", SPECS)
@pytest.mark.parametrize("step", [0.01, 1e-5])
def test_every_rule_gives_what_it_gives_for_the_differences(spec: str, step: float) -> None:
    rows, origin = draw_models_and_origin(step=step)
    expected = byzflow.parse(spec, f=F).explain(subtract_origin(rows, origin, torch.float32))
    actual = byzflow.parse(spec, f=F).explain(Shifted(rows, origin))
    assert (
        float(
            (flatten_model(actual.value) - flatten_model(expected.value)).norm() / flatten_model(expected.value).norm()
        )
        <= 1e-6
    )
    if expected.weights is None:
        assert actual.weights is None
    else:
        torch.testing.assert_close(actual.weights, expected.weights, rtol=1e-6, atol=1e-7)


@pytest.mark.sweep(quick=6)
@pytest.mark.usefixtures("kernel_backend")
@pytest.mark.parametrize("dtype", [torch.float16, torch.bfloat16, torch.float64])
@pytest.mark.parametrize("spec", ["median", "krum", "cge", "nnm | trimmed_mean"])
def test_other_dtypes(spec: str, dtype: torch.dtype) -> None:
    rows, origin = draw_models_and_origin(dtype, step=0.1)
    expected = byzflow.aggregate(spec, subtract_origin(rows, origin, torch.float64), f=F)
    actual = byzflow.aggregate(spec, Shifted(rows, origin), f=F)
    assert {leaf.dtype for leaf in actual.values()} == {dtype}
    torch.testing.assert_close(
        flatten_model(actual), flatten_model(expected), rtol=2 * torch.finfo(dtype).eps, atol=1e-7
    )


@pytest.mark.usefixtures("kernel_backend")
def test_a_centre_is_relative_to_the_origin() -> None:
    rows, origin = draw_models_and_origin()
    rule = byzflow.parse("centered_clipping(tau=0.3)")
    center = {name: 0.5 * leaf for name, leaf in subtract_origin(rows, origin, torch.float32)[0].items()}
    expected = rule(subtract_origin(rows, origin, torch.float32), center=center)
    torch.testing.assert_close(
        flatten_model(rule(Shifted(rows, origin), center=center)), flatten_model(expected), rtol=1e-6, atol=1e-8
    )


@pytest.mark.usefixtures("kernel_backend")
def test_a_row_that_is_not_finite_is_left_out() -> None:
    rows, origin = draw_models_and_origin()
    rows[3]["b"][7] = torch.nan
    rows[5]["a"][0, 0] = torch.inf
    finite_rows = [row for i, row in enumerate(rows) if i not in (3, 5)]
    for spec in ("median", "krum", "cge", "nnm | median"):
        actual = byzflow.parse(spec, f=F).explain(Shifted(rows, origin))
        assert actual.rejected == (3, 5)
        torch.testing.assert_close(
            flatten_model(actual.value), flatten_model(byzflow.aggregate(spec, Shifted(finite_rows, origin), f=F))
        )


def test_combinations_and_products_read_the_rows_in_place(monkeypatch: pytest.MonkeyPatch) -> None:
    rows, origin = draw_models_and_origin()
    shifted = Shifted(
        [{n: leaf.numpy() for n, leaf in row.items()} for row in rows], {n: leaf.numpy() for n, leaf in origin.items()}
    )
    monkeypatch.setattr(Shifted, "tile", lambda *_: pytest.fail("a difference was made"))
    weights = torch.rand(4, N, dtype=torch.float64, generator=torch.Generator().manual_seed(1))
    differences = torch.stack([flatten_model(row) for row in subtract_origin(rows, origin, torch.float64)])
    for answer, expected in zip(materialize_rows(Mixed([shifted], weights)), weights @ differences, strict=True):
        torch.testing.assert_close(torch.cat(answer).double(), expected, rtol=1e-6, atol=1e-9)
    inner, bad = compute_inner_products(shifted, [])
    squares = inner.diagonal()[:-1] + inner[-1, -1] - 2 * inner[:-1, -1]
    torch.testing.assert_close(squares, differences.square().sum(1), rtol=1e-9, atol=0)
    assert not bad.any()


def test_take_cut_and_pick_of_shifted_rows() -> None:
    rows, origin = draw_models_and_origin()
    shifted, differences = Shifted(rows, origin), Rows.of(subtract_origin(rows, origin, torch.float32))
    coordinates, part = torch.tensor([0, 999, 1000, D - 1]), Span(1, 0, 1000)
    assert (shifted.n, shifted.take([4, 2]).n) == (N, 2)
    assert torch.equal(shifted.take([4, 2]).pick(coordinates), differences.take([4, 2]).pick(coordinates))
    assert torch.equal(shifted.cut(part).pick(coordinates[:2]), differences.cut(part).pick(coordinates[:2]))


def test_an_origin_of_another_shape_is_an_error() -> None:
    with pytest.raises(RowsError, match=r"origin.*not fit"):
        Shifted([np.ones(3), np.ones(3)], np.ones(4))
