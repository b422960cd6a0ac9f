"""The kernels read 16-bit rows, models of many arrays and shifted rows without copying them."""

import numpy as np
import pytest
import torch

import byzflow
from byzflow.common.arrays.flat_arrays import FlatArrays
from byzflow.engine.passes.interface import (
    compute_gram_diagonal,
    compute_inner_products,
    materialize_rows,
    reduce_columns,
)
from byzflow.engine.passes.with_c import kernels
from byzflow.engine.passes.with_c.row_table import iter_row_tables
from byzflow.errors import RowsError
from byzflow.ranks import make_median_rule
from byzflow.rows import Mixed, Rows, Shifted
from tests.core.kernel_settings import list_rank_rules, use_torch_threads
from tests.operators.stacks import run_problems

pytestmark = pytest.mark.skipif(kernels.load_library() is None, reason="no compiled kernels here")
parametrize_half_dtypes = pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16])
SPECS = ("arc | caf", "median", "phocas", "nnm | trimmed_mean", "krum", "cge", "mean", "nnm", "geometric_median")


def draw_rows(n, d, dtype=torch.float32, seed=0):
    return torch.randn(n, d, generator=torch.Generator().manual_seed(seed)).to(dtype)


def split_into_layers(row, lengths):
    return {f"layer{k}": part.clone() for k, part in enumerate(row.split(lengths))}


@pytest.fixture
def forbidden_tile_copies(monkeypatch):
    monkeypatch.setattr(Rows, "tile", lambda *_: pytest.fail("a tile of the rows was copied"))


@parametrize_half_dtypes
def test_every_number_of_16_bits_is_read_exactly(dtype, forbidden_tile_copies) -> None:
    numbers = torch.arange(-(1 << 15), 1 << 15).to(torch.int16).view(dtype)
    rows = Rows.of([torch.zeros(len(numbers))]).vectors("numbers", [numbers])
    for weight in (1.0, 0.5):
        ((wide,),) = materialize_rows(Mixed([rows], np.array([[weight]])))
        torch.testing.assert_close(wide, numbers.float() * weight, rtol=0, atol=0, equal_nan=True)


@parametrize_half_dtypes
def test_results_are_rounded_as_torch_rounds(dtype, forbidden_tile_copies) -> None:
    exact = torch.arange(-(1 << 15), 1 << 15).to(torch.int16).view(dtype).float().view(torch.int32)
    half_step = 1 << (15 if dtype == torch.bfloat16 else 12)
    numbers = torch.cat([exact + offset for offset in (0, half_step - 1, half_step, half_step + 1)]).view(torch.float32)
    numbers = torch.cat([numbers, (torch.arange(5000) / 4) * 2.0**-24, torch.tensor([65519.9, 65520, 1e38])])
    rows = Rows.of([torch.zeros(len(numbers), dtype=dtype)]).vectors("numbers", [numbers])
    ((narrow,),) = materialize_rows(Mixed([rows], np.ones((1, 1))))
    torch.testing.assert_close(narrow, numbers.to(dtype), rtol=0, atol=0, equal_nan=True)


