"""The compiled kernels, the torch fallback and the GPU give the same results."""

import math
import os
import subprocess
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch

import byzflow
from byzflow.engine.passes.interface import (
    compute_gram_diagonal,
    compute_inner_products,
    materialize_rows,
    reduce_columns,
)
from byzflow.engine.passes.with_c import kernels
from byzflow.engine.passes.with_triton import cuda
from byzflow.engine.run import plan
from byzflow.errors import ByzflowError, NonFiniteRows
from byzflow.gram import Gram
from byzflow.ranks import build_sorting_network, make_median_rule
from byzflow.rows import Mixed, Rows
from tests.core.kernel_settings import list_rank_rules, use_torch_threads
from tests.preloaded import preloaded_python
from tests.tiers import weekly_except

needs_kernels = pytest.mark.skipif(kernels.load_library() is None, reason="no compiled kernels here")
needs_gpu = pytest.mark.skipif(not torch.cuda.is_available(), reason="no GPU here")
SPECS = ["median", "meamed", "winsorized_mean", "krum", "nnm", "nnm | trimmed_mean", "bulyan", "arc | geometric_median"]


def draw_rows(n: int, d: int, dtype: torch.dtype = torch.float32, seed: int = 0) -> list[torch.Tensor]:
    return list(torch.randn(n, d, generator=torch.Generator().manual_seed(seed)).to(dtype))


