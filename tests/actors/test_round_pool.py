"""`pool` moves the aggregation of each integration to a worker, and changes no result."""

import asyncio
import gc
import os
import pickle
import threading
from dataclasses import dataclass
from pathlib import Path
from typing import ClassVar

import numpy as np
import pytest
import torch

import byzflow
from byzflow.actors import ActorPool, ActorPoolConfig
from byzflow.actors.tiles import aggregate_over
from byzflow.errors import ByzflowError, SpecError
from byzflow.federation import Supervision
from byzflow.operators import param
from tests.actors.validated_rounds import kill_workers

URLS = ["thread:", pytest.param("process:", marks=pytest.mark.slow)]


def run_round(server, seed=0):
    rows = torch.randn(5, 100, 60, generator=torch.Generator().manual_seed(seed)) + 1
    rows[0] *= -1
    outcome = server.aggregate({site: {"weight": row, "bias": row[0]} for site, row in enumerate(rows)}, start=0)
    return outcome.value["weight"].tolist(), outcome.weights, outcome.excluded


def is_running(pool):
    return any(worker.backend is not None for worker in pool.workers.values())


@pytest.mark.medium
@pytest.mark.parametrize("url", URLS)
@pytest.mark.parametrize("rule", ["auto", "direction_filter | centered_clipping(tau=9)"])
def test_a_server_has_the_same_results_and_state(rule, url):
    here, there = (byzflow.RobustServer(rule, 1, pool=pool) for pool in (None, url))
    for seed in range(6):
        assert run_round(there, seed) == run_round(here, seed)
        if seed == 2:
            there = pickle.loads(pickle.dumps(there))
    assert there.state_dict()["tree"] == here.state_dict()["tree"]
    torch.testing.assert_close(there.state_dict()["tensors"], here.state_dict()["tensors"], rtol=0, atol=0)


@pytest.mark.slow
def test_flower_survives_dead_workers_and_closes_its_pool(tmp_path):
    from flwr.serverapp.strategy import FedAdam

    from byzflow_flower import Robust
    from tests.flower.federation import make_grid, make_initial_model, run_strategy, to_numpy

    pool = ActorPool(ActorPoolConfig("process:", count=2))
    here = Robust(FedAdam(), "auto", f=1)
    expected = run_strategy(here, make_grid(), 5)
    there = Robust(FedAdam(), "auto", f=1, pool=pool, checkpoint=tmp_path)
    there.start(make_grid(), make_initial_model(), 3, evaluate_fn=lambda k, _: kill_workers(pool) if k == 1 else None)
    assert there.audit == here.audit[:3]
    assert pool.workers["process-0"].restarts == 1
    assert not is_running(pool)
    resumed = run_strategy(Robust(FedAdam(), "auto", f=1, checkpoint=tmp_path), make_grid(), 5)
    np.testing.assert_equal(to_numpy(resumed.arrays), to_numpy(expected.arrays))


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore")
def test_virtual_workers_train_alike_in_each_fit():
    from lightning import Trainer
    from lightning.pytorch.demos.boring_classes import BoringModel

    from byzflow_lightning import VirtualWorkers

    def train(workers):
        torch.manual_seed(0)
        model = BoringModel()
        trainer = Trainer(max_steps=4, callbacks=[workers], barebones=True, limit_val_batches=0, accelerator="cpu")
        trainer.fit(model, torch.utils.data.DataLoader(torch.randn(64, 32), batch_size=16))
        return model.layer.weight.tolist()

    pool = ActorPool(ActorPoolConfig("process:"))
    workers = VirtualWorkers(4, 1, "sign_flip", "auto", pool=pool)
    assert train(workers) == train(workers) == train(VirtualWorkers(4, 1, "sign_flip", "auto"))
    assert pool.loop.is_closed()


def test_a_pool_that_a_server_started_ends_with_it():
    pool = ActorPool(ActorPoolConfig("thread:"))
    server = byzflow.RobustServer(f=1, pool=pool)
    run_round(server)
    assert is_running(pool)
    del server
    gc.collect()
    for thread in threading.enumerate():
        if thread.name == "byzflow-close-pool":
            thread.join()
    assert not is_running(pool)


def test_a_pool_of_the_user_stays_open_and_its_loop_is_not_blocked():
    async def main():
        async with ActorPool(ActorPoolConfig("thread:")) as pool:
            with pytest.raises(SpecError, match="to_thread"):
                run_round(byzflow.RobustServer(f=1, pool=pool))
            result = await asyncio.to_thread(run_round, byzflow.RobustServer(f=1, pool=pool))
            assert is_running(pool)
        return result

    assert asyncio.run(main()) == run_round(byzflow.RobustServer(f=1))


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"pool": "tcp://127.0.0.1:1"}, "tcp"),
        ({"pool": "proces:"}, "process"),
        ({"pool": 2}, "URL"),
    ],
)
def test_what_cannot_run_on_a_pool_is_refused_at_once(options, message):
    with pytest.raises(ByzflowError, match=message):
        byzflow.RobustServer(f=1, **options)


@dataclass(frozen=True)
class CrashingMean(byzflow.CoordinateWise):
    name: ClassVar[str] = "crashing_mean"
    file: str = param("the first worker that creates it dies")
    owner: int = param("the process of the test")

    def columns(self, x):
        if os.getpid() != self.owner and not Path(self.file).exists():
            Path(self.file).touch()
            os._exit(1)
        return x.mean(0)


@pytest.mark.slow
@pytest.mark.parametrize("path", ["idle", "spread", "federation"])
def test_an_aggregation_is_repeated_after_a_death(path, tmp_path):
    rule = CrashingMean(str(tmp_path / "crash"), os.getpid())

    async def main():
        async with ActorPool(ActorPoolConfig("process:", count=2)) as pool:
            if path == "federation":
                data = torch.ones(4, 2), torch.ones(4).long()
                nodes = [byzflow.LearnerNode(torch.nn.Linear(2, 2), data) for _ in range(3)]
                async with byzflow.Federation(
                    nodes, "star", rule, begin="copy", supervision=Supervision(pool=pool)
                ) as federation:
                    await federation.run(1)
            else:
                if path == "idle":
                    kill_workers(pool)
                assert (await aggregate_over(pool, rule, torch.arange(6.0).view(3, 2))).tolist() == [2, 3]

    asyncio.run(main())
    assert Path(rule.file).exists()
