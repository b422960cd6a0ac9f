"""An operator on tiles across a pool gives the local result, and one failed tile ends the whole call."""

import asyncio
import os
import signal
import sys
import threading
import traceback
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import Any

import numpy as np
import pytest
import torch
from torch import Tensor

import byzflow
from byzflow.actors import ActorPool, ActorPoolConfig, SubTask
from byzflow.actors.conformance import echo
from byzflow.actors.process import ProcessBackend
from byzflow.actors.tcp import ActorServer, TcpBackend
from byzflow.actors.tile import Tile
from byzflow.actors.tiles import HeldRows, aggregate_over, hold, spread
from byzflow.errors import (
    ActorError,
    ExtraError,
    NonFiniteRows,
    NotEnoughSenders,
    RowsError,
    UnknownOperator,
    WorkerDied,
)
from byzflow.graph import RobustOp, run_operator
from byzflow.operators import CoordinateWise
from byzflow.rows import Rows
from tests.actors.seeded_tiles import SeededTile, draw_gaussian_rows
from tests.tiers import weekly_case, weekly_except

COORDINATE_WISE_SPECS = ["mean", "median", "trimmed_mean(f=2)", "meamed(f=2)", "phocas(f=2)"]
SPAN_SPECS = [
    "krum(f=2)", "multi_krum(f=2)", "geometric_median", "mda(f=2)", "cge(f=2)", "centered_clipping(tau=2.0)",
    "caf(f=2)", "faba(f=2)", "foolsgold", "nnm(f=2)",
]  # fmt: skip
CHAINS = [
    "nnm(f=2) | trimmed_mean(f=2)", "arc(f=2) | nnm(f=2) | median", "bucketing(s=2) | krum(f=1)", "momentum | median",
]  # fmt: skip
ATTACKS = ["sign_flip(f=2)", "ipm(f=2)", "alie(f=2)", "min_max(f=2)", "mimic(f=2)"]


def aggregate_locally(x: Any, spec: str, **extras: Any) -> Any:
    return byzflow.parse(spec)(x, **extras)


@asynccontextmanager
async def open_pool(kind: str) -> AsyncIterator[ActorPool]:
    async with ActorServer("tcp://127.0.0.1:0", allow=[SeededTile]) as server:
        threads = ActorPoolConfig("thread:", 3)
        processes = ActorPoolConfig("process:", 2)
        remote = ActorPoolConfig(server.url, 2)
        kinds = {"thread": [threads], "process": [processes], "tcp": [remote], "mixed": [remote, processes, threads]}
        async with asyncio.timeout(300), ActorPool(kinds[kind]) as pool:
            yield pool


async def check_all_operators_on_pool(pool: ActorPool) -> None:
    x = draw_gaussian_rows(9, 101)
    async with await spread(pool, x) as held:
        for spec in [*COORDINATE_WISE_SPECS, *SPAN_SPECS, *CHAINS, *ATTACKS]:
            actual, expected = await held.aggregate(spec), aggregate_locally(x, spec)
            assert (actual.shape, actual.dtype) == (expected.shape, expected.dtype), spec
            if spec in COORDINATE_WISE_SPECS:
                assert torch.equal(actual, expected), spec
            torch.testing.assert_close(actual, expected, rtol=1e-5, atol=1e-6, msg=spec)


async def check_input_shapes_on_pool(pool: ActorPool) -> None:
    for d in (1, 2, 3, 8, 100):  # also fewer coordinates than workers
        for n, f in ((7, 2), (3, 0)):  # krum's bound
            x = draw_gaussian_rows(n, d)
            for spec in ("krum", "median", "nnm | trimmed_mean"):
                torch.testing.assert_close(
                    await aggregate_over(pool, spec, x, f=f), byzflow.aggregate(spec, x, f=f), rtol=1e-5, atol=1e-6
                )


