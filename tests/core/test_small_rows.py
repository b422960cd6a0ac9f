"""Calls on small rows: their forms, their errors, and the rules that measure nothing."""

import copy
import dataclasses
import math
import pickle
from dataclasses import dataclass
from typing import ClassVar

import pytest
import torch

import byzflow
from byzflow.errors import ExtraError, NonFiniteRows, NotEnoughSenders, RowsError
from byzflow.operators import Mixing

SPECS = ("mean", "cge", "krum", "median", "geometric_median", "nnm", "arc", "arc | nnm", "nnm | median", "arc | caf")
FORMS = {
    "stacked": lambda x: x,
    "matrices": lambda x: [row.view(2, -1) for row in x],
    "stacked matrices": lambda x: x.view(len(x), 2, -1),
    "apart": lambda x: torch.cat([x, x], 1)[:, : x.shape[1]],
    "with gradients": lambda x: list(x.clone().requires_grad_()),
    "named": lambda x: [{"w": row} for row in x],
    "numpy": lambda x: x.numpy(),
}


def make_rows(dtype=torch.float32):
    return torch.randn(9, 70, generator=torch.Generator().manual_seed(0)).to(dtype)


@pytest.mark.sweep(quick=2)
@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
def test_each_form_of_rows_gives_the_result_of_a_list(form, dtype):
    x = make_rows(dtype)
    for spec in ("mean", "krum", "median", "nnm | median"):
        result = byzflow.aggregate(spec, FORMS[form](x), f=2)
        value = torch.as_tensor(result["w"] if form == "named" else result)
        assert torch.equal(value.flatten(), byzflow.aggregate(spec, list(x), f=2)), spec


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


def test_a_rule_that_measures_nothing_rejects_a_row_together_with_its_extras():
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
