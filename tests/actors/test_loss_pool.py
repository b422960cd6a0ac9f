"""With `server_loss`, a pool computes the losses, and changes no result."""

import asyncio
import pickle
import threading
import time

import pytest
import torch

import byzflow
from byzflow.actors import ActorPool, ActorPoolConfig
from byzflow.actors.loss_pool import LossPool
from byzflow.actors.tcp import ActorServer
from byzflow.errors import ByzflowError
from tests.actors.validated_rounds import (
    REMOTE_LOSS,
    compute_remote_loss,
    kill_workers,
    make_loss,
    make_net,
    run_rounds,
    run_without_pool,
)


def make_pool(url):
    return ActorPool(ActorPoolConfig(url, count=2))


@pytest.mark.medium
@pytest.mark.parametrize(
    "options", [{}, {"max_validated": 2}, {"f": 1}, {"aggregator": "loss_selection(progress=true)"}], ids=str
)
def test_threads_give_the_same_results(options):
    assert run_rounds(pool=make_pool("thread:"), **options) == run_without_pool(**options)


@pytest.mark.slow
def test_killed_processes_are_replaced():
    pool = make_pool("process:")
    assert run_rounds(lambda number: number == 2 and kill_workers(pool), pool=pool) == run_without_pool()
    assert [worker.restarts for worker in pool.workers.values()] == [1, 1]


@pytest.mark.slow
def test_a_tcp_worker_has_the_loss_by_name():
    async def main():
        async with ActorServer("tcp://127.0.0.1:0", allow=[compute_remote_loss]) as server:
            pool = f"tcp://127.0.0.1:{server.port}"
            with pytest.raises(ByzflowError, match="accept no code"):
                await asyncio.to_thread(run_rounds, pool=pool)
            with pytest.raises(ByzflowError, match="os:getenv"):
                await asyncio.to_thread(run_rounds, pool=pool, server_loss="os:getenv")
            return await asyncio.to_thread(run_rounds, pool=pool, server_loss=REMOTE_LOSS)

    assert asyncio.run(main()) == run_without_pool()


GLOBAL_LOSS = make_loss()
GLOBAL_LOCK = threading.Lock()


def call_global_loss(model):
    assert GLOBAL_LOCK.acquire(blocking=False)
    try:
        time.sleep(0.005)  # lets another thread run
        return GLOBAL_LOSS(model)
    finally:
        GLOBAL_LOCK.release()


@pytest.mark.medium
def test_threads_never_overlap_in_a_function_with_a_global_model():
    assert run_rounds(pool=make_pool("thread:"), server_loss=call_global_loss) == run_without_pool()


@pytest.mark.medium
def test_a_function_may_build_its_loss_on_a_thread():
    assert run_rounds(pool=make_pool("thread:"), server_loss=compute_remote_loss) == run_without_pool()


@pytest.mark.slow
def test_the_workers_of_one_actor_server_never_overlap():
    async def main():
        async with ActorServer("tcp://127.0.0.1:0", allow=[call_global_loss]) as server:
            pool = ActorPool(ActorPoolConfig(f"tcp://127.0.0.1:{server.port}", count=4))
            return await asyncio.to_thread(run_rounds, pool=pool, server_loss=f"{__name__}:call_global_loss")

    assert asyncio.run(main()) == run_without_pool()


def test_each_worker_has_one_candidate_at_a_time():
    pool = LossPool(make_pool("thread:"), byzflow.parse("mean"), make_loss())
    pool.start(byzflow.parse("mean"))
    results = []
    model = make_net().state_dict()  # threads set the global generator, from which a new net would draw

    def draw_models():
        for count in range(9):
            assert count - len(results) < 2
            yield model

    assert pool.compute_losses(draw_models(), results.append) == [make_loss()(model)] * 9


@pytest.mark.medium
def test_a_pickled_server_keeps_its_loss_on_a_pool():
    start = make_net().state_dict()
    models = {site: {name: array + site for name, array in start.items()} for site in range(3)}
    server = byzflow.RobustServer(server_loss=make_loss(), pool="thread:")
    copy = pickle.loads(pickle.dumps(server))
    torch.testing.assert_close(copy.aggregate(models, start=start).value, server.aggregate(models, start=start).value)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"pool": "thread:", "server_loss": REMOTE_LOSS}, "as a function"),
        ({"server_loss": REMOTE_LOSS}, "must be a function"),
        ({"pool": "thread:", "server_loss": lambda model, lock=threading.Lock(): 1.0}, "cannot be copied"),  # noqa: B008
    ],
)
def test_a_loss_that_cannot_reach_its_workers_is_refused(options, message):
    with pytest.raises(ByzflowError, match=message):
        run_rounds(**options)
