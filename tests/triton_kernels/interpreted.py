"""Tests of the kernels' values and of their failures. `tests/core/test_triton.py` runs them in a process of its own."""

import warnings

import pytest
import torch

import byzflow
from benchmarks.speed.device_work import count_call
from byzflow.engine.passes.interface import compute_inner_products
from byzflow.engine.passes.with_c.kernels import use_sum_order
from byzflow.engine.passes.with_triton import cuda
from byzflow.errors import KernelFallback
from byzflow.gram import Gram
from byzflow.rows import FLOAT_DTYPES, Rows, Shifted
from tests import golden
from tests.devices.operator_checks import assert_matches_cpu, draw_normal_tensor, to_device, use_default_device
from tests.second_device.device import SECOND, count_work
from tests.tiers import weekly_except
from tests.triton_kernels.interpreter import interpret_kernels


@pytest.fixture(scope="module", autouse=True)
def interpreted_kernels():
    with interpret_kernels():
        yield


@pytest.fixture
def fresh_kernel_status(monkeypatch):
    monkeypatch.setattr(cuda, "status", cuda.KernelStatus())


def list_launched_kernels(work):
    """Return the names of the kernels that ran. Both kernels of the Gram matrix count as "gram"."""
    names = {name.removeprefix("triton ") for name in work.operations if name.startswith("triton ")}
    return {name.removeprefix("small_") for name in names}


@pytest.mark.weekly
def test_a_chain_is_lean():
    work, row_bytes = count_call("arc | caf", array_size=128)
    assert list_launched_kernels(work) == {"gram", "combine"}
    assert work.waits.total() == 1
    assert work.operations.total() <= 10
    assert 2 <= work.bytes / row_bytes <= 2.4


@pytest.mark.parametrize("dtype", weekly_except(FLOAT_DTYPES, [torch.float32, torch.bfloat16]))
def test_kernels_give_the_values_of_the_cpu(dtype):
    """With ties, the largest numbers, NaN and Inf, an empty leaf, and a leaf that two programs share."""
    x = draw_normal_tensor(7, 1100).to(dtype)
    x[:, 0], x[0, 1], x[6, 2] = 1, torch.finfo(dtype).max, torch.finfo(dtype).min
    x[3, 1099], x[5, 0] = torch.nan, -torch.inf
    rows = [dict(zip("abcd", row.split([5, 0, 1090, 5]), strict=True)) for row in x]
    column_rule = "winsorized_mean" if dtype in (torch.float16, torch.float32) else "median"
    for spec, names in {"multi_krum": {"gram", "combine"}, column_rule: {"rank"}}.items():
        operator = byzflow.parse(spec, f=1)
        with count_work() as work:
            actual, expected = operator.explain(to_device(rows)), operator.explain(rows)
        assert list_launched_kernels(work) == names
        assert actual.rejected == (3, 5)
        tolerance = {"rtol": 2 * torch.finfo(dtype).eps, "atol": 1e-7 if dtype == torch.float16 else 1e-12}
        torch.testing.assert_close(actual.value, expected.value, check_device=False, **tolerance)


@pytest.mark.parametrize("n", [3, 4, 8, 16, 63])
def test_distances_are_exact_far_from_the_origin_and_beside_a_huge_row(n):
    x = draw_normal_tensor(n, 300) * 1e-3 + 100
    x[n - 1], x[1] = x[0], 1e30
    with count_work() as work:
        inner, bad = compute_inner_products(Rows.of(x.to(SECOND)), [])
    assert list_launched_kernels(work) == {"gram"}
    assert not bad.any()
    exact = (x[0].double() - x.double()).square().sum(1)
    torch.testing.assert_close(Gram(inner, n).squared_distances[0], exact, rtol=1e-12, atol=0)


@pytest.mark.parametrize("scale", [1e-44, 1e-38, 1.0, 1e35])
@pytest.mark.parametrize("others", [[], [-1.0], [-1e3, -1e3], [torch.nan] * 3])
def test_a_few_rows_have_exact_distances_at_each_scale(scale, others):
    """Two rows that are alike, beside a reversed one, two huge ones, or a majority with NaN. 1e-44 is subnormal."""
    x = (draw_normal_tensor(2 + len(others), 100).double() * 1e-5 + 1) * scale
    x[2:] *= torch.tensor(others).nan_to_num(-1e3)[:, None]
    x[2:, 7] = torch.tensor(others) * scale
    x = x.float()
    inner, bad = compute_inner_products(Rows.of(x.to(SECOND)), [])
    assert bad.tolist() == x.isnan().any(1).tolist()
    exact = (x[0].double() - x[~bad].double()).square().sum(1)
    torch.testing.assert_close(Gram(inner, len(x)).squared_distances[0, ~bad], exact, rtol=1e-14, atol=0)


