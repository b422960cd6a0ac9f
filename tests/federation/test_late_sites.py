"""The metrics and the best round keep their protection and pace with f wrong sites and a late, slow or dead one."""

import asyncio
import math
from dataclasses import replace
from types import SimpleNamespace

import pytest
import torch
from safetensors import safe_open

from byzflow.federation.processes import process_roles, site_waits, worker_process
from byzflow.federation.processes.process_roles import Server, Worker
from byzflow.federation.rounds.schedule import Rounds, Run
from byzflow.verdicts.pace import StepTimes
from tests.federation.remote_runs import free_port, make_deployment_from_settings, make_star_settings, wait_until

X = torch.randn(400, 4, generator=torch.Generator().manual_seed(0))
Y = (X[:, 0] + X[:, 1] > 0).long()
ROUNDS = 12


def load_site():
    return X[:300], Y[:300], X[300:], Y[300:]


def load_empty_site():
    return X[:0], Y[:0], X[:0], Y[:0]


class FalseAccuracyWorker(Worker):
    """Claims that the first round is perfect, and each later one useless."""

    async def _test_model(self, rounds_done):
        return await super()._test_model(rounds_done) | {"accuracy": float(rounds_done == 1)}


class LateReportingWorker(Worker):
    """Reports each round only when the server has gone on, or at the end."""

    server: Server

    async def _test_model(self, rounds_done):
        await wait_until(lambda: len(self.server.history) >= rounds_done or rounds_done == ROUNDS)
        return await super()._test_model(rounds_done)


def make_server_and_workers(tmp_path, roles, warnings):
    port = free_port()

    def deploy_with_loader(load):
        data = {"name": f"{__name__}:{load.__name__}", "partition": "own", "classes": 2}
        federation = {"rounds": ROUNDS, "deadline": 300.0, "exchange": "updates"}
        model = {"file": str(tmp_path / "model.safetensors"), "keep": "best"}
        settings = make_star_settings(
            port, len(roles), data=data, federation=federation, model=model, training={"lr": 0.02}
        )
        return make_deployment_from_settings(settings | {"aggregation": {"aggregator": "median", "f": 1}})

    server = Server(deploy_with_loader(load_empty_site), warn=warnings.append)
    return server, [role(deploy_with_loader(load_site), node) for node, role in enumerate(roles)]


def read_saved_round(file):
    with safe_open(file, "pt") as model:
        return int(model.metadata()["rounds"])


@pytest.mark.slow
@pytest.mark.parametrize("num_honest", [2, 3])
def test_a_dead_site_and_a_liar_do_not_hand_out_the_first_round(tmp_path, monkeypatch, num_honest):
    warnings = []
    monkeypatch.setattr(Server, "_notify_cut_off_workers", lambda self: asyncio.sleep(0))
    monkeypatch.setattr(process_roles.NodeProcess, "_wait_for_quorum", wait_for_all_workers)
    server, workers = make_server_and_workers(tmp_path, [Worker] * num_honest + [FalseAccuracyWorker], warnings)

    async def run_nodes():
        tasks = [asyncio.create_task(worker.run()) for worker in workers]
        server.sinks = (lambda report: tasks[0].cancel(),)
        async with asyncio.timeout(300):
            await server.run()
            await asyncio.gather(*tasks, return_exceptions=True)

    asyncio.run(run_nodes())
    accuracies = [report.sites[1]["accuracy"] for report in server.history]
    saved_round = read_saved_round(tmp_path / "model.safetensors")
    assert accuracies[saved_round - 1] >= accuracies[-1] > accuracies[0]
    cannot_compare = [line for line in warnings if "cannot be compared" in line]
    if num_honest == 2:  # two sites are left, and one of them may lie
        assert (saved_round, read_saved_round(tmp_path / "model-round-1.safetensors")) == (ROUNDS, 1)
        assert "model-round-1.safetensors" in cannot_compare[0]
    else:
        assert not cannot_compare


async def wait_for_all_workers(self):
    await self._wait_until(lambda: len(self.network.lines) == len(self.common.contributors), None)


@pytest.mark.slow
def test_a_slow_site_sets_no_pace_and_a_liar_no_metric(tmp_path, monkeypatch):
    """The slow site reports only after the server's round, so a server that waits for it never ends."""
    monkeypatch.setattr(process_roles.NodeProcess, "_wait_for_quorum", wait_for_all_workers)
    server, workers = make_server_and_workers(tmp_path, [Worker, Worker, FalseAccuracyWorker, LateReportingWorker], [])
    workers[3].server = server
    run = replace(server.common, rounds=Rounds(grace=0.01))
    server._metrics_wait = site_waits.SiteWait(run, 300.0, server._wait_until, StepTimes())

    async def run_nodes():
        async with asyncio.timeout(200):
            await asyncio.gather(server.run(), *(worker.run() for worker in workers))

    asyncio.run(run_nodes())
    assert not any(3 in report.sites for report in server.history[:-1])
    for report in (report for report in server.history if report.metrics):
        assert report.metrics["robust/accuracy"] == report.sites[0]["accuracy"]
    assert server.history[-1].metrics
    assert read_saved_round(tmp_path / "model.safetensors") > 1


@pytest.mark.parametrize(
    ("needs", "grace", "waits"),
    [(9.0, None, [9.0] * 4), (math.inf, None, [10.0, 0.0, 0.0, 0.0]), (9.0, 2.0, [2.0] * 4)],
)
def test_the_server_waits_for_the_metrics_of_a_site_that_meets_its_deadline(monkeypatch, needs, grace, waits):
    clock = SimpleNamespace(now=0.0, answer=0.0)
    monkeypatch.setattr(site_waits, "time", SimpleNamespace(monotonic=lambda: clock.now))

    async def wait_until(condition, seconds):
        clock.now = min(clock.answer, clock.now + seconds)

    run = Run(lambda: None, frozenset("abcd"), 1, rounds=Rounds(grace=grace))
    wait = site_waits.SiteWait(run, 10.0, wait_until, StepTimes())
    for expected in waits:
        began, clock.answer = clock.now, clock.now + needs
        asyncio.run(wait.wait(lambda: {"d"} if clock.now < clock.answer else set(), is_last=False))
        assert clock.now - began == expected


def test_a_site_whose_test_misses_a_round_pauses_its_tests(monkeypatch):
    clock = [0.0]

    class SlowNode:
        async def evaluate_site(self):
            clock[0] += 1
            return {"accuracy": 1.0}

    worker = Worker(make_deployment_from_settings(make_star_settings(free_port(), 3)), 0)
    worker.node, worker._total = SlowNode(), 100
    monkeypatch.setattr(worker_process, "time", type("Clock", (), {"monotonic": staticmethod(lambda: clock[0])}))
    monkeypatch.setattr(worker.network.mailbox(0), "has_message", lambda type, round: round == 2)

    def is_tested(rounds_done, pause=0):
        clock[0] += pause
        return bool(asyncio.run(worker._test_model(rounds_done)))

    assert [is_tested(1), is_tested(2), is_tested(3, 8), is_tested(100), is_tested(4, 2)] == [1, 1, 0, 1, 1]