@pytest.mark.sweep(quick=3)
@parametrize_half_dtypes
@pytest.mark.parametrize("n", [1, 2, 11, 16, 17, 33, 70])
def test_16_bits_rank_as_their_float32_copy(n, dtype, forbidden_tile_copies) -> None:
    for d in (1, 31, 64, 65, 200):
        x = draw_rows(n, d, dtype, seed=n)
        x[:, ::3] = x[:, ::3].round()  # ties, and zeros of both signs
        x[0, ::2], x[-1, ::5] = -torch.finfo(dtype).max, torch.finfo(dtype).max
        x[n // 2, ::7] = torch.finfo(dtype).smallest_normal / 4
        for rule in list_rank_rules(n):
            ((narrow,),), bad = reduce_columns(Rows.of(x), rule, rule=rule)
            ((wide,),), _ = reduce_columns(Rows.of(x.float()), rule, rule=rule)
            assert torch.equal(narrow, wide.to(dtype))
            assert not bad.any()


@pytest.mark.sweep(quick=11)
@parametrize_half_dtypes
@pytest.mark.parametrize("nonfinite", [torch.nan, -torch.nan, torch.inf, -torch.inf])
@pytest.mark.parametrize("n", [1, 5, 16, 19])
def test_each_pass_finds_16_bits_that_are_not_finite(n, nonfinite, dtype) -> None:
    for k, place in ((0, 0), (n // 2, 100), (n - 1, 332)):
        x, rule = draw_rows(n, 333, dtype), make_median_rule(n)
        x[k, place] = nonfinite
        rows = Rows.of(x)
        results = (reduce_columns(rows, rule, rule=rule), compute_inner_products(rows, []), compute_gram_diagonal(rows))
        assert [bad.nonzero().flatten().tolist() for _, bad in results] == 3 * [[k]]


@pytest.mark.sweep(quick=8)
@parametrize_half_dtypes
@pytest.mark.parametrize("spec", SPECS)
@pytest.mark.parametrize(("n", "d"), [(7, 1), (7, 333), (14, 40_001)])
def test_16_bits_give_the_rounded_result_of_float32(spec, n, d, dtype, forbidden_tile_copies) -> None:
    operator, x = byzflow.parse(spec, f=2), draw_rows(n, d, dtype)
    assert torch.equal(operator(x), operator(x.float()).to(dtype))


@parametrize_half_dtypes
def test_a_centre_keeps_its_precision_beside_rows_of_16_bits(dtype, forbidden_tile_copies) -> None:
    operator, x, (center,) = (
        byzflow.parse("centered_clipping(tau=3)"),
        draw_rows(5, 700, dtype),
        draw_rows(1, 700, seed=1),
    )
    assert torch.equal(operator(x, center=center), operator(x.float(), center=center).to(dtype))


@pytest.mark.sweep(quick=11)
@parametrize_half_dtypes
@pytest.mark.parametrize("spec", ["arc | caf", "median", "nnm | trimmed_mean", "cge"])
@pytest.mark.parametrize("d", [70, 900])
def test_a_stack_of_16_bits_gives_the_results_of_single_calls(spec, d, dtype) -> None:
    operator, x = byzflow.parse(spec, f=1), draw_rows(15, d, dtype).view(3, 5, d)
    assert torch.equal(run_problems(operator, x).values, torch.stack([operator(problem) for problem in x]))


@pytest.mark.parametrize("spec", ["arc | caf", "median", "nnm | trimmed_mean", "cge"])
def test_a_model_of_several_dtypes_is_aggregated_as_one_vector(spec, forbidden_tile_copies) -> None:
    lengths, dtypes = [0, 1, 300, 0, 64, 5000, 17, 0], [torch.float32, torch.bfloat16, torch.float16]
    operator, x = byzflow.parse(spec, f=2), draw_rows(9, sum(lengths)).mul(16).round()
    models = [
        {name: part.to(dtypes[k % 3]) for k, (name, part) in enumerate(split_into_layers(row, lengths).items())}
        for row in x
    ]
    expected = split_into_layers(operator(x), lengths)
    for name, part in operator(models).items():
        assert part.dtype == models[0][name].dtype
        torch.testing.assert_close(part, expected[name].to(part.dtype))


@pytest.mark.sweep(quick=3)
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize("spec", ["arc | caf", "median", "nnm | trimmed_mean", "cge"])
def test_many_arrays_have_the_same_bits_on_any_number_of_threads(spec, dtype, monkeypatch) -> None:
    monkeypatch.setattr(kernels, "MIN_SPLIT_COORDINATES", 64)
    lengths, results = [1000, 3, 0, 2500, 257] * 6, []
    models = [split_into_layers(row, lengths) for row in draw_rows(9, sum(lengths), dtype)]
    for count in (1, 2, 5):
        with use_torch_threads(count):
            result = byzflow.parse(spec, f=2).explain(models)
            results.append((torch.cat([*result.value.values()]).tolist(), result.weights.tolist()))
    assert results[0] == results[1] == results[2]


def test_all_arrays_of_a_model_take_one_call_of_a_kernel(monkeypatch) -> None:
    tables, run_parts = [], kernels.run_gram_parts
    monkeypatch.setattr(kernels, "run_gram_parts", lambda *args: tables.append(args[1]) or run_parts(*args))
    byzflow.aggregate("arc | caf", [split_into_layers(row, [10] * 200) for row in draw_rows(5, 2000)], f=1)
    assert [len(table.spans) for table in tables] == [200]


@pytest.mark.parametrize("dtype", [torch.float64, torch.float32, torch.float16, torch.bfloat16])
def test_shifted_rows_rank_as_their_differences(dtype) -> None:
    x = draw_rows(20, 333, dtype)
    x[4, 330], x[7, 0], x[19, 0] = torch.nan, torch.finfo(dtype).max, -torch.finfo(dtype).max
    wide = x.to(torch.promote_types(dtype, torch.float32))
    for rule in list_rank_rules(19):
        ((actual,),), bad = reduce_columns(Shifted(x[:19], x[19]), rule, rule=rule)
        ((expected,),), expected_bad = reduce_columns(Rows.of(wide[:19] - wide[19]), rule, rule=rule)
        assert torch.equal(actual[1:330], expected[1:330].to(dtype))
        assert torch.equal(bad, expected_bad)
        assert bad[4]


@pytest.mark.parametrize(
    "change",
    [
        lambda w: w.T.contiguous().T,
        lambda w: w.clone().requires_grad_(),
        torch.nn.Parameter,
        lambda w: np.asfortranarray(w.numpy()),
        lambda w: w.numpy().astype(">f4"),
    ],
)
def test_arrays_of_another_form_give_the_same_result(change) -> None:
    models = [{"w": row[:12].view(3, 4), "scale": row[12]} for row in draw_rows(5, 13)]
    assert all(isinstance(source, FlatArrays) for source in Rows.of(models).sources)
    changed = [*models[:4], {"scale": models[4]["scale"], "w": change(models[4]["w"])}]
    for others in (changed, [model | {"w": change(model["w"])} for model in models]):
        for spec in ("median", "arc | caf", "rlr(threshold=2)"):
            actual, expected = (byzflow.parse(spec, f=1)(rows) for rows in (others, models))
            assert all(torch.equal(torch.as_tensor(actual[name]), expected[name]) for name in expected)


@pytest.mark.parametrize(
    ("wrong", "words"),
    [(torch.ones(2, 2), "shape"), (torch.ones(4).half(), "float16"), (torch.ones(4).to_sparse(), "dense")],
)
def test_an_array_that_does_not_fit_is_named(wrong, words) -> None:
    with pytest.raises(RowsError, match=f"row 2, key 'w'.*{words}"):
        Rows.of([{"w": torch.ones(4)}, {"w": torch.ones(4)}, {"w": wrong}])


@parametrize_half_dtypes
def test_earlier_ledgers_are_checked_with_the_tiles_that_they_had(dtype) -> None:
    rows = Rows.of([split_into_layers(row, [50_000, 10]) for row in draw_rows(4, 50_010, dtype)])
    spans = [[*table.spans] for table in iter_row_tables([rows], rows.layout, sum_order=3)]
    assert spans == [[(0, 0, 32_768)], [(0, 32_768, 50_000)], [(1, 0, 10)]]
