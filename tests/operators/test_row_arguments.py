"""Per-row arguments and row numbers follow their rows when other rows hold NaN or are missing."""

import asyncio
from dataclasses import dataclass
from typing import Any, ClassVar

import pytest
import torch
from torch import Tensor

import byzflow
from byzflow.actors import ActorPool, ActorPoolConfig
from byzflow.actors.tiles import aggregate_over
from byzflow.aggregation import state as memory
from byzflow.aggregation.participation import aggregate_round
from byzflow.errors import ExtraError, RowsError
from byzflow.gram import Gram
from byzflow.operators import Mixing
from byzflow.testing import check_operator
from tests.operators.example_plugins import MeanWithoutExcluded, MeanWithoutLastOutlier, TrustWeightedMean
from tests.operators.stacks import run_problems

NAN = torch.nan


@dataclass(frozen=True)
class MeanWithoutDeclaration(Mixing):
    """Takes `excluded` without declaring it."""

    name: ClassVar[str] = "undeclared"
    weights = MeanWithoutExcluded.weights


class MeanWithWrongDeclaration(MeanWithoutDeclaration):
    """Declares `excluded` as values per row, although it holds row numbers."""

    name: ClassVar[str] = "wrong"
    per_row: ClassVar[tuple[str, ...]] = ("excluded",)


class MeanWithMisspeltDeclaration(MeanWithoutExcluded):
    """Declares `exclude` in place of `excluded`."""

    name: ClassVar[str] = "misspelt"
    row_numbers: ClassVar[tuple[str, ...]] = ("exclude",)


@pytest.mark.parametrize("excluded", [[2, 3], (3, 2), {2, 3}, torch.tensor([2, 3]), [False, False, True, True, False]])
def test_a_client_that_sends_nan_shifts_no_row_number(excluded: Any) -> None:
    x = torch.tensor([[NAN], [1.0], [100.0], [-100.0], [3.0]])
    result = MeanWithoutExcluded().explain(x, excluded=excluded)
    assert result.value.item() == 2
    assert result.weights is not None
    assert result.weights.tolist() == [0, 0.5, 0, 0, 0.5]
    assert aggregate_round(MeanWithoutExcluded(), x, extras={"excluded": excluded}).value.item() == 2
    x[2] = NAN  # one of those that are left out anyway
    assert MeanWithoutExcluded()(x, excluded=excluded).item() == 2


def test_entries_follow_their_rows_and_votes_for_no_change_have_0() -> None:
    x, trust = torch.tensor([[NAN], [1.0], [100.0], [3.0]]), [9.0, 1.0, 0.0, 1.0]
    assert TrustWeightedMean()(x, trust=trust).item() == pytest.approx(2)
    result = aggregate_round(TrustWeightedMean(), x, 5, f=3, extras={"trust": trust})
    assert (result.votes, result.value.item()) == (4, pytest.approx(2))
    own = aggregate_round(TrustWeightedMean(), x[1:], 4, f=3, neutral="own", extras={"trust": trust[1:]})
    assert own.value.item() == pytest.approx((5 * 1 + 3) / 6)  # each vote is the own model, as trusted as that


def test_a_stack_and_workers_give_the_same() -> None:
    x = torch.randn(6, 7, 5, generator=torch.Generator().manual_seed(0))
    x[1, 0], x[4, 6, 2] = NAN, torch.inf
    trust, excluded = (
        torch.rand(6, 7, generator=torch.Generator().manual_seed(1)),
        [[k % 7, (k + 3) % 7] for k in range(6)],
    )
    for operator, extras in ((TrustWeightedMean(), {"trust": trust}), (MeanWithoutExcluded(), {"excluded": excluded})):
        for problems in x, x.nan_to_num(0.0, 0.0):  # only finite ones run as a stack
            result = run_problems(operator, problems, **extras)
            assert not result.errors
            for k, rows in enumerate(problems):
                own_extras = {name: values[k] for name, values in extras.items()}
                torch.testing.assert_close(result.values[k], operator(rows, **own_extras))

    async def aggregate_on_workers() -> Tensor:
        async with ActorPool([ActorPoolConfig("thread:", 2)]) as pool:
            return await aggregate_over(pool, MeanWithoutExcluded(), x[1], excluded=[2, 3])  # type: ignore[no-any-return]

    torch.testing.assert_close(asyncio.run(aggregate_on_workers()), MeanWithoutExcluded()(x[1], excluded=[2, 3]))


