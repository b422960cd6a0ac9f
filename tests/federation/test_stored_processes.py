"""The server and the peers of `byzflow node` lock their checkpoints, resume with all reports, and name a slow site."""

import asyncio
import json
from contextlib import closing

import pytest
from safetensors.torch import load_file

import byzflow
from byzflow.aggregation.state import load_state
from byzflow.checkpoints.lock import RunLock
from byzflow.checkpoints.run_folder import FEDERATION_FILE, list_kept_rounds
from byzflow.config.build import build_federation
from byzflow.config.config import parse_config
from byzflow.errors import FederationError
from byzflow.federation.processes.process_roles import Server, Worker, make_process
from byzflow.federation.round_report import RoundFile, open_round_files
from byzflow.federation.runtime.model_slot import UNFINISHED
from byzflow.learning.model_files.model_file import save_model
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
    with RunLock(tmp_path / folder / FEDERATION_FILE, print), pytest.raises(FederationError, match="in use"):
        asyncio.run(process.run())


def run_saved_star(folder, rounds, **keys):
    keys |= {"checkpoint": str(folder), "rounds": rounds}
    asyncio.run(run_star(make_star_settings(free_port(), federation=keys)))


def test_a_server_does_not_replace_rounds_that_were_saved_after_it_has_loaded(tmp_path):
    run_saved_star(tmp_path, 1)
    keys = {"checkpoint": str(tmp_path), "resume": True}
    late = Server(make_deployment_from_settings(make_star_settings(free_port(), federation=keys)))
    run_saved_star(tmp_path, 3, resume=True)
    with pytest.raises(FederationError, match="another run has written"):
        asyncio.run(late.run())
    assert load_state(tmp_path / FEDERATION_FILE)["rounds"] == 3


def test_a_simulation_does_not_mix_its_checkpoint_with_the_kept_rounds_of_a_server(tmp_path):
    run_saved_star(tmp_path, 2, keep_checkpoints=True)
    settings = make_star_settings(free_port(), federation={"checkpoint": str(tmp_path)})
    build_federation(parse_config(settings, "file"), "star").train(1)
    assert not list_kept_rounds(tmp_path / FEDERATION_FILE)
    assert list(list_kept_rounds(tmp_path / f"{FEDERATION_FILE}.after-2-rounds")) == [0, 1, 2]


def test_a_server_that_resumes_before_its_first_round_keeps_the_model_of_an_earlier_run(tmp_path):
    def make_settings(name, lr):
        keys = {"checkpoint": str(tmp_path / name), "keep_checkpoints": True, "resume": True, "rounds": 2}
        return make_star_settings(free_port(), federation=keys, model={"file": str(model)}, training={"lr": lr})

    def end_at_once():
        raise OSError("killed")

    model = tmp_path / "model.safetensors"
    asyncio.run(run_star(make_settings("earlier", 0.05)))
    save_model(model, load_file(model), 2, {UNFINISHED: "true"})  # as a run that was stopped leaves it
    earlier = model.read_bytes()
    with pytest.raises(OSError, match="killed"):
        asyncio.run(Server(make_deployment_from_settings(make_settings("later", 0.1)), on_open=end_at_once).run())
    asyncio.run(run_star(make_settings("later", 0.1)))
    assert (tmp_path / "model-earlier.safetensors").read_bytes() == earlier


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
