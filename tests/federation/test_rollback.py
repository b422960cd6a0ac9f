"""The server of `byzflow node` excludes a worker, and rolls back to a kept checkpoint."""

import asyncio
import json
import re
from contextlib import closing, suppress
from pathlib import Path

import pytest
from click.testing import CliRunner

import byzflow
from byzflow.aggregation.state import read_state_file, save_state
from byzflow.checkpoints.run_folder import list_kept_rounds
from byzflow.cli import group
from byzflow.config.build import build_federation
from byzflow.errors import CutShort, FederationError, SpecError
from byzflow.federation.monitors import Monitors
from byzflow.federation.processes.process_roles import make_process
from byzflow.federation.round_report import RoundFile
from byzflow.learning.trained_model import read_model_file
from tests.federation.loopback_nodes import make_config, make_deployment, make_processes, run_processes
from tests.ports import free_port
from tests.sites.site_files import write_site_csv
from tests.sites.site_runs import SiteRun

RUN_SETTINGS = {
    "federation.rounds": 6, "aggregation.f": 1, "aggregation.aggregator": "momentum | trimmed_mean",
    "training.server_momentum": 0.5,
}  # fmt: skip


def run_server_and_workers(keys, absent=()):
    """Return the server after a run, and the digests of all nodes."""
    processes = make_processes(make_deployment(make_config(RUN_SETTINGS | keys)))
    outcomes = asyncio.run(run_processes(process for id, process in processes.items() if id not in absent))
    return processes["server"], {outcome.digest for outcome in outcomes.values()}


def invoke_rewind(*arguments):
    result = CliRunner().invoke(group, ["rewind", *map(str, arguments)])
    assert result.exit_code == 0, result.output
    return result.stdout


@pytest.mark.slow
def test_going_back_without_a_worker_equals_a_run_that_lost_it(tmp_path, monkeypatch):
    monkeypatch.setattr("byzflow.federation.processes.node_process.CONNECT_GRACE_S", 0)
    saved = {"federation.checkpoint": str(tmp_path / "run"), "federation.keep_checkpoints": True}
    saved |= {"federation.quorum": 4, "model.file": str(tmp_path / "model.safetensors"), "model.keep": "best"}
    run_server_and_workers(saved)
    old_model = (tmp_path / "model.safetensors").read_bytes()
    assert int(read_model_file(tmp_path / "model.safetensors")[1]["rounds"]) > 1
    assert f"--resume --set federation.checkpoint={tmp_path}/run-from-1" in invoke_rewind(
        tmp_path / "run", "--round", 1
    )
    rollback_keys = {
        "federation.checkpoint": str(tmp_path / "run-from-1"),
        "federation.resume": True,
        "federation.quorum": 3,
    }
    server, digests = run_server_and_workers(saved | rollback_keys | {"federation.exclude_nodes": [2]})
    assert (tmp_path / "model-abandoned-2-to-6.safetensors").read_bytes() == old_model
    assert (tmp_path / "model.safetensors").read_bytes() != old_model
    assert [report.abandoned for report in server.history] == [(), (2, 6), (), (), (), ()]
    assert {(report.missing, report.set_aside, *report.weights) for report in server.history[1:]} == {
        ((), (2,), 0, 1, 3)
    }
    assert re.search(r"2 to 6.*Excluded: node 2 .*2 to 6", byzflow.make_verdict(server.history).training["recovered"])

    lost = {"federation.checkpoint": str(tmp_path / "lost"), "federation.resume": True}
    run_server_and_workers(lost | {"federation.rounds": 1, "federation.quorum": 4})
    assert run_server_and_workers(lost | {"federation.deadline": 0.01}, absent=[2])[1] == digests
    assert len(digests) == 1  # the worker that is aside follows the model


