"""`run_stack` gives each problem of a batch the result of a single call, for every aggregator and attack."""

import re
from dataclasses import dataclass
from typing import Any, ClassVar

import pytest
import torch
from torch import Tensor

import byzflow
from byzflow.engine.passes.with_c import kernels
from byzflow.engine.run import stack
from byzflow.gram import Gram
from byzflow.operators import Mixing, Operator, PreAggregator
from byzflow.registry.plugins import Entry
from byzflow.testing import check_operator, make_sample_extras
from tests.operators.installed_operators import make_operator, parametrize_operators_by_tier
from tests.operators.stacks import run_problems

RULES = [entry for entry in byzflow.installed().of_kind() if not issubclass(entry.operator, PreAggregator)]
CHAINS = ("arc | caf", "nnm | trimmed_mean", "arc | nnm | krum", "clipping | geometric_median", "nnm | cs_plus")


def draw_problem_stack(n: int, d: int) -> Tensor:
    """(9, n, d): problems that end after different numbers of steps, and some that are hard."""
    generator = torch.Generator().manual_seed(n + d)
    x = 1 + torch.randn(9, n, d, generator=generator)
    x[1] *= 1e3
    x[2] = x[2, :1]  # all equal
    x[3, -1] = x[3, 0]  # a duplicate
    x[4, -1] = 1e12
    x[5] = x[5].round()  # ties
    x[6, n // 2, 0] = torch.nan
    x[7, -1, -1] = torch.inf
    x[8, -2:] = torch.nan
    return x


def assert_stack_matches_single_calls(operator: Operator, x: Tensor) -> None:
    """The finite problems run as one stack. Those with NaN or Inf run one by one."""
    is_finite = x.isfinite().all(2).all(1)
    assert_problems_match(operator, x[is_finite])
    assert_problems_match(operator, x[~is_finite])


def assert_problems_match(operator: Operator, x: Tensor) -> None:
    extras: dict[str, Any] = {name: [value] * len(x) for name, value in make_sample_extras(operator, x[0]).items()}
    result = run_problems(operator, x, **extras)
    for k, rows in enumerate(x):
        problem_extras = {name: value[k] for name, value in extras.items()}
        if k in result.errors:
            with pytest.raises(type(result.errors[k]), match=re.escape(str(result.errors[k]))):
                operator(rows, **problem_extras)
            continue
        expected = operator(rows, **problem_extras)
        is_close = torch.allclose(
            result.values[k], expected, rtol=1e-6, atol=1e-6 * float(rows.nan_to_num().abs().median())
        )
        assert is_close or not torch.isfinite(expected).all(), f"{operator}: problem {k}"


@pytest.mark.sweep(quick=1)
@parametrize_operators_by_tier(RULES)
@pytest.mark.filterwarnings("ignore::byzflow.errors.WeakAttack")
def test_every_rule_gives_each_problem_what_it_gives_it_alone(entry: Entry) -> None:
    operator = make_operator(entry, 2)
    assert_stack_matches_single_calls(operator, draw_problem_stack(operator.min_senders, 1))
    assert_stack_matches_single_calls(operator, draw_problem_stack(operator.min_senders + 3, 40))


@pytest.mark.parametrize("spec", CHAINS)
def test_chains(spec: str) -> None:
    assert_stack_matches_single_calls(byzflow.parse(spec, f=2), draw_problem_stack(9, 40))


def test_neighbourhoods_read_their_rows_by_an_index() -> None:
    x = torch.randn(50, 30, generator=torch.Generator().manual_seed(1))
    x[7, 3] = torch.nan
    neighbours = torch.stack([torch.roll(torch.arange(50), -k)[:8] for k in range(50)])
    weights = torch.rand(50, 8, generator=torch.Generator().manual_seed(2)).softmax(1)
    weights[3] *= 0.9  # of a neighbour that sent nothing
    rule = byzflow.parse("cs_plus", f=2)
    result = stack.run_stack(rule, stack.Vectors(x), neighbours, weights=weights)
    assert list(result.errors) == [7]
    for k in range(50):
        if k != 7:
            assert torch.allclose(result.values[k], rule(x[neighbours[k]], weights=weights[k]), atol=1e-6)


def test_large_stacks_give_the_same_result_in_chunks(monkeypatch: pytest.MonkeyPatch) -> None:
    rule, x = byzflow.parse("krum", f=2), draw_problem_stack(9, 40)[:6]
    whole = run_problems(rule, x)
    monkeypatch.setattr(stack, "MAX_INNER_PRODUCTS", 200)
    assert torch.equal(run_problems(rule, x).values, whole.values)


def test_stacks_fall_back_to_torch_without_kernels(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(kernels, "load_library", lambda: None)
    for spec in ("mean", "krum", "arc | caf", "monna(reference_index=1)", "nnm | median", "cge"):
        assert_stack_matches_single_calls(byzflow.parse(spec, f=2), draw_problem_stack(9, 40))


@dataclass(frozen=True)
class WronglyStackableMean(Mixing):
    """Weights that fall with the distance to the first row, divided by the sum over all problems."""

    name: ClassVar[str] = "wrong"
    permutation_equivariant: ClassVar[bool] = False
    stackable: ClassVar[bool] = True

    def weights(self, gram: Gram) -> Tensor:
        closeness = 1 / (1 + gram.squared_distances[..., 0, :])
        return closeness / closeness.sum()


@dataclass(frozen=True)
class SelectorFailingOnFarRows(WronglyStackableMean):
    """Inherits the flag, which is not for its own code, and fails for one problem."""

    name: ClassVar[str] = "picky"

    def weights(self, gram: Gram) -> Tensor:
        if float(gram.squared_distances.max()) > 1e6:
            raise ValueError("too far")
        return gram.unit(0)


def test_the_contract_compares_a_stack_with_each_problem() -> None:
    with pytest.raises(AssertionError, match="other weights than alone"):
        check_operator(WronglyStackableMean())


def test_each_problem_has_its_own_error() -> None:
    x = draw_problem_stack(5, 3)
    result = run_problems(SelectorFailingOnFarRows(), x[:6])
    assert {k: str(error) for k, error in result.errors.items()} == {1: "too far", 4: "too far"}
    assert torch.equal(result.values[[0, 2, 3, 5]], x[[0, 2, 3, 5], 0])
    assert result.values[[1, 4]].isnan().all()