async def check_hostile_rows(pool: ActorPool) -> None:
    x = draw_gaussian_rows(9, 50)
    x[2, 49] = torch.nan  # in the last tile alone
    x[5, 0] = -torch.inf
    x[7] = 1e30
    x[8] = x[0]
    async with await spread(pool, x) as held:
        for spec in ("median", "krum(f=2)", "nnm(f=3) | trimmed_mean(f=3)", "geometric_median", "alie(f=2)"):
            actual, expected = await held.explain(spec), byzflow.parse(spec).explain(x)
            torch.testing.assert_close(actual.value, expected.value, rtol=1e-4, atol=1e-5, msg=spec)
            assert (actual.rejected, actual.operator, actual.n) == ((2, 5), expected.operator, 7)
            assert actual.bound_exceeded == expected.bound_exceeded
        with pytest.raises(NonFiniteRows, match=r"rows 2, 5.*NaN"):
            await held.aggregate("median", nonfinite="raise")
        kept = await held.aggregate("median", nonfinite="keep")
        assert torch.equal(kept, byzflow.aggregate("median", x, nonfinite="keep"))
        assert torch.equal(await held.aggregate("median"), byzflow.aggregate("median", x))  # and after an error


async def check_returned_state(pool: ActorPool) -> None:
    for spec in ("momentum | median", "centered_clipping(tau=2.0)", "foolsgold", "clipped_clustering", "mimic(f=1)"):
        local_state: Any = {}
        pool_state: Any = {}
        for step in range(3):
            x = draw_gaussian_rows(6, 40, step)
            if step == 1:
                x[3, 1] = torch.nan  # a row without a memory of its own
            expected = byzflow.parse(spec).explain(x, **local_state)
            async with await spread(pool, x) as held:
                actual = await held.explain(spec, **pool_state)
            torch.testing.assert_close(actual.value, expected.value, rtol=1e-5, atol=1e-5, msg=spec)
            assert actual.state.keys() == expected.state.keys()
            local_state, pool_state = expected.state, actual.state


async def check_attacks_with_own_rows(pool: ActorPool) -> None:
    x, own = draw_gaussian_rows(9, 40), draw_gaussian_rows(2, 40, 1)
    for spec in ("sign_flip(f=2, knowledge=own)", "ipm(f=2, knowledge=colluders)", "alie(f=2, knowledge=colluders)"):
        actual = await aggregate_over(pool, spec, x, own=own)
        torch.testing.assert_close(actual, aggregate_locally(x, spec, own=own), rtol=1e-5, atol=1e-6)


async def check_tiles_made_on_workers(pool: ActorPool) -> None:
    """Nothing but sums and answers crosses."""
    names = list(pool.workers)[::-1]  # any order, and not of equal length
    cuts = [*[0, 7, *range(30, 30 + 10 * len(names), 10)][: len(names)], 90]
    tiles = {name: (9, 90, a, b) for name, a, b in zip(names, cuts[:-1], cuts[1:], strict=True)}
    async with await hold(pool, tiles, SeededTile) as held:
        for spec in ("median", "krum(f=2)", "nnm(f=2) | trimmed_mean(f=2)", "sign_flip(f=2)"):
            actual = await held.aggregate(spec)
            torch.testing.assert_close(actual, aggregate_locally(draw_gaussian_rows(9, 90), spec), rtol=1e-5, atol=1e-6)


@pytest.mark.slow
@pytest.mark.parametrize("kind", weekly_except(["thread", "process", "tcp", "mixed"], ["thread", "mixed"]))
@pytest.mark.parametrize(
    "check",
    [check_all_operators_on_pool, check_hostile_rows, check_tiles_made_on_workers],
    ids=["all_rules", "hostile_rows", "made_there"],
)
def test_tiles_give_the_local_result_on_every_pool(check: Any, kind: str) -> None:
    async def main() -> None:
        async with open_pool(kind) as pool:
            await check(pool)

    asyncio.run(main())


@pytest.mark.slow
@pytest.mark.parametrize("kind", [weekly_case("thread"), "tcp"])
@pytest.mark.parametrize(
    "check",
    [check_input_shapes_on_pool, check_returned_state, check_attacks_with_own_rows],
    ids=["all_sizes", "state_comes_back", "attackers_own_rows"],
)
def test_where_values_are_shared_and_where_they_cross(check: Any, kind: str) -> None:
    test_tiles_give_the_local_result_on_every_pool(check, kind)


