"""The fast path for small inputs gives the same values, types and errors as the general path."""

import copy
import dataclasses
import math
import pickle
from dataclasses import dataclass
from typing import ClassVar

import numpy as np
import pytest
import torch

import byzflow
from byzflow.engine import execute, kernels, short_call
from byzflow.errors import ExtraError, NonFiniteRows, NotEnoughSenders, RowsError
from byzflow.operators import Mixing

pytestmark = pytest.mark.skipif(kernels.load_library() is None, reason="the short call needs compiled kernels")

SPECS = ("mean", "cge", "krum", "median", "geometric_median", "nnm", "arc", "arc | nnm", "nnm | median", "arc | caf")
FORMS = {
    "list": list,
    "stacked": lambda x: x,
    "matrices": lambda x: [row.view(2, -1) for row in x],
    "stacked matrices": lambda x: x.view(len(x), 2, -1),
    "apart": lambda x: torch.cat([x, x], 1)[:, : x.shape[1]],
    "one row repeated": lambda x: x[:1].expand_as(x),
    "with gradients": lambda x: list(x.clone().requires_grad_()),
    "named": lambda x: [{"w": row} for row in x],
    "numpy": lambda x: x.float().numpy(),
}


def make_rows(dtype=torch.float32):
    return torch.randn(9, 70, generator=torch.Generator().manual_seed(0)).to(dtype)


def to_comparable(value):
    if isinstance(value, torch.Tensor):
        return value.dtype, value.shape, value.requires_grad, value.tolist()
    if isinstance(value, np.ndarray):
        return value.dtype, value.shape, value.tolist()
    if isinstance(value, byzflow.Aggregation):
        return {field.name: to_comparable(getattr(value, field.name)) for field in dataclasses.fields(value)}
    if isinstance(value, dict):
        return {name: to_comparable(part) for name, part in value.items()}
    return [*map(to_comparable, value)] if isinstance(value, list) else value


def assert_short_call_matches_general_path(call, monkeypatch):
    with monkeypatch.context() as patch:
        patch.delattr(execute, "_run_on_rows")
        short = to_comparable(call())
    with monkeypatch.context() as patch:
        patch.setattr(short_call, "MAX_ELEMENTS", 0)
        assert short == to_comparable(call())


@pytest.mark.sweep(quick=2)
@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize("dtype", [torch.float32, torch.float64, torch.bfloat16])
def test_each_form_of_rows_gives_the_usual_result(form, dtype, monkeypatch):
    rows, operators = FORMS[form](make_rows(dtype)), [byzflow.parse(spec, f=2) for spec in SPECS]

    def call_all_operators():
        return [
            [operator(rows), operator.explain(rows), operator.run(rows, nonfinite="reject")] for operator in operators
        ]

    assert_short_call_matches_general_path(call_all_operators, monkeypatch)


@pytest.mark.parametrize(
    ("spec", "extras"),
    [
        ("mean", {"sample_weights": [*range(1, 10)]}),
        ("mean", {"sample_weights": None}),
        ("bucketing", {"permutation": torch.arange(9).flip(0)}),
        ("bucketing(s=4) | median(f=1)", {"round": 3}),
        ("centered_clipping(tau=2, iterations=3)", {}),
    ],
)
def test_extras_give_the_usual_result(spec, extras, monkeypatch):
    assert_short_call_matches_general_path(lambda: byzflow.parse(spec)(make_rows(), **extras), monkeypatch)


@pytest.mark.sweep(quick=14)
@pytest.mark.parametrize("spec", ["mean", "median", "krum", "nnm"])
@pytest.mark.parametrize(
    "change",
    [
        torch.Tensor.double,
        torch.Tensor.int,
        torch.Tensor.to_sparse,
        lambda row: row[1:],
        lambda row: row.view(2, -1),
        lambda row: row.to("meta"),
        lambda row: None,
    ],
)
def test_a_row_that_does_not_fit_is_refused(spec, change):
    rows = list(make_rows())
    rows[4] = change(rows[4])
    with pytest.raises(RowsError, match="row 4"):
        byzflow.aggregate(spec, rows, f=2)


def test_a_row_with_strides_is_read_by_them():
    rows = list(make_rows())
    strided = [*rows[:-1], rows[-1].repeat_interleave(2)[::2]]
    assert torch.equal(byzflow.aggregate("mean", strided), byzflow.aggregate("mean", rows))


