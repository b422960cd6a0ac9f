"""The server and the peers of `byzflow node` lock their checkpoints, resume with all reports, and name a slow site."""

import asyncio
import json
from contextlib import closing

import pytest

import byzflow
from byzflow.common.run_folder import lock_checkpoint
from byzflow.errors import FederationError
from byzflow.federation.processes.process_roles import Server, Worker, make_process
from byzflow.federation.round_report import RoundFile, open_round_files
from byzflow.federation.runtime.checkpoint import FILE_NAME
from tests.federation.remote_runs import (
    free_port,
    make_deployment_from_settings,
    make_gossip_settings,
    make_star_settings,
    run_star,
)

pytestmark = pytest.mark.medium


async def wait_for_all_workers(self):
    await self._wait_until(lambda: len(self.network.lines) == len(self.common.contributors), None)


@pytest.mark.parametrize(("id", "folder"), [("server", ""), (1, "node-1")])
def test_a_node_refuses_a_checkpoint_that_is_in_use(id, folder, tmp_path):
    keys = {"checkpoint": str(tmp_path)}
    settings = make_gossip_settings(federation=keys) if folder else make_star_settings(free_port(), federation=keys)
    process = make_process(make_deployment_from_settings(settings), id)
    with lock_checkpoint(tmp_path / folder / FILE_NAME), pytest.raises(FederationError, match="in use"):
        asyncio.run(process.run())


def test_a_server_that_ends_between_its_checkpoint_and_its_report_loses_no_round(tmp_path, monkeypatch):
    monkeypatch.setattr(Server, "_wait_for_quorum", wait_for_all_workers)

    async def run_server(name, fatal_round=None):
        keys = {"checkpoint": str(tmp_path / name), "resume": True, "deadline": 200.0}
        deployment = make_deployment_from_settings(make_star_settings(free_port(), 4, 1, federation=keys))
        server = Server(deployment, on_open=lambda: open_round_files([file], server.done, server.history, 1))
        file = RoundFile(tmp_path / f"{name}.jsonl")

        def write_or_end(report):
            if report.round == fatal_round:
                raise OSError("killed")
            file(report)

        server.sinks = (write_or_end,)
        workers = [asyncio.create_task(Worker(deployment, id).run()) for id in range(5)]
        try:
            with closing(file):
                await server.run()
        finally:
            for worker in workers:
                worker.cancel()
            await asyncio.gather(*workers, return_exceptions=True)
        lines = map(json.loads, file.path.read_text().splitlines())
        return [(line["round"], line["weights"], line["suspects"], line["metrics"]) for line in lines], server

    whole, _ = asyncio.run(run_server("whole"))
    with pytest.raises(OSError, match="killed"):
        asyncio.run(run_server("cut", fatal_round=1))
    resumed, server = asyncio.run(run_server("cut"))
    assert [entry[0] for entry in resumed] == [0, 1, 2, 3]
    assert resumed[:2] == whole[:2]  # new workers begin their batches anew
    assert byzflow.make_verdict(server.history) == byzflow.make_verdict(tmp_path / "cut.jsonl")


def test_a_finished_server_resumes_only_with_its_settings(tmp_path):
    keys = {"rounds": 2, "checkpoint": str(tmp_path), "resume": True}
    asyncio.run(run_star(make_star_settings(free_port(), federation=keys)))
    same = make_star_settings(free_port(), federation=keys | {"deadline": 9.0})
    assert make_process(make_deployment_from_settings(same), "server").done == 2
    other = make_star_settings(free_port(), federation=keys, training={"lr": 0.3})
    with pytest.raises(FederationError, match=r"\(training.lr was 0.05, and is 0.3\)"):
        make_process(make_deployment_from_settings(other), "server")


def test_the_verdict_names_a_slow_site_with_its_cost(monkeypatch):
    async def wait_and_add_slow_round(server):
        await wait_for_all_workers(server)
        times = server.network.mailbox("server").times
        times.add_step(asyncio.get_running_loop().time() - 900, 900, {0: 0.0, 1: 0.0, 2: 900.0}, ())

    monkeypatch.setattr(Server, "_wait_for_quorum", wait_and_add_slow_round)
    server, _ = asyncio.run(run_star(make_star_settings(free_port())))
    delays = byzflow.make_verdict(server.history).training["delays"]
    assert delays.startswith("Waiting for node 2 took 15 min")
    assert "federation.grace" in delays