@pytest.mark.slow
@pytest.mark.parametrize("spec", ["median", "nnm(f=2) | trimmed_mean(f=2)"])
def test_rows_of_every_kind(spec: str) -> None:
    x = draw_gaussian_rows(9, 62)
    split = [{"a": row[:60].reshape(5, 12), "b": row[60:61].double(), "c": row[61].reshape(())} for row in x]
    kinds = [
        x.numpy(),
        list(x),
        x.reshape(9, 2, 31),
        x.half(),
        split,
        [{name: value.numpy() for name, value in row.items()} for row in split],
        x.T.contiguous().T,
        [{f"{k}": row[k : k + 1] for k in range(62)} | {"none": row[:0]} for row in x.repeat(20, 1)],  # many arrays
    ]

    async def main() -> None:
        async with open_pool("tcp") as pool:
            for rows in kinds:
                actual, expected = await aggregate_over(pool, spec, rows), aggregate_locally(rows, spec)
                assert type(actual) is type(expected)
                pairs = (
                    [(actual, expected)]
                    if not isinstance(actual, dict)
                    else [(actual[k], expected[k]) for k in expected]
                )
                for actual_leaf, expected_leaf in pairs:
                    assert (type(actual_leaf), actual_leaf.dtype, actual_leaf.shape) == (
                        type(expected_leaf),
                        expected_leaf.dtype,
                        expected_leaf.shape,
                    )
                    np.testing.assert_allclose(np.asarray(actual_leaf), np.asarray(expected_leaf), rtol=1e-5, atol=1e-6)

    asyncio.run(main())


@pytest.mark.medium
def test_the_result_does_not_depend_on_the_order_of_workers() -> None:
    async def main() -> None:
        x = draw_gaussian_rows(9, 3001) * torch.logspace(-6, 6, 3001)
        async with open_pool("thread") as pool:
            results = [await aggregate_over(pool, "nnm | geometric_median", x, f=2) for _ in range(10)]
            results += await asyncio.gather(
                *(aggregate_over(pool, "nnm | geometric_median", x, f=2) for _ in range(10))
            )
            assert all(torch.equal(result, results[0]) for result in results)

    asyncio.run(main())


def test_operators_that_need_whole_rows_are_refused() -> None:
    async def main() -> None:
        x = draw_gaussian_rows(7, 30)
        async with open_pool("thread") as pool:
            for spec in ("layerwise(rule=median)", "nnm(f=1) | layerwise(rule=median)", "flame(f=1)"):
                with pytest.raises(RowsError, match="needs whole rows"):
                    await aggregate_over(pool, spec, x)
            with pytest.raises(RowsError, match=r"dnc.*remove spread=True"):
                await aggregate_over(pool, "dnc(f=1)", x)
            with pytest.raises(NotEnoughSenders, match=r"krum.*9 senders, got 7"):
                await aggregate_over(pool, "krum", x, f=3)
            with pytest.raises(RowsError, match="no coordinates"):
                await aggregate_over(pool, "median", torch.ones(3, 0))
            with pytest.raises(UnknownOperator):
                await aggregate_over(pool, "nothing", x)

    asyncio.run(main())


@pytest.mark.slow
def test_an_error_of_the_rows_has_its_type_also_over_tcp() -> None:
    async def main() -> None:
        x = torch.full((5, 8), torch.nan)
        async with open_pool("mixed") as pool:
            with pytest.raises(NonFiniteRows, match="all 5 rows"):
                await aggregate_over(pool, "median", x)

    asyncio.run(main())


class FaultyTile(Tile):
    """Ends its process, or fails, when its part of a sum is asked for the second time."""

    def __init__(self, x: Tensor, fault: str) -> None:
        super().__init__(x)
        self.fault, self.turns = fault, 0

    async def turn(self, total: Tensor | None) -> Tensor | None:
        self.turns += 1
        if self.turns > 1 and self.fault == "die":
            os.kill(os.getpid(), signal.SIGKILL)
        if self.turns > 1 and self.fault == "fail":
            raise ZeroDivisionError("here")
        part = await super().turn(total)
        if self.fault == "lie" and part is not None:
            return part[:3]
        return part


