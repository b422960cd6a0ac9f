"""Plugins as steps: their state, the advice on a pool, and functions by name on an actor server."""

import asyncio

import pytest
import torch

import byzflow
from byzflow.actors import ActorPool, ActorPoolConfig
from byzflow.actors.tcp import ActorServer
from byzflow.errors import ActorError, GraphError
from byzflow.graph import CallableOp, RobustOp, aggregation, run_operator, scheduler
from tests.operators.third_party import KINDS, make_updates, run_server


@pytest.fixture(autouse=True)
def _forget_warnings():
    aggregation._count_runs.cache_clear()
    scheduler._warn_of_unused_pool.cache_clear()


def run_step(step, pool=None, **inputs):
    async def run():
        if pool is None:
            return await run_operator(step, inputs)
        async with ActorPool(ActorPoolConfig(pool, count=2)) as workers:
            return await run_operator(step, inputs, pool=workers)

    return asyncio.run(run())


def test_a_stateful_step_warns_once_from_its_second_run_and_the_advice_works(caplog):
    operator = KINDS["sender state"]
    counts = []
    for rows in make_updates():
        assert torch.equal(run_step(operator, rows=rows), operator(rows))
        counts.append(caplog.text.count("strikes(f=1) loses its state"))
    assert counts == [0, 1, 1, 1, 1]
    step = eval(caplog.messages[0].partition("and use ")[2], {"server": byzflow.RobustServer(operator), **globals()})
    assert torch.equal(torch.stack([run_step(step, rows=rows) for rows in make_updates()]), run_server(operator))


def test_a_step_without_state_or_with_its_state_as_an_input_is_silent(caplog):
    for rows in make_updates():
        run_step("nnm(f=1) | median", rows=rows)
        run_step("centered_clipping(tau=1)", rows=rows, center=rows[0])
    assert not caplog.messages


@pytest.mark.parametrize(
    ("operator", "can_spread"),
    [(KINDS["stateless"], True), (KINDS["coordinates"], False), ("dnc(f=1)", False), ("screened_mean(f=1)", False)],
    ids=str,
)
def test_spread_is_advised_only_where_it_works(operator, can_spread, caplog):
    rows = make_updates()[0]
    local = run_step(operator, "thread:", rows=rows)
    assert "no step of this graph uses the pool" in caplog.text
    assert ("spread=True" in caplog.text) == can_spread
    if can_spread:
        torch.testing.assert_close(run_step(RobustOp(operator, spread=True), "thread:", rows=rows), local)


@pytest.mark.slow
def test_an_actor_server_runs_a_function_by_the_name_in_the_manual():
    inputs = {"aggregator": "median", "updates": make_updates()[0]}

    async def run():
        async with ActorServer("tcp://127.0.0.1:0") as server, ActorPool(ActorPoolConfig(server.url)) as pool:
            with pytest.raises(ActorError, match="'print' may not be run"):
                await run_operator(CallableOp("print"), inputs, pool=pool)
            return await run_operator(CallableOp("aggregate"), inputs, pool=pool)

    assert torch.equal(asyncio.run(run()), byzflow.aggregate(**inputs))
    with pytest.raises(GraphError, match="'aggregate' needs a pool"):
        run_step(CallableOp("aggregate"), **inputs)