@pytest.mark.sweep(quick=12)
@pytest.mark.parametrize("spec", SPECS)
@pytest.mark.parametrize("nonfinite", [math.nan, math.inf])
@pytest.mark.parametrize("dtype", [torch.float32, torch.float64, torch.bfloat16])
def test_nan_and_inf_are_found(spec, nonfinite, dtype):
    x = make_rows(dtype)
    x[8, 69] = nonfinite
    with pytest.raises(NonFiniteRows, match="row 8 holds"):
        byzflow.aggregate(spec, list(x), f=2, nonfinite="raise")


def test_an_operator_that_ran_still_checks_n_and_extras():
    krum, x = byzflow.parse("krum(f=2)"), make_rows()
    krum(x[:7])
    with pytest.raises(NotEnoughSenders):
        krum(x[:6])
    with pytest.raises(ExtraError, match="does not accept 'round'"):
        krum(x[:7], round=1)
    with pytest.raises(ExtraError, match="nonfinite must be"):
        krum(x[:7], nonfinite="drop")
    assert vars(pickle.loads(pickle.dumps(krum))) == vars(copy.copy(krum)) == vars(dataclasses.replace(krum))


def test_changing_an_audit_does_not_change_the_next_call():
    mean, x = byzflow.parse("mean"), make_rows()
    first = mean.explain(x)
    first.weights.fill_(5)
    assert torch.equal(mean(x), first.value)


def test_weights_of_a_rule_that_is_not_stackable_are_computed_in_each_call():
    @dataclass(frozen=True)
    class RandomMean(Mixing):
        name: ClassVar[str] = "random_mean"
        measures: ClassVar[str] = "nothing"

        def weights(self, gram):
            return torch.rand(gram.n, dtype=torch.float64)

    operator, x = RandomMean(), make_rows()
    assert not torch.equal(operator(x), operator(x))


def test_operators_that_are_used_once_do_not_pile_up():
    x, median = make_rows(), byzflow.parse("trimmed_mean(f=0)")
    expected = [dataclasses.replace(median, f=f)(x) for f in range(3)]
    for i in range(2 * short_call.MAX_RECIPES):
        assert torch.equal(dataclasses.replace(median, f=i % 3)(x), expected[i % 3])
    assert len(short_call._recipes) <= short_call.MAX_RECIPES


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("spec", ["geometric_median", "gm(steps=2)", "gm(tol=0.01)", "gm(nu=0.5)", "nnm | gm"])
@pytest.mark.parametrize("d", [1, 3])
def test_the_compiled_weiszfeld_iteration_takes_the_steps_of_numpy(spec, d, monkeypatch):
    for seed in range(12):
        generator = torch.Generator().manual_seed(seed)
        x = torch.randn(1 + seed, d, dtype=torch.float64, generator=generator)
        x[: seed % 4 * len(x) // 5] = x[0].clone()
        claims = (torch.arange(len(x)) != 2) * (1 + torch.rand(len(x), generator=generator))
        extras = {"sample_weights": claims} if seed % 3 == 0 else {}
        compiled = byzflow.aggregate(spec, x, f=0 if extras else seed // 4, **extras)
        with monkeypatch.context() as patch:
            patch.setattr("byzflow.engine.weiszfeld.MAX_COMPILED_ROWS", 0)
            expected = byzflow.aggregate(spec, x, f=0 if extras else seed // 4, **extras)
        torch.testing.assert_close(compiled, expected, rtol=0, atol=1e-6)


@pytest.mark.parametrize("max_elements", [0, short_call.MAX_ELEMENTS])
def test_a_rule_that_measures_nothing_rejects_a_row_together_with_its_extras(max_elements, monkeypatch):
    monkeypatch.setattr(short_call, "MAX_ELEMENTS", max_elements)
    x = make_rows()
    x[8, 3] = math.nan
    for claim in (0.0, 1.0, math.nan):
        assert byzflow.parse("mean").explain(x, sample_weights=[*8 * [1.0], claim]).rejected == (8,)
    for spec in ("bucketing(s=1)", "bucketing(s=2)", "bucketing(s=5)"):
        assert torch.equal(byzflow.parse(spec)(x), byzflow.parse(spec)(x[:8]))


def test_a_subclass_of_bucketing_gets_the_norms():
    @dataclass(frozen=True)
    class BucketingByNorm(type(byzflow.parse("bucketing"))):
        def weights(self, gram):
            return super().weights(gram, permutation=gram.squared_norms.argsort())

    assert BucketingByNorm(s=1)(torch.tensor([[3.0], [1.0], [2.0]])).flatten().tolist() == [1, 2, 3]
