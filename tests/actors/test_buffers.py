"""Pools and graphs treat the buffers of state dicts as `byzflow.aggregate` does."""

import asyncio

import pytest
import torch
from torch.testing import assert_close

import byzflow
from byzflow.actors import ActorPool, ActorPoolConfig, aggregate_over, spread
from byzflow.actors.tcp import ActorServer
from byzflow.errors import FederationError, RowsError, SpecError
from byzflow.federation import Supervision
from byzflow.graph import RobustOp, run_operator


def make_batchnorm_state_dicts(counters=True):
    states = []
    for seed in range(7):
        torch.manual_seed(seed)
        model = torch.nn.Sequential(torch.nn.Linear(1, 8), torch.nn.BatchNorm1d(8), torch.nn.Linear(8, 1))
        for _ in range(seed + 1):
            model(torch.randn(8, 1))
        states.append({name: x for name, x in model.state_dict().items() if counters or x.is_floating_point()})
    return states


def make_nonfinite_state_dicts():
    states = [state | {7: torch.tensor([0.0, -torch.inf])} for state in make_batchnorm_state_dicts()]
    states[0]["0.weight"][0] = torch.nan
    states[1]["1.running_var"][0] = torch.nan
    return states


def run_on_pool(work):
    async def main():
        async with ActorPool(ActorPoolConfig("thread:", 7)) as pool:  # so many that a tile has only statistics
            await work(pool)

    asyncio.run(main())


UPDATES = {
    "whole": make_batchnorm_state_dicts,
    "no counters": lambda: make_batchnorm_state_dicts(counters=False),
    "lists": lambda: [[x.numpy() for x in state.values()] for state in make_batchnorm_state_dicts()],
    "mask and NaN": make_nonfinite_state_dicts,
}


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("kind", UPDATES)
@pytest.mark.parametrize("spec", ["multi_krum(f=1)", "mean", "nnm(f=2)", "auto"])
def test_all_ways_give_one_result(kind, spec):
    updates = UPDATES[kind]()
    operator = byzflow.parse(spec, f=2 if spec == "auto" else None)
    expected = byzflow.aggregate(operator, updates)

    async def compare_with_local_result(pool):
        assert_close(await aggregate_over(pool, operator, updates), expected)
        assert_close(await run_operator(operator, {"rows": updates}), expected)
        assert_close(await run_operator(RobustOp(operator, spread=True), {"rows": updates}, pool=pool), expected)

    run_on_pool(compare_with_local_result)


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("buffer_names", [None, (), ["*.bias"]])
def test_buffer_names_and_a_centre(buffer_names):
    states = make_batchnorm_state_dicts()
    call = "centered_clipping(tau=1.0)", states
    options = {"buffer_names": buffer_names, "center": states[0]}

    async def compare_with_local_result(pool):
        assert_close(await aggregate_over(pool, *call, **options), byzflow.aggregate(*call, **options))

    run_on_pool(compare_with_local_result)


def test_an_attack_changes_all_arrays_and_mistakes_are_refused():
    async def check_attack_and_errors(pool):
        states = make_batchnorm_state_dicts(counters=False)
        assert_close(await aggregate_over(pool, "alie(f=2)", states), byzflow.attack("alie(f=2)", states))
        with pytest.raises(RowsError, match="floating-point"):
            await aggregate_over(pool, "alie(f=2)", make_batchnorm_state_dicts())
        with pytest.raises(SpecError, match="buffer_names"):
            await spread(pool, torch.ones(3, 2), buffer_names=[0])

    run_on_pool(check_attack_and_errors)


@pytest.mark.slow
def test_a_tcp_pool_holds_state_dicts_and_is_refused_for_a_federation():
    states = make_batchnorm_state_dicts()
    expected = byzflow.aggregate("momentum | multi_krum(f=1)", states)
    samples = torch.randn(8, 2), torch.randint(2, (8,))
    nodes = [byzflow.LearnerNode(torch.nn.Linear(2, 2), samples) for _ in range(4)]

    async def main():
        async with ActorServer("tcp://127.0.0.1:0") as server, ActorPool(ActorPoolConfig(server.url, 2)) as pool:
            async with await spread(pool, states) as held:
                for state in states:
                    state["1.running_mean"].zero_()  # the pool has a copy
                first = await held.explain("momentum | multi_krum(f=1)")
                assert_close(first.value, expected)
                second = await held.aggregate("momentum | multi_krum(f=1)", **first.state)
                assert second.keys() == expected.keys()
            federation = byzflow.Federation(nodes, "star", "auto", f=1, supervision=Supervision(pool=pool))
            with pytest.raises(FederationError, match=r"pool=.*got tcp://"):
                await federation.start()

    asyncio.run(main())
