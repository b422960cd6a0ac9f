"""Everything installed passes the contract that a plugin author runs."""

from dataclasses import dataclass
from typing import Any, ClassVar

import pytest
import torch
from torch import Tensor

import byzflow
from byzflow.engine.passes.with_c import kernels
from byzflow.errors import NotEnoughSenders
from byzflow.gram import Gram
from byzflow.operators import CoordinateWise, Mixing, Operator, PreAggregator, RowsOperator, Step, faults
from byzflow.registry.plugins import Entry
from byzflow.rows import AnyRows
from byzflow.testing import check_operator, make_sample_extras
from tests.core.kernel_settings import use_torch_threads
from tests.operators.installed_operators import (
    TYPICAL_ENTRIES,
    make_operator,
    parametrize_operators_by_tier,
)
from tests.tiers import weekly_except


@pytest.mark.slow
@pytest.mark.parametrize(
    "entry", weekly_except(byzflow.installed().of_kind(), TYPICAL_ENTRIES), ids=lambda e: e.operator.name
)
def test_installed(entry: Entry) -> None:
    check_operator(make_operator(entry, 2))


@pytest.mark.medium
@parametrize_operators_by_tier(byzflow.installed().of_kind())
def test_installed_with_f_0(entry: Entry) -> None:
    check_operator(make_operator(entry, 0))