@pytest.mark.slow
@pytest.mark.parametrize(
    ("fault", "error", "pattern"),
    [
        ("die", WorkerDied, "'process-1' died.*tile"),
        ("fail", ZeroDivisionError, "here"),
        ("lie", ActorError, r"'process-1'.*invalid.*sum.*float64.*\(3,\)"),
    ],
)
def test_one_tile_that_fails_ends_the_call_on_all(fault: str, error: type[Exception], pattern: str) -> None:
    async def main() -> None:
        x = draw_gaussian_rows(9, 40)
        configs = [ActorPoolConfig("process:", 2), ActorPoolConfig("thread:", 1)]
        async with asyncio.timeout(300), ActorPool(configs) as pool:
            plain = [str(name) for name in pool.workers if name != "process-1"]
            held = await hold(pool, {"process-0": (x[:, :10], ""), "process-1": (x[:, 10:20], fault)}, FaultyTile)
            more = await hold(pool, {"thread-0": (x[:, 20:],)})
            both = HeldRows(pool, *_join_held_tiles(held, more))
            async with asyncio.timeout(300):
                with pytest.raises(error, match=pattern):
                    await both.aggregate("geometric_median")
            for name in plain:  # nothing waits there any more, and the pool is whole
                assert await pool.run_subtask(SubTask(echo, (1,), affinity=name, require=True)) == 1
            torch.testing.assert_close(await aggregate_over(pool, "krum", x, f=2), byzflow.aggregate("krum", x, f=2))
            if fault == "die":
                with pytest.raises(ActorError, match=r"'process-1'.*lost.*replaced"):
                    await both.aggregate("median")

    asyncio.run(main())


def test_a_nonfinite_extra_is_blamed_on_the_caller() -> None:
    async def main() -> None:
        async with open_pool("thread") as pool:
            center = torch.ones(40).index_fill(0, torch.tensor([39]), torch.nan)
            with pytest.raises(ExtraError, match="center holds NaN or Inf"):
                await aggregate_over(pool, "centered_clipping(tau=1.0)", draw_gaussian_rows(9, 40), center=center)
            x = draw_gaussian_rows(9, 40).index_fill(0, torch.tensor([3]), torch.nan)
            kept = [byzflow.parse("alie(f=2)").explain(x, nonfinite="keep")]
            async with await spread(pool, x) as held:  # sums stay finite where rows are kept that are not
                kept.append(await held.explain("alie(f=2)", nonfinite="keep"))
            assert [result.weights for result in kept] == [None, None]
            torch.testing.assert_close(kept[0].value, kept[1].value, equal_nan=True)

    asyncio.run(main())


def _join_held_tiles(held: HeldRows, more: HeldRows) -> Any:
    from dataclasses import replace

    from byzflow.layout import Span

    places = [*held.places, *(replace(place, spans=(Span(0, 20, 40),)) for place in more.places)]
    return places, Rows.of(torch.ones(9, 40)).layout, 9


@pytest.mark.slow
def test_a_worker_killed_from_outside_in_the_middle() -> None:
    async def main() -> None:
        async with asyncio.timeout(300), ActorPool([ActorPoolConfig("process:", 2)]) as pool:
            async with await hold(pool, dict.fromkeys(pool.workers, (9, 90, 0, 30)), HangingTile) as held:
                running = asyncio.create_task(held.aggregate("krum(f=2)"))
                await asyncio.sleep(0.5)
                backend = pool.workers["process-0"].backend
                assert isinstance(backend, ProcessBackend)
                assert backend.pid is not None
                os.kill(backend.pid, signal.SIGKILL)
                async with asyncio.timeout(300):
                    with pytest.raises(WorkerDied, match=r"krum.*'process-0' died.*tile"):
                        await running
            x = draw_gaussian_rows(9, 40)
            assert torch.equal(await aggregate_over(pool, "median", x), byzflow.aggregate("median", x))

    asyncio.run(main())


class HangingTile(SeededTile):
    async def turn(self, total: Tensor | None) -> Tensor | None:
        await asyncio.sleep(3600)
        return None


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["thread", "process"])
def test_a_cancelled_call_leaves_nothing_waiting(kind: str) -> None:
    async def main() -> None:
        async with open_pool(kind) as pool:
            held = await hold(pool, dict.fromkeys(pool.workers, (9, 90, 0, 30)), HangingTile)
            running = asyncio.create_task(held.aggregate("krum(f=2)"))
            await asyncio.sleep(0.3)
            running.cancel()
            async with asyncio.timeout(300):
                outcome = (await asyncio.gather(running, return_exceptions=True))[0]
                assert isinstance(outcome, asyncio.CancelledError)
                assert await pool.run_many([SubTask(echo, (k,)) for k in range(6)]) == list(range(6))
            running = asyncio.create_task(held.aggregate("krum(f=2)"))
            await asyncio.sleep(0.3)
            async with asyncio.timeout(300):
                await pool.shutdown()
                with pytest.raises(WorkerDied):
                    await running

    asyncio.run(main())