@pytest.mark.sweep(quick=4)
@pytest.mark.parametrize("n", [1, 2, 3, 5, 8, 13, 32, 100])
def test_a_pruned_network_sorts_the_ranks_that_are_needed(n: int) -> None:
    x = torch.randn(n, 50, generator=torch.Generator().manual_seed(n))
    for low, high in {(0, n), (n // 2, n // 2 + 1), (n // 4, n - n // 4)}:
        y = x.clone()
        for a, b, kept in build_sorting_network(n, low, high).tolist():
            least, most = torch.minimum(y[a], y[b]), torch.maximum(y[a], y[b])
            y[a] = least if kept & 1 else torch.nan
            y[b] = most if kept & 2 else torch.nan
        assert torch.equal(y[low:high], x.sort(0).values[low:high])


@pytest.mark.medium
@needs_kernels
def test_runs_that_are_merged_at_once_rank_any_number_of_rows() -> None:
    assert 4 in build_sorting_network(100, 49, 51, run_length=kernels.SORTED_RUN_ROWS)[:, 2]
    generator = torch.Generator().manual_seed(0)
    for n in (*range(17, 132), 255, 256, 257):
        x = torch.randint(-200, 200, (n, 70), generator=generator).double()  # their sums are exact in any order
        for f in (1, n // 5, (n - 1) // 2):
            expected = x.sort(0).values[f : n - f].sum(0) / (n - 2 * f)
            assert torch.equal(byzflow.aggregate("trimmed_mean", x, f=f), expected), (n, f)


def test_rows_whose_sum_overflows_are_finite() -> None:
    x = torch.full((7, 100), 3e38)
    result = byzflow.parse("median").explain(x)
    assert result.rejected == ()
    assert torch.equal(result.value, x[0])


@pytest.mark.sweep(quick=6)
@needs_kernels
@pytest.mark.parametrize("dtype", [torch.float32, torch.float64, torch.float16, torch.bfloat16])
@pytest.mark.parametrize(("n", "d"), [(1, 1), (2, 63), (7, 64), (10, 1000), (33, 129), (64, 300), (130, 70)])
def test_kernels_rank_as_torch_does(n: int, d: int, dtype: torch.dtype) -> None:
    x = draw_rows(n, d, dtype)
    for rule in list_rank_rules(n):
        (actual,), bad = reduce_columns(Rows.of(x), rule, rule=rule)
        expected = rule(torch.stack(x).to(torch.promote_types(dtype, torch.float32))).to(dtype)
        torch.testing.assert_close(actual[0], expected, rtol=2 * torch.finfo(dtype).eps, atol=1e-12)
        assert not bad.any()


@needs_kernels
@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
def test_the_gram_of_kernels_is_that_of_torch(dtype: torch.dtype, monkeypatch: pytest.MonkeyPatch) -> None:
    for n, d in ((1, 5), (3, 1), (6, 700), (17, 513), (70, 300)):
        x = Rows.of([1000 + row for row in draw_rows(n, d, dtype)])
        actual, _ = compute_inner_products(x, [x.vector("center", torch.ones(d, dtype=dtype))])
        with monkeypatch.context() as context:
            context.setattr(kernels, "load_library", lambda: None)
            expected, _ = compute_inner_products(x, [x.vector("center", torch.ones(d, dtype=dtype))])

        def compute_squared_distances(inner: torch.Tensor) -> torch.Tensor:
            return inner.diagonal()[:, None] + inner.diagonal() - 2 * inner

        torch.testing.assert_close(
            compute_squared_distances(actual), compute_squared_distances(expected), rtol=1e-12, atol=1e-6
        )
        assert torch.equal(actual, actual.T)


@needs_kernels
def test_kernels_find_rows_that_are_not_finite(monkeypatch: pytest.MonkeyPatch) -> None:
    for value in (torch.nan, torch.inf, -torch.inf):
        for dtype in (torch.float32, torch.float64):
            for place in (0, 64, 199):
                x = draw_rows(9, 200, dtype)
                x[4][place] = value
                expected = torch.arange(9) == 4
                assert torch.equal(
                    reduce_columns(Rows.of(x), make_median_rule(9), rule=make_median_rule(9))[1], expected
                )
                inner, bad = compute_inner_products(Rows.of(x), [])
                assert torch.equal(bad, expected)
                assert torch.isfinite(inner).all()


@pytest.mark.medium
@needs_kernels
@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
def test_threads_and_where_they_cut_do_not_matter(dtype: torch.dtype, monkeypatch: pytest.MonkeyPatch) -> None:
    x = draw_rows(12, 100_003, dtype)
    mixing = torch.rand(12, 12, generator=torch.Generator().manual_seed(1), dtype=torch.float64)

    def compute_ranks_and_gram() -> tuple[list[torch.Tensor], torch.Tensor]:
        source = Rows.of(x)
        ranked = [reduce_columns(source, rule, rule=rule)[0][0][0] for rule in list_rank_rules(12)]
        return [*ranked, materialize_rows(Mixed([source], mixing))[5][0]], compute_inner_products(source, [])[0]

    with use_torch_threads(1):
        ranked, inner = compute_ranks_and_gram()
    for count, split in ((2, 1 << 15), (2, 1000), (5, 777)):
        monkeypatch.setattr(kernels, "MIN_SPLIT_COORDINATES", split)
        with use_torch_threads(count):
            ranked_again, inner_again = compute_ranks_and_gram()
        assert all(torch.equal(a, b) for a, b in zip(ranked, ranked_again, strict=True))
        torch.testing.assert_close(inner_again, inner, rtol=1e-12, atol=1e-12 * float(inner.max()))


@pytest.mark.slow
@pytest.mark.parametrize("path", [*kernels.list_kernel_families(), "torch"])
def test_kernels_and_torch_agree(path: str, tmp_path: Path) -> None:
    """Forced by the environment, in a process of its own, as a user would."""
    if path != "torch" and not (kernels.FOLDER / f"_kernels_{path}.so").exists():
        pytest.skip(f"no kernels for {path} were compiled")
    program = (
        "import sys, torch, byzflow.engine.passes.with_c.kernels\n"
        "assert not byzflow.engine.passes.with_c.kernels.load_library.cache_info().currsize\n"
        "x = torch.randn(12, 3000, generator=torch.Generator().manual_seed(5))\n"
        f"torch.save([byzflow.aggregate(spec, x, f=2) for spec in {SPECS}], sys.argv[1])\n"
    )
    file = tmp_path / "values.pt"
    environment = os.environ | {kernels.KERNELS_ENV_VAR: path}
    subprocess.run([preloaded_python(), "-c", program, str(file)], check=True, env=environment, timeout=300)
    x = torch.randn(12, 3000, generator=torch.Generator().manual_seed(5))
    for spec, value in zip(SPECS, torch.load(file, weights_only=True), strict=True):
        torch.testing.assert_close(byzflow.aggregate(spec, x, f=2), value, rtol=1e-6, atol=1e-6)


def test_the_environment_selects_the_kernels(monkeypatch: pytest.MonkeyPatch) -> None:
    try:
        for choice, words in (("torch", "torch, because BYZFLOW_KERNELS=torch"), ("auto", "")):
            kernels.load_library.cache_clear()
            monkeypatch.setenv(kernels.KERNELS_ENV_VAR, choice)
            assert words in kernels.describe_kernels()
        kernels.load_library.cache_clear()
        monkeypatch.setattr(kernels, "FOLDER", Path("/nowhere"))
        assert "no compiled kernels" in kernels.describe_kernels()
        kernels.load_library.cache_clear()
        monkeypatch.setenv(kernels.KERNELS_ENV_VAR, "c")
        with pytest.raises(ByzflowError, match="install byzflow with a compiler"):
            kernels.load_library()
        kernels.load_library.cache_clear()
        monkeypatch.setenv(kernels.KERNELS_ENV_VAR, "fast")
        with pytest.raises(ByzflowError, match=r"auto, torch, c.*processor"):
            kernels.load_library()
    finally:
        kernels.load_library.cache_clear()


@pytest.mark.sweep(quick=21)
@needs_gpu
@pytest.mark.parametrize("dtype", [torch.float32, torch.float64, torch.bfloat16, torch.float16])
@pytest.mark.parametrize("spec", SPECS)
def test_a_gpu_gives_the_same(spec: str, dtype: torch.dtype) -> None:
    x = torch.stack(draw_rows(12, 70_000, dtype))
    value = byzflow.aggregate(spec, x.cuda(), f=2)
    assert value.is_cuda
    torch.testing.assert_close(value.cpu(), byzflow.aggregate(spec, x, f=2))


@needs_gpu
def test_the_gpu_kernels_are_there_and_find_nan() -> None:
    assert cuda.describe_device_kernels(torch.device("cuda")).startswith("Triton")
    x = torch.stack(draw_rows(12, 70_000))
    x[3, 69_999] = torch.nan
    for spec in ("median", "krum"):
        assert byzflow.parse(spec, f=2).explain(x.cuda()).rejected == (3,)


def test_the_plan_lists_passes_and_bytes() -> None:
    chain = byzflow.parse("arc | nnm | trimmed_mean", f=2).plan(10, 1_000_000)
    assert [data_pass.what for data_pass in chain.passes] == ["Gram of 10 rows", "mix into 10 and rank"]
    assert chain.passes[0].bytes == 40_000_000
    assert chain.milliseconds > 0
    assert "mix into 10 and rank" in str(chain)
    assert [data_pass.what for data_pass in byzflow.parse("median").plan(10, 1000).passes] == ["rank"]
    assert len(byzflow.parse("aksel", f=2).plan(10, 1000).passes) == 3
    with pytest.raises(ByzflowError, match="needs at least 7 senders"):
        byzflow.parse("krum", f=2).plan(6, 1000)


def test_the_plan_times_only_an_operator_without_a_kernel(monkeypatch: pytest.MonkeyPatch) -> None:
    byzflow.parse("median").plan(10, 1000)  # the machine's speeds are measured once, with the real clock
    monkeypatch.setattr(plan, "timeit", SimpleNamespace(timeit=lambda work, number: 3600))
    slow, fast = (byzflow.parse(name, f=2).plan(10, 2 * plan.TIMED_COORDINATES) for name in ("fed_rdf", "trimmed_mean"))
    assert slow.milliseconds == pytest.approx(2 * 3_600_000, rel=0.01)
    assert fast.milliseconds < 3_600_000


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64, torch.bfloat16])
def test_norms_are_measured_without_the_products(dtype: torch.dtype) -> None:
    for n, d in ((1, 1), (5, 31), (7, 64), (3, 1000)):
        x = draw_rows(n, d, dtype)
        inner, bad = compute_gram_diagonal(Rows.of(x))
        torch.testing.assert_close(inner.diagonal()[:n], torch.stack(x).double().square().sum(1))
        assert not bad.any()
        for value in (torch.nan, torch.inf, -torch.inf):
            x[n - 1][d - 1] = value
            inner, bad = compute_gram_diagonal(Rows.of(x))
            assert bad.tolist() == [False] * (n - 1) + [True]
            assert torch.isfinite(inner).all()


def test_a_rule_that_declares_norms_may_not_ask_for_distances() -> None:
    gram = Gram(torch.eye(4, dtype=torch.float64), 3, norms_only=True)
    assert gram.squared_norms.tolist() == [2, 2, 2]
    with pytest.raises(RuntimeError, match="declare 'distances'"):
        _ = gram.squared_distances
    with pytest.raises(RuntimeError, match="declare 'distances'"):
        _ = gram.products


@pytest.mark.parametrize("spec", ["mean", "cge", "clipping(c=3)", "arc", "normalize", "bucketing", "arc | median"])
def test_with_norms_alone_the_result_is_the_same(spec: str, monkeypatch: pytest.MonkeyPatch) -> None:
    x = torch.stack(draw_rows(9, 400))
    x[2, 5] = torch.nan
    with_norms = byzflow.parse(spec, f=2).explain(x)
    monkeypatch.setattr("byzflow.engine.run.execute.needs_norms_at_most", lambda operator: False)
    whole = byzflow.parse(spec, f=2).explain(x)
    torch.testing.assert_close(with_norms.value, whole.value)
    torch.testing.assert_close(with_norms.weights, whole.weights)
    assert with_norms.rejected == whole.rejected == (2,)


@pytest.mark.parametrize("spec", ["median", "meamed"])
def test_more_rows_than_kernels_take_go_by_torch(spec: str) -> None:
    x = torch.randn(kernels.MAX_RANKED_ROWS + 1, 3, generator=torch.Generator().manual_seed(0))
    before = build_sorting_network.cache_info().currsize
    value = byzflow.aggregate(spec, x, f=5)
    assert build_sorting_network.cache_info().currsize == before
    torch.testing.assert_close(value, x.median(0).values if spec == "median" else x.mean(0), atol=0.05, rtol=0)


@pytest.mark.medium
@needs_kernels
@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
@pytest.mark.parametrize("n", weekly_except([*range(1, 35), 48, 64, 65, 97], [1, 2, 3, 4, 7, 10, 16, 17, 32, 33, 65]))
def test_each_length_of_a_run_ranks_as_torch_does(n: int, dtype: torch.dtype) -> None:
    """Networks are made for some lengths; the others are filled up, and what is beyond one run is merged."""
    for d in (1, 15, 16, 17, 63, 64, 65):
        plain = torch.stack(draw_rows(n, d, dtype, seed=n))
        ties = plain.round()
        huge = plain.clone()
        huge[n // 2] = 1e30
        huge[0, ::2] = -torch.finfo(torch.float32).max
        huge[-1, ::3] = torch.finfo(torch.float32).max
        for x, rule in ((x, rule) for x in (plain, ties, huge) for rule in list_rank_rules(n)):
            (actual,), bad = reduce_columns(Rows.of(list(x)), rule, rule=rule)
            expected = rule(x)
            scale = float(expected.abs().max())
            torch.testing.assert_close(actual[0].double(), expected, rtol=torch.finfo(dtype).eps, atol=1e-15 * scale)
            assert not bad.any()


@pytest.mark.sweep(quick=12)
@needs_kernels
@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
@pytest.mark.parametrize("n", [*range(1, 35), 65])
def test_each_row_that_is_not_finite_is_found(n: int, dtype: torch.dtype) -> None:
    for k in {0, n // 2, n - 1}:
        for place, value in ((0, torch.nan), (15, -torch.inf), (64, torch.inf), (69, -torch.nan)):
            x = draw_rows(n, 70, dtype)
            x[k][place] = value
            _, bad = reduce_columns(Rows.of(x), make_median_rule(n), rule=make_median_rule(n))
            assert bad.tolist() == [i == k for i in range(n)]


@needs_kernels
@pytest.mark.parametrize("n", [3, 10, 31, 70])
def test_a_column_ranks_alike_at_any_position(n: int) -> None:
    x = torch.stack(draw_rows(n, 300))
    for rule in list_rank_rules(n):
        (whole,), _ = reduce_columns(Rows.of(x), rule, rule=rule)
        for a, b in ((0, 1), (5, 205), (63, 64), (100, 300), (299, 300)):
            (actual,), _ = reduce_columns(Rows.of([row[a:b] for row in x]), rule, rule=rule)
            assert torch.equal(actual[0], whole[0][a:b])


@pytest.mark.sweep(quick=2)
@needs_kernels
@pytest.mark.parametrize("n", [1, 6, 17, 31, 40])
def test_mixed_rows_are_ranked_as_their_values_are(n: int) -> None:
    mixing = torch.rand(n, 9, generator=torch.Generator().manual_seed(1), dtype=torch.float64)
    for d in (1, 63, 64, 65, 200):
        mixed = Mixed([Rows.of(draw_rows(9, d))], mixing)
        values = torch.stack([answer[0] for answer in materialize_rows(mixed)])
        for rule in list_rank_rules(n):
            (actual,), _ = reduce_columns(mixed, rule, rule=rule)
            torch.testing.assert_close(actual[0], rule(values).float(), rtol=1e-6, atol=1e-6)


def combine_rows(x: torch.Tensor, mixing: torch.Tensor) -> torch.Tensor:
    return torch.stack([answer[0] for answer in materialize_rows(Mixed([Rows.of(list(x))], mixing))])


@pytest.mark.sweep(quick=6)
@needs_kernels
@pytest.mark.parametrize("dtype", [torch.float32, torch.float64, torch.bfloat16])
@pytest.mark.parametrize("d", [1, 7, 33, 200, 5000])
def test_combinations_on_both_paths(d: int, dtype: torch.dtype, monkeypatch: pytest.MonkeyPatch) -> None:
    generator = torch.Generator().manual_seed(d)
    x = torch.randn(13, d, generator=generator).to(dtype)
    dense = torch.rand(11, 13, generator=generator, dtype=torch.float64)
    sparse = torch.diag(dense[0, :11]) @ torch.eye(11, 13, dtype=torch.float64)
    half_dense = dense * (torch.rand(11, 13, generator=generator) < 0.5)
    for mixing in (dense, sparse, half_dense, dense[:1], half_dense[:1], sparse[:1], torch.zeros_like(dense)):
        fast = combine_rows(x, mixing)
        with monkeypatch.context() as context:
            context.setattr(kernels, "load_library", lambda: None)
            expected = combine_rows(x, mixing)
        tolerance = {torch.bfloat16: 1e-2, torch.float32: 1e-6, torch.float64: 1e-12}[dtype]
        torch.testing.assert_close(fast, expected, rtol=tolerance, atol=tolerance)


@needs_kernels
@pytest.mark.parametrize("extreme", [torch.nan, torch.inf, -torch.inf, 1e30])
def test_a_row_that_is_kept_touches_only_its_own_combinations(extreme: float) -> None:
    x = torch.randn(6, 3000, generator=torch.Generator().manual_seed(2))
    x[4, 2999] = extreme
    for mixing in (torch.ones(6, 6, dtype=torch.float64).tril(), torch.eye(6, dtype=torch.float64)):
        fast = combine_rows(x, mixing)
        clean = mixing[:, 4] == 0
        torch.testing.assert_close(fast[clean], (mixing @ x.double().nan_to_num())[clean].float())
        assert not clean.all()
        assert fast[~clean].isfinite().all() == (extreme == 1e30)


@needs_kernels
@pytest.mark.parametrize("d", [1, 100, 4097])
def test_a_picked_row_is_that_row_bit_by_bit(d: int) -> None:
    x = torch.randn(5, d, generator=torch.Generator().manual_seed(3))
    x[2, 0] = 1e-42
    picked = materialize_rows(Mixed([Rows.of(x)], torch.eye(5, dtype=torch.float64)[2:3]))[0][0]
    assert torch.equal(picked.view(torch.int32), x[2].view(torch.int32))


@pytest.mark.sweep(quick=3)
@needs_kernels
@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
@pytest.mark.parametrize("n", [3, 10, 33, 70])
@pytest.mark.parametrize("d", [1, 9, 1025, 40_000])
def test_equal_rows_are_equally_far_from_every_other(n: int, d: int, dtype: torch.dtype) -> None:
    x = torch.randn(n, d, generator=torch.Generator().manual_seed(n), dtype=dtype) * 1e-3 + 100
    x[n - 1] = x[0]
    x[1] = 1e30
    inner, _ = compute_inner_products(Rows.of(x), [])
    distances = Gram(inner, n).squared_distances
    assert distances[0, n - 1] == 0
    others = torch.arange(1, n - 1)
    assert torch.equal(distances[0, others], distances[n - 1, others])
    exact = (x[0].double() - x[2:].double()).square().sum(1)
    torch.testing.assert_close(distances[0, 2:], exact, rtol=1e-9, atol=1e-18 * d)


@pytest.mark.parametrize("scale", [1e-30, 1e-15, 1.0, 1e15, 1e30])
def test_the_reference_is_found_at_every_scale(scale: float) -> None:
    x = torch.randn(9, 5000, generator=torch.Generator().manual_seed(4)) * scale
    x[0] *= 1e6
    inner, bad = compute_inner_products(Rows.of(x), [])
    assert not bad.any()
    exact = (x[1].double() - x[2:].double()).square().sum(1)
    torch.testing.assert_close(Gram(inner, 9).squared_distances[1, 2:] / scale**2, exact / scale**2)


@pytest.mark.parametrize("extreme", [torch.nan, torch.inf])
@pytest.mark.parametrize("dtype", [torch.float32, torch.float64, torch.float16])
def test_the_mean_finds_rows_that_are_not_finite(extreme: float, dtype: torch.dtype) -> None:
    x = torch.randn(5, 3000, generator=torch.Generator().manual_seed(5)).to(dtype)
    x[3, 1234] = extreme
    for weights in (None, [1.0, 1.0, 1.0, 0.0, 1.0], [1.0, 2.0, 3.0, 4.0, 5.0]):
        extras = {} if weights is None else {"sample_weights": torch.tensor(weights, dtype=torch.float64)}
        result = byzflow.parse("mean").explain(x, **extras)
        assert result.rejected == (3,)
        assert result.value.isfinite().all()
    with pytest.raises(NonFiniteRows, match="row 3 holds"):
        byzflow.parse("mean")(x, nonfinite="raise")


@pytest.mark.sweep(quick=7)
@needs_kernels
@pytest.mark.parametrize("extreme", [0.0, 1e30, math.inf, math.nan])
@pytest.mark.parametrize("first", ["nnm(f=2)", "arc(f=2)", "clipping(c=5)", "bucketing(s=2)"])
def test_mixing_by_differences_gives_the_result_of_all_products(
    first: str, extreme: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Large rows are mixed by what the lines of weights have in common; here small ones are, too."""
    rows = draw_rows(12, 3001)
    rows[3][77] += extreme
    plain = byzflow.parse(f"{first} | trimmed_mean(f=2)").explain(rows)
    monkeypatch.setattr(kernels, "MIN_SPARSE_PRODUCTS", 0)
    quick = byzflow.parse(f"{first} | trimmed_mean(f=2)").explain(rows)
    torch.testing.assert_close(quick.value, plain.value, rtol=1e-6, atol=1e-6)
    assert quick.rejected == plain.rejected


@pytest.mark.sweep(quick=6)
@needs_kernels
@pytest.mark.skipif(kernels._find_mkl_thread_setter() is None, reason="this torch has no MKL")
@pytest.mark.parametrize("n", [33, 100, 230])
@pytest.mark.parametrize("spec", ["arc | caf", "nnm | caf", "arc | nnm | geometric_median"])
def test_weights_have_the_same_bits_on_any_number_of_threads(spec: str, n: int) -> None:
    operator, x, weights = byzflow.parse(spec, f=n // 5), draw_rows(n, 500, torch.float64), []
    for count in (1, 2):
        with use_torch_threads(count):
            weights.append(operator.explain(x).weights)
            assert f"mkl_get_max_threads() : {count}" in torch.__config__.parallel_info()
    assert torch.equal(*weights)


def test_earlier_ledgers_are_checked_with_the_threads_that_they_had(monkeypatch: pytest.MonkeyPatch) -> None:
    limits: list[int] = []
    monkeypatch.setattr(kernels, "_find_mkl_thread_setter", lambda: lambda count: limits.append(count) or 7)
    with kernels.use_sum_order(2):
        kernels.call_on_one_thread(torch.linalg.eigh, torch.eye(2))
    assert limits == []
    kernels.call_on_one_thread(torch.linalg.eigh, torch.eye(2))
    assert limits == [1, 7]