@pytest.mark.sweep(quick=2)
@pytest.mark.skipif(kernels.load_library() is None, reason="no compiled kernels here")
@parametrize_operators_by_tier(byzflow.installed().of_kind("aggregator"))
def test_two_runs_and_any_number_of_threads_give_the_same_bits(entry: Entry, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(kernels, "MIN_SPLIT_COORDINATES", 1000)  # so that few rows are cut, too
    operator = make_operator(entry, 3)
    x = torch.randn(19, 20_011, generator=torch.Generator().manual_seed(0))
    extras, results = make_sample_extras(operator, x), []
    for count in (1, 1, 2, 3):
        with use_torch_threads(count):
            results.append(operator.explain(list(x), **extras))
    for other in results[1:]:
        assert torch.equal(other.value, results[0].value)
        assert other.weights is None or torch.equal(other.weights, results[0].weights)


@pytest.mark.medium
@pytest.mark.parametrize("spec", ["nnm | trimmed_mean", "arc | nnm | geometric_median", "bucketing | median"])
def test_chains(spec: str) -> None:
    check_operator(spec, f=2)


@dataclass(frozen=True)
class MeanOfNoRows(CoordinateWise):
    """The mean of no rows."""

    name: ClassVar[str] = "divides_by_zero"
    f: int = faults(default=0)

    def columns(self, x: Tensor) -> Tensor:
        return x[:0].mean(0)


@dataclass(frozen=True)
class FirstRowSelector(Mixing):
    """Trusts the first row, and says that the order does not matter."""

    name: ClassVar[str] = "no_bound"

    def weights(self, gram: Gram) -> Tensor:
        return gram.unit(0)


@dataclass(frozen=True)
class UnregisteredMidrange(CoordinateWise):
    """The midrange without the extremes, registered nowhere."""

    name: ClassVar[str] = "midrange"
    f: int = faults()

    def columns(self, x: Tensor) -> Tensor:
        inner = x.double().sort(0).values[self.f : len(x) - self.f]
        return (inner[0] + inner[-1]) / 2


@pytest.mark.parametrize("broken", [MeanOfNoRows(), FirstRowSelector()], ids=lambda o: o.name)
def test_contract_can_fail(broken: Operator) -> None:
    with pytest.raises(AssertionError, match=r"NaN or Inf|flagged permutation_equivariant"):
        check_operator(broken)


def test_an_operator_need_not_be_installed() -> None:
    check_operator(UnregisteredMidrange(f=1))
    with pytest.raises(NotEnoughSenders, match=r"least 5.*got 4"):
        UnregisteredMidrange(f=2)(torch.ones(4, 3))


class PresetWeights(Mixing):
    """Returns `preset` as its weights."""

    name: ClassVar[str] = "preset_weights"
    preset: ClassVar[Any] = None

    def weights(self, gram: Gram) -> Tensor:
        return self.preset  # type: ignore[no-any-return]


@pytest.mark.parametrize("d", [3, 100_000])
@pytest.mark.parametrize("given", [torch.ones(1, dtype=torch.float64), torch.ones(41, 41)[:, :9], [1.0] * 40, None])
def test_weights_of_another_length_are_an_error(given: Any, d: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """Kernels would read beyond the end of them."""
    monkeypatch.setattr(PresetWeights, "preset", given)
    with pytest.raises(TypeError, match=r"preset_weights: weights\(gram\).*40 weights"):
        PresetWeights()(torch.ones(40, d))


def test_a_mask_is_no_weight(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(PresetWeights, "preset", torch.ones(40, dtype=torch.bool))
    with pytest.raises(TypeError, match=r"40 weights.*torch.bool.*\(40,\)"):
        PresetWeights()(torch.ones(40, 3))


class FlatWeightsPreAggregator(PreAggregator):
    """Gives weights for one row, where it has to give a line for each."""

    name: ClassVar[str] = "flat"

    def weights(self, gram: Gram) -> Tensor:
        return gram.mean_of(range(gram.n))


class WrongAxisMean(CoordinateWise):
    """Gives one value for each row, not for each column."""

    name: ClassVar[str] = "wrong_axis"

    def columns(self, x: Tensor) -> Tensor:
        return x.mean(1)


def test_results_of_the_wrong_shape_are_an_error() -> None:
    with pytest.raises(TypeError, match=r"flat: weights\(gram\).*\(m, 4\)"):
        FlatWeightsPreAggregator()(torch.ones(4, 3))
    with pytest.raises(TypeError, match=r"columns\(x\).*3 values.*got \(4,\)"):
        WrongAxisMean()(torch.ones(4, 3))
    with pytest.raises(NotImplementedError, match=r"Mixing needs a method weights\(gram\)"):
        Mixing()(torch.ones(4, 3))


class BareTensorProducer(RowsOperator):
    """Gives a tensor in place of a list of rows."""

    name: ClassVar[str] = "bare_tensor"

    def produce(self, rows: AnyRows) -> Any:
        return torch.ones(3)


class MeanWithInvalidState(Mixing):
    """Remembers what the next call cannot take."""

    name: ClassVar[str] = "invalid_state"
    vectors: ClassVar[tuple[str, ...]] = ("last",)
    stored_value: ClassVar[Any] = None

    def weights(self, gram: Gram) -> Tensor:
        return gram.mean_of(range(gram.n))

    def remember(self, step: Step) -> dict[str, Any]:
        return {"last": self.stored_value or step}


@pytest.mark.medium
def test_an_operator_must_be_able_to_take_what_it_remembers(monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(TypeError, match=r"invalid_state: remember\(step\) must return .*step.value; got last=Step"):
        MeanWithInvalidState().explain(torch.ones(4, 3))
    monkeypatch.setattr(MeanWithInvalidState, "stored_value", [1.0, 2.0])
    with pytest.raises(AssertionError, match=r"invalid_state.*second call.*\(last\)"):
        check_operator(MeanWithInvalidState())


def test_rows_that_are_no_list_are_an_error() -> None:
    with pytest.raises(TypeError, match=r"bare_tensor: produce\(rows\).*list.*3 numbers"):
        BareTensorProducer()(torch.ones(4, 3))


class NamedTupleMedian(CoordinateWise):
    """Returns torch's pair of values and indices."""

    name: ClassVar[str] = "named"

    def columns(self, x: Tensor) -> Tensor:
        return x.median(0)  # type: ignore[return-value]


def test_columns_that_are_no_tensor_are_an_error() -> None:
    with pytest.raises(TypeError, match=r"tensor.*column, got median"):
        NamedTupleMedian()(torch.ones(4, 3))