@pytest.mark.slow
def test_workers_that_keep_running_follow_a_server_that_goes_back(tmp_path):
    keys = RUN_SETTINGS | {"server.port": free_port(), "federation.keep_checkpoints": True, "federation.resume": True}
    keys |= {"metrics.file": str(tmp_path / "rounds.jsonl"), "federation.quorum": 4}

    async def serve_until_round(folder, last_round):
        deployment = make_deployment(make_config(keys | {"federation.checkpoint": str(tmp_path / folder)}))
        server = make_process(deployment, "server")
        files = []

        def open_round_file():
            files.append(RoundFile(tmp_path / "rounds.jsonl", done=server.done))
            server.sinks = (files[0], lambda report: report.round + 1 == last_round and server.leave())

        server.on_open = open_round_file
        with suppress(CutShort):
            await server.run()
        with closing(files[0]):
            return server.model.digest()

    async def run_with_rollback():
        deployment = make_deployment(make_config(keys | {"federation.checkpoint": str(tmp_path / "run")}))
        async with asyncio.timeout(300), asyncio.TaskGroup() as tasks:
            workers = [tasks.create_task(make_process(deployment, id).run()) for id in range(4)]
            await serve_until_round("run", 5)
            invoke_rewind(tmp_path / "run", "--round", 2)
            digest = await serve_until_round("run-from-2", 6)
        return {digest, *(worker.result().digest for worker in workers)}

    assert asyncio.run(run_with_rollback()) == run_server_and_workers({"federation.quorum": 4})[1]
    for name, rounds in (("rounds-abandoned-3-to-5.jsonl", 5), ("rounds.jsonl", 6)):
        assert [json.loads(line)["round"] for line in (tmp_path / name).read_text().splitlines()] == [*range(rounds)]
    assert re.search(r"abandoned .*rounds 3 to 5", invoke_rewind(tmp_path / "run-from-2"))


@pytest.mark.slow
def test_the_verdict_has_the_commands_and_a_new_start_keeps_the_earlier_rounds(tmp_path):
    keys = {"federation.checkpoint": str(tmp_path), "federation.keep_checkpoints": True, "nodes.count": 5}
    server, _ = run_server_and_workers(keys | {"nodes.byzantine": 1, "attack.name": "sign_flip(scale=20)"})
    advice = byzflow.make_verdict(server.history).training["recovery"]
    assert {report.weights[4] for report in server.history} == {0}
    assert "needs no rollback" in advice
    assert advice.endswith('--set "federation.exclude_nodes=[4]"')
    assert advice in invoke_rewind(tmp_path)  # from the checkpoint alone
    run_server_and_workers(keys | {"federation.rounds": 1})
    assert list(list_kept_rounds(tmp_path / "federation.safetensors")) == [0, 1]
    assert len([*(tmp_path / "federation.safetensors.after-6-rounds.kept").iterdir()]) == 7


@pytest.mark.parametrize(
    ("keys", "text"),
    [
        ({"federation.exclude_nodes": [9]}, "exclude_nodes: 9 is no worker"),
        ({"federation.exclude_nodes": [0, 1]}, r"exclude_nodes: .*2 of 4 .*needs 3"),
        ({"federation.exclude_nodes": [0], "federation.quorum": 4}, r"3 of 4 .*needs 4"),
        ({"federation.exclude_nodes": [0], "federation.topology": "full"}, "exclude_nodes: .* needs a server"),
        ({"federation.readmit": [0]}, r"readmit: .*folder"),
        ({"federation.keep_checkpoints": True}, r"keep_checkpoints: .*folder"),
    ],
)
def test_a_setting_that_cannot_work_is_refused(keys, text):
    with pytest.raises(SpecError, match=text):
        make_deployment(make_config({"aggregation.f": 1} | keys))


@pytest.mark.parametrize(("key", "value"), [("exclude_nodes", [0]), ("readmit", [0]), ("keep_checkpoints", True)])
def test_a_simulation_refuses_the_keys_of_a_server(key, value):
    with pytest.raises(SpecError, match=rf"federation.{key}: .*server.*`byzflow node`"):
        build_federation(make_config({f"federation.{key}": value}), "star")


def withdraw(folder, site, *options):
    return json.loads(invoke_rewind(folder, "--without", site, "--json", *options))


@pytest.mark.slow
@pytest.mark.parametrize("keeps", [False, True])
def test_a_resumed_server_needs_its_exclusions_or_readmit(keeps, tmp_path):
    keys = {"federation.checkpoint": str(tmp_path), "federation.resume": True, "federation.keep_checkpoints": keeps}
    run_server_and_workers(keys | {"federation.rounds": 1, "federation.quorum": 3, "federation.exclude_nodes": [2]})
    keys |= {"federation.rounds": 2, "federation.quorum": 4}
    saved = read_state_file(tmp_path / "federation.safetensors")
    without_key = {key: value for key, value in saved.items() if key != "excluded_nodes"}  # as 0.17 wrote it
    for state in (without_key, saved):
        save_state(tmp_path / "federation.safetensors", state)
        with pytest.raises(FederationError, match=r"federation.exclude_nodes=\[2\].*federation.readmit=\[2\]"):
            run_server_and_workers(keys)
    server, _ = run_server_and_workers(keys | {"federation.readmit": [2]})
    assert 2 in server.history[-1].weights
    run_server_and_workers(keys)  # the finished run has the same settings without that key


