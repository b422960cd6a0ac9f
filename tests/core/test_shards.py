"""Aggregating column shards, one per thread, gives the same result as aggregating whole rows."""

import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
import torch
from torch import Tensor

import byzflow
from byzflow.engine.result import Aggregation
from byzflow.errors import NonFiniteRows, NotEnoughSenders, RowsError
from byzflow.rows import Rows

SHARD_COUNT = 3
RULES = [
    "mean", "median", "trimmed_mean(f=2)", "meamed(f=2)", "krum(f=2)", "multi_krum(f=2)", "geometric_median",
    "mda(f=2)", "cge(f=2)", "centered_clipping(tau=2.0)", "nnm(f=2) | median", "caf(f=2)", "faba(f=2)", "phocas(f=2)",
    "arc(f=2) | nnm(f=2) | trimmed_mean(f=2)", "bucketing(s=2) | krum(f=1)", "momentum | median", "foolsgold",
    "clipped_clustering",
]  # fmt: skip


class ThreadAllReduce:
    """An all_reduce among threads, in the order of the shards."""

    def __init__(self) -> None:
        self.barrier = threading.Barrier(SHARD_COUNT, timeout=60)
        self.parts: dict[int, Tensor] = {}

    def make_sum_function(self, shard: int) -> Callable[[Tensor], Tensor]:
        def sum_over_shards(part: Tensor) -> Tensor:
            self.parts[shard] = part
            self.barrier.wait()
            result = torch.stack([self.parts[k] for k in range(SHARD_COUNT)]).sum(0)
            self.barrier.wait()
            return result

        return sum_over_shards


def aggregate_on_shards(spec: str, x: Tensor, states: Any = ({},) * SHARD_COUNT) -> list[Aggregation | Exception]:
    all_reduce = ThreadAllReduce()

    def aggregate_shard(shard: int) -> Aggregation | Exception:
        try:
            rows = Rows.of(x.tensor_split(SHARD_COUNT, dim=1)[shard]).shard(all_reduce.make_sum_function(shard))
            return byzflow.parse(spec).explain(rows, **states[shard])
        except Exception as error:
            return error

    with ThreadPoolExecutor(SHARD_COUNT) as pool:
        return list(pool.map(aggregate_shard, range(SHARD_COUNT)))


def unwrap_results(results: list[Aggregation | Exception]) -> list[Aggregation]:
    for result in results:
        if isinstance(result, Exception):
            raise result
    return [result for result in results if isinstance(result, Aggregation)]


@pytest.mark.sweep(quick=6, ci=40)
@pytest.mark.parametrize("has_nan", [False, True], ids=["finite", "one NaN"])
@pytest.mark.parametrize("d", [1, 2, 1000])
@pytest.mark.parametrize("spec", RULES)
def test_shards_give_the_parts_of_the_whole(spec: str, d: int, has_nan: bool) -> None:
    x = torch.randn(10, d, generator=torch.Generator().manual_seed(d)) + 3
    if has_nan:
        x[4, d - 1] = torch.nan  # in the last shard alone
    whole = byzflow.parse(spec).explain(x)
    parts = unwrap_results(aggregate_on_shards(spec, x))
    torch.testing.assert_close(torch.cat([result.value for result in parts]), whole.value, rtol=1e-5, atol=1e-6)
    for result in parts:
        assert result.rejected == whole.rejected == ((4,) if has_nan else ())
        assert result.operator == whole.operator
        assert (result.weights is None) == (whole.weights is None)
        if result.weights is not None and parts[0].weights is not None:
            assert torch.equal(result.weights, parts[0].weights)
            if d != 1000:  # of many columns the audit sees a sample
                torch.testing.assert_close(result.weights, whole.weights, rtol=1e-4, atol=1e-5)


@pytest.mark.sweep(quick=2)
@pytest.mark.parametrize("spec", ["momentum | median", "centered_clipping(tau=2.0)", "foolsgold", "clipped_clustering"])
def test_state_stays_on_its_shard(spec: str) -> None:
    whole: Any = {}
    states: list[Any] = [{} for _ in range(SHARD_COUNT)]
    for step in range(3):
        x = torch.randn(6, 50, generator=torch.Generator().manual_seed(step))
        expected = byzflow.parse(spec).explain(x, **whole)
        parts = unwrap_results(aggregate_on_shards(spec, x, states))
        torch.testing.assert_close(torch.cat([result.value for result in parts]), expected.value, rtol=1e-5, atol=1e-6)
        whole, states = expected.state, [result.state for result in parts]


@pytest.mark.sweep(quick=2)
@pytest.mark.parametrize("spec", ["layerwise(rule=arc | caf)", "arc | layerwise(rule=caf)", "layerwise(rule=median)"])
def test_layers_may_be_on_any_shards(spec: str) -> None:
    x, all_reduce = torch.randn(7, 30, generator=torch.Generator().manual_seed(0)), ThreadAllReduce()
    x[4, 29] = torch.nan
    operator, layer_sizes = byzflow.parse(spec, f=2), ([3, 7, 0, 0], [0, 10, 0, 0], [0, 5, 0, 5])

    def aggregate_shard(shard: int) -> Aggregation:
        rows = [row.split(layer_sizes[shard]) for row in x.tensor_split(SHARD_COUNT, dim=1)[shard]]
        return operator.explain(Rows.of(rows).shard(all_reduce.make_sum_function(shard)))

    with ThreadPoolExecutor(SHARD_COUNT) as pool:
        parts = list(pool.map(aggregate_shard, range(SHARD_COUNT)))
    whole = operator.explain([row.split([3, 22, 0, 5]) for row in x])
    torch.testing.assert_close(torch.cat([leaf for result in parts for leaf in result.value]), torch.cat(whole.value))
    for result in parts:
        torch.testing.assert_close(result.weights, whole.weights)
        assert result.rejected == (4,)


def test_an_error_is_the_same_everywhere() -> None:
    x = torch.randn(5, 12)
    x[:, 2] = torch.nan  # in the first shard alone
    for result in aggregate_on_shards("median", x):
        assert isinstance(result, NonFiniteRows)
    x = torch.randn(4, 12)
    x[3, 0] = torch.inf
    x[1, 11] = torch.nan
    for result in aggregate_on_shards("krum(f=0)", x):
        assert isinstance(result, NotEnoughSenders)


@pytest.mark.parametrize("spec", ["layerwise(rule=median)", "dnc(f=1)", "flame(f=1)"])
def test_rules_that_look_at_whole_rows_are_refused(spec: str) -> None:
    for result in aggregate_on_shards(spec, torch.randn(7, 30)):
        assert isinstance(result, RowsError)