@pytest.mark.parametrize("value", [torch.inf, torch.nan])
def test_a_vector_that_is_not_finite_has_no_finite_square(value):
    vector = torch.tensor([[1.0, value]])
    inner, bad = compute_inner_products(Rows.of(draw_normal_tensor(3, 2).to(SECOND)), [Rows.of(vector.to(SECOND))])
    assert inner.diagonal().isfinite().tolist() == [True, True, True, False, True]
    assert not bad.any()


@pytest.mark.parametrize(("order", "kernel"), [(4, "triton gram"), (5, "triton small_gram")])
def test_the_order_of_a_ledger_chooses_the_kernel(order, kernel):
    rows = Rows.of(draw_normal_tensor(4, 20).to(SECOND))
    with use_sum_order(order), count_work() as work:
        compute_inner_products(rows, [])
    assert [name for name in work.operations if name.startswith("triton ")] == [kernel]


@pytest.mark.parametrize("spec", ["momentum | centered_clipping(tau=1)", "nnm", "nnm | median", "aksel"])
def test_state_and_shifted_rows_of_two_dtypes(spec):
    operator, rows = (
        byzflow.parse(spec, f=1),
        [{"a": row[:9], "b": row[9:].double()} for row in draw_normal_tensor(6, 20)],
    )

    def aggregate_two_rounds(rows):
        shifted = Shifted(rows[1:], rows[0])
        return operator(shifted, **operator.explain(shifted).state)

    on_device = to_device(rows)
    with use_default_device():
        actual = aggregate_two_rounds(on_device)
    assert_matches_cpu(actual, aggregate_two_rounds(rows))


@pytest.mark.weekly
def test_golden_cases():
    cases = [case for case in golden.load_cases() if case["kind"] == "aggregator" and case["expected"] != "error"]
    for case in (case for case in cases if case["spec"].startswith(("caf", "krum", "geometric-median"))):
        value = byzflow.aggregate(case["spec"], golden.load_rows(case), f=case["f"], **golden.load_extras(case))
        assert golden.describe_mismatch(case, value.cpu()) == "", case["id"]


def test_rows_that_no_kernel_takes_go_to_torch():
    for x in (draw_normal_tensor(9, 5).T, draw_normal_tensor(300, 3)):
        for spec in ("krum", "median"):
            with count_work() as work:
                assert_matches_cpu(byzflow.aggregate(spec, x.to(SECOND), f=1), byzflow.aggregate(spec, x, f=1))
            assert list_launched_kernels(work) <= {"combine"}


@pytest.mark.parametrize(
    ("kernel", "fault"),
    [("gram", "error"), ("combine", "later error"), *((name, "wrong value") for name in ("gram", "combine", "rank"))],
)
def test_after_a_fault_there_is_one_warning_and_torch_goes_on(kernel, fault, fresh_kernel_status, monkeypatch):
    start_kernel, starts, x = cuda.start_kernel, [], draw_normal_tensor(7, 20)

    def start_faulty_kernel(name, grid, like, table, out, *args, **constants):
        starts.append(name.removeprefix("small_"))
        if starts[-1] == kernel and (fault == "error" or (fault == "later error" and starts.count(kernel) > 1)):
            raise RuntimeError("Failed to find C compiler")
        start_kernel(name, grid, like, table, out, *args, **constants)
        if starts[-1] == kernel and fault == "wrong value":
            out.mul_(1 + 1e-5)

    monkeypatch.setattr(cuda, "start_kernel", start_faulty_kernel)
    with warnings.catch_warnings(record=True, action="always") as caught:
        for spec in 2 * ["median" if kernel == "rank" else "multi_krum"]:
            assert_matches_cpu(byzflow.aggregate(spec, x.to(SECOND), f=1), byzflow.aggregate(spec, x, f=1))
    assert [warning.category for warning in caught] == [KernelFallback]
    assert repr(kernel) in str(caught[0].message)
    assert starts.count(kernel) == (2 if fault == "later error" else 1)
    assert repr(kernel) in cuda.describe_device_kernels(SECOND)


def test_an_older_triton_leaves_the_gram_to_torch_without_a_warning(monkeypatch):
    monkeypatch.setattr("triton.__version__", "3.3.1")
    with count_work() as work:
        byzflow.aggregate("krum", draw_normal_tensor(7, 20).to(SECOND), f=1)
    assert list_launched_kernels(work) == {"combine"}


def test_one_switch_turns_the_kernels_off(monkeypatch):
    assert cuda.describe_device_kernels(SECOND).startswith("Triton 3.")
    monkeypatch.setenv("BYZFLOW_KERNELS", "torch")
    with count_work() as work:
        assert cuda.describe_device_kernels(SECOND) == "torch, because BYZFLOW_KERNELS=torch"
        byzflow.aggregate("krum", draw_normal_tensor(7, 20).to(SECOND), f=1)
    assert not list_launched_kernels(work)