@pytest.mark.slow
def test_a_server_resumes_after_an_excluded_worker_was_removed_from_its_nodes(tmp_path):
    keys = {"federation.checkpoint": str(tmp_path), "federation.resume": True, "federation.quorum": 3}
    run_server_and_workers(keys | {"federation.rounds": 1, "federation.exclude_nodes": [3]})
    server, _ = run_server_and_workers(keys | {"federation.rounds": 2, "nodes.count": 3})
    assert [report.round for report in server.history] == [0, 1]


@pytest.mark.slow
def test_a_server_goes_on_without_the_name_of_a_withdrawn_worker(tmp_path, monkeypatch):
    names = {"server": "server", "York": 0, "Bath": 1, "Leeds": 2, "Hull": 3}
    monkeypatch.setattr("byzflow.federation.processes.deployment.Deployment.map_key_names_to_ids", lambda _: names)
    keys = {"federation.checkpoint": str(tmp_path / "run"), "federation.keep_checkpoints": True}
    keys |= {"federation.resume": True, "model.file": str(tmp_path / "model.safetensors"), "model.keep": "best"}
    keys |= {"metrics.monitors": [f"tensorboard:{tmp_path / 'board'}"]}
    without = {"federation.quorum": 3, "federation.exclude_nodes": [2]}
    run_server_and_workers(keys | without | {"federation.rounds": 2})
    server, _ = run_server_and_workers(
        keys | {"federation.rounds": 3, "federation.quorum": 4, "federation.readmit": [2]}
    )
    with Monitors(keys["metrics.monitors"], {}, 0) as sink:
        sink(server.history[-1])
    result = withdraw(tmp_path / "run", "Leeds")
    for file in result["files"]:
        Path(file).unlink()
    left = [file for file in tmp_path.rglob("*") if file.is_file()]
    assert [file for file in left if b"Leeds" in file.read_bytes() or re.match("model|events", file.name)] == []
    server, _ = run_server_and_workers(keys | without | {"federation.checkpoint": result["folder"]})
    assert [bool(report.weights) for report in server.history] == [False] * 2 + [True] * 4


@pytest.mark.slow
def test_a_worker_withdraws_from_the_round_in_which_it_first_counted(tmp_path, monkeypatch):
    monkeypatch.setattr("byzflow.federation.processes.node_process.CONNECT_GRACE_S", 0)
    keys = {"federation.checkpoint": str(tmp_path / "run"), "federation.keep_checkpoints": True}
    keys |= {"federation.resume": True, "model.file": str(tmp_path / "model.safetensors")}
    run_server_and_workers(keys | {"federation.rounds": 2, "federation.quorum": 3, "federation.exclude_nodes": [2]})
    assert withdraw(tmp_path / "run", 2, "--to", tmp_path / "early")["counted_round"] is None
    run_server_and_workers(keys | {"federation.rounds": 4, "federation.quorum": 4, "federation.readmit": [2]})
    result = withdraw(tmp_path / "run", 2)
    assert (result["counted_round"], result["folder"]) == (3, str(tmp_path / "run-from-2"))
    assert keys["model.file"] in result["files"]
    assert withdraw(tmp_path / "run", 1)["needs_new_run"]


@pytest.mark.slow
def test_only_a_new_run_removes_a_site_from_the_scales_of_the_schema(tmp_path):
    files = {node: write_site_csv(tmp_path / f"{node}.csv", 80) for node in range(4)}
    keys = f"federation.checkpoint={tmp_path / 'run'}", "federation.keep_checkpoints=true", "nodes.count=4"
    keys += "federation.rounds=1", "model.name=softmax", "federation.exclude_nodes=[3]", "federation.quorum=3"
    SiteRun(tmp_path, *keys, "aggregation.f=1").run(
        {"server": "nowhere.csv"} | {node: files[node] for node in range(3)}
    )
    result = withdraw(tmp_path / "run", 0)
    assert (result["counted_round"], result["folder"], result["needs_new_run"]) == (0, None, True)
    assert str(tmp_path / "run" / "federation.safetensors.kept" / "000000.safetensors") in result["files"]
    later = "federation.resume=true", "federation.rounds=2", "federation.exclude_nodes=[]", "federation.quorum=4"
    later += ("federation.readmit=[3]",)
    SiteRun(tmp_path, *keys, "aggregation.f=1", *later).run({"server": "nowhere.csv", **files})
    assert withdraw(tmp_path / "run", 3)["round"] == 1