def test_what_is_remembered_of_rows_belongs_to_their_senders() -> None:
    state: dict[str, Any] = {}

    def aggregate_next_round(values: dict[str, float]) -> float:
        nonlocal state
        rows = torch.tensor([[float(value)] for value in values.values()])
        result = aggregate_round(
            MeanWithoutLastOutlier(), rows, f=1, extras=memory.state_to_extras(state, list(values))
        )
        state = memory.index_state_by_node(result.state, list(values), state)
        return float(result.value)

    assert aggregate_next_round({"a": NAN, "b": 1, "c": 2, "d": 9}) == 4
    assert state == {"excluded": {"a": False, "b": False, "c": False, "d": True}}
    assert aggregate_next_round({"d": 5, "b": 1, "c": 2}) == 1.5  # d sends first now
    assert aggregate_next_round({"new": 7, "c": 2, "b": 1, "d": 5}) == pytest.approx(10 / 3)


def test_an_undeclared_argument_warns_and_keeps_its_rows_in_a_round() -> None:
    x = torch.tensor([[1.0], [NAN], [100.0], [3.0]])
    with pytest.warns(UserWarning, match=r"1 of 4.*undeclared.*row_numbers = \('excluded',"):
        MeanWithoutDeclaration()(x, excluded=[2])
    with pytest.warns(UserWarning, match=r"excluded.*vote"):
        result = aggregate_round(MeanWithoutDeclaration(), x, f=1, extras={"excluded": [2]})
    assert result.value.item() == pytest.approx(4 / 3)  # of 1, 0 and 3: no participant ends a run
    assert (result.rejected, result.votes) == ((1,), 1)
    assert result.weights is not None
    assert result.weights.tolist() == pytest.approx([1 / 3, 0, 0, 1 / 3])
    assert MeanWithoutDeclaration()(x, excluded=[0]).item() == 51.5  # row 0 is still row 0
    assert MeanWithoutDeclaration()(x.nan_to_num(2), excluded=[2]).item() == 2


@pytest.mark.parametrize("value", [[4], [-1], [1, 1], [0.5], "12", 3])
def test_invalid_row_numbers_raise(value: Any) -> None:
    with pytest.raises(ExtraError, match=r"excluded.*0 to 3"):
        MeanWithoutExcluded()(torch.ones(4, 2), excluded=value)


@pytest.mark.parametrize(
    ("operator", "extras"), [(MeanWithoutExcluded(), {"excluded": [2]}), (TrustWeightedMean(), {"trust": [1.0] * 9})]
)
def test_a_stage_that_joins_rows_hides_them_from_later_ones(operator: Mixing, extras: dict[str, Any]) -> None:
    chain = byzflow.parse("bucketing") >> operator
    with pytest.raises(ExtraError, match=r"9 rows.*makes 5"):
        chain(torch.ones(9, 2), **extras)
    with pytest.raises(ExtraError, match=r"grudge.*excluded.*remove that stage"):
        (byzflow.parse("bucketing") >> MeanWithoutLastOutlier()).explain(torch.ones(9, 2))


@pytest.mark.medium
def test_the_contract_finds_a_missing_or_wrong_declaration() -> None:
    for operator in (MeanWithoutExcluded(), TrustWeightedMean(), MeanWithoutLastOutlier()):
        check_operator(operator)
    with pytest.raises(AssertionError, match=r"excluded=.*per_row.*row_numbers"):
        check_operator(MeanWithoutDeclaration())
    with pytest.raises(AssertionError, match=r"not hold.*per_row"):
        check_operator(MeanWithWrongDeclaration())
    with pytest.raises(AssertionError, match="declares 'exclude'"):
        check_operator(MeanWithMisspeltDeclaration())


def test_a_list_is_no_parameter() -> None:
    """A list would name other rows as soon as one is rejected."""

    @dataclass(frozen=True)
    class MeanWithListParameter(Mixing):
        name: ClassVar[str] = "listed"
        excluded: tuple[int, ...] = ()

        def weights(self, gram: Gram) -> Tensor:
            return gram.mean_of(range(gram.n))

    with pytest.raises(TypeError, match=r"MeanWithListParameter\.excluded:.*`row_numbers`.*`per_row`"):
        MeanWithListParameter(excluded=(2, 3))


def test_the_mean_of_no_rows_has_a_reason() -> None:
    with pytest.raises(RowsError, match=r"no row.*mean"):
        MeanWithoutExcluded()(torch.ones(2, 3), excluded=[0, 1])