def count_threads_awaiting_sum() -> int:
    """Threads of workers in which an operator waits."""
    frames = sys._current_frames()
    return sum(
        any(f.name == "sum_over_tiles" for f in traceback.extract_stack(frames[thread.ident]))
        for thread in threading.enumerate()
        if thread.ident in frames and thread.name.startswith("byzflow-")
    )


@pytest.mark.slow
def test_an_owner_that_goes_leaves_no_thread_behind() -> None:
    async def main() -> None:
        async with ActorServer("tcp://127.0.0.1:0", allow=[count_threads_awaiting_sum]) as server:
            worker = TcpBackend(server.host, server.port)
            await worker.start("w")
            number, _ = await worker.create(Tile, (draw_gaussian_rows(9, 40),), {})
            running = asyncio.create_task(worker.invoke(number, "run", ("krum(f=2)", "reject", False, {}, {}), {}))
            await asyncio.sleep(0)  # it is asked first
            part = await worker.invoke(number, "turn", (None,), {})
            assert part.shape == (10 * 10 + 9,)  # a Gram with its origin, and which rows are not finite
            with pytest.raises(ActorError, match="runs on this tile already"):
                await worker.invoke(number, "run", ("median", "reject", False, {}, {}), {})
            other = TcpBackend(server.host, server.port)  # without keys it is served by the same process
            await other.start("other")
            assert await other.call(count_threads_awaiting_sum) == 1
            await worker.close()
            with pytest.raises(WorkerDied):
                await running
            async with asyncio.timeout(300):
                while await other.call(count_threads_awaiting_sum):
                    await asyncio.sleep(0.02)
            await other.close()

    asyncio.run(main())


@pytest.mark.slow
def test_tiles_that_do_not_fit_are_refused() -> None:
    async def main() -> None:
        async with open_pool("thread") as pool:
            x = draw_gaussian_rows(9, 40)
            with pytest.raises(RowsError, match=r"'thread-1'.*8 rows.*'thread-0' has 9"):
                await hold(pool, {"thread-0": (x,), "thread-1": (x[1:],)})
            with pytest.raises(ActorError, match=r"no worker 'threat-0'.*tile"):
                await hold(pool, {"threat-0": (x,)})
            with pytest.raises(RowsError, match=r"65537 rows.*65536"):
                await hold(pool, {"thread-0": (torch.ones(65_537, 1),)})
            with pytest.raises(RowsError, match="no tiles"):
                await hold(pool, {})
            with pytest.raises(RowsError, match="center does not fit"):
                await aggregate_over(pool, "centered_clipping(tau=1.0)", x, center=torch.ones(3))
        async with open_pool("tcp") as pool:
            with pytest.raises(ActorError, match="may not be run here"):
                await hold(pool, {"tcp-0": (x,)}, HangingTile)

    asyncio.run(main())


@dataclass(frozen=True)
class CoordinateMinimum(CoordinateWise):
    """The smallest; offered by no plugin."""

    name = "lowest"

    def columns(self, x: Tensor) -> Tensor:
        return x.amin(0)


@pytest.mark.slow
def test_operators_of_no_plugin_run_where_objects_may_go() -> None:
    async def main() -> None:
        x = draw_gaussian_rows(5, 40)
        async with open_pool("thread") as pool:
            assert torch.equal(await aggregate_over(pool, CoordinateMinimum(), x), x.amin(0))
        async with open_pool("tcp") as pool:
            with pytest.raises(ActorError, match="UnknownOperator: unknown operator 'lowest'"):
                await aggregate_over(pool, CoordinateMinimum(), x)

    asyncio.run(main())


@pytest.mark.slow
def test_a_step_of_a_graph_may_be_spread() -> None:
    async def main() -> None:
        x = draw_gaussian_rows(9, 40)
        async with open_pool("process") as pool:
            step = RobustOp("centered_clipping(tau=2.0)", spread=True)
            inputs = {"rows": x, "center": x.mean(0)}
            actual = await run_operator(step, inputs, pool=pool)
            torch.testing.assert_close(actual, aggregate_locally(x, "centered_clipping(tau=2.0)", center=x.mean(0)))
            alone = await run_operator(step, inputs)  # no pool: here
            torch.testing.assert_close(alone, actual)

    asyncio.run(main())
