"""A star whose processes are killed, restarted, slow to write, or on hosts that share nothing."""

import asyncio
import json
import os
import re
import shutil
import signal
import subprocess
import time
from contextlib import ExitStack
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import pytest
import torch

from byzflow.aggregation import state as memory
from byzflow.checkpoints.run_folder import FEDERATION_FILE
from byzflow.errors import FederationError
from byzflow.federation.processes.process_roles import Server, Worker
from byzflow.federation.round_report import RoundReport
from byzflow.transport import socket_link
from byzflow.transport.keys import Keys
from tests.federation.remote_runs import (
    ENVIRONMENT,
    NODE_COMMAND,
    ROOT,
    block_until,
    compute_simulated_digest,
    free_port,
    make_deployment_from_settings,
    make_star_settings,
    read_metrics_lines,
    run_star,
    start_node_process,
    write_settings,
)
from tests.namespaces import find_skip_reason, start_hosts
from tests.preloaded import preloaded_python


@pytest.mark.slow
@pytest.mark.weekly
def test_the_local_script_runs_over_tls_and_exits_with_0() -> None:
    result = subprocess.run(
        ["bash", str(ROOT / "examples" / "remote_tcp" / "test_local.sh")],
        env=ENVIRONMENT | {"PYTHON": preloaded_python(), "ROUNDS": "15", "PORT": str(free_port())},
        capture_output=True,
        text=True,
        timeout=900,
    )
    assert result.returncode == 0, result.stdout + result.stderr
    assert "15 rounds, loss" in result.stdout
    assert "models different in rounds none" in result.stdout
    assert "TLS" in result.stdout


@pytest.mark.slow
def test_a_killed_worker_a_silent_one_and_a_killed_server_do_not_end_the_run(tmp_path: Path) -> None:
    """Kill -9 of one honest worker while another is silent, and then of the server: the others rejoin it."""
    metrics, checkpoint_folder = tmp_path / "rounds.jsonl", tmp_path / "kept"
    settings = make_star_settings(
        free_port(),
        honest=4,
        byzantine=1,
        federation={
            "rounds": 10_000,
            "quorum": 2,
            "deadline": 1.0,
            "patience": 60.0,
            "checkpoint": str(checkpoint_folder),
        },
        aggregation={"f": 2},
        metrics={"file": str(metrics), "every": 50},
    )
    config = write_settings(settings, tmp_path / "nodes.json")
    server = (config, "--id", "server", "--resume")
    with ExitStack() as stack:
        first = stack.enter_context(start_node_process(*server))
        workers = [stack.enter_context(start_node_process(config, "--id", id)) for id in (0, 1, 2)]
        block_until(lambda: len(read_metrics_lines(metrics)) > 5 and 2 in read_metrics_lines(metrics)[-1]["connected"])
        os.kill(workers[2].pid, signal.SIGKILL)
        before = len(read_metrics_lines(metrics))
        block_until(lambda: len(read_metrics_lines(metrics)) > before + 5)
        assert 2 in read_metrics_lines(metrics)[-1]["missing"]
        os.kill(first.pid, signal.SIGKILL)
        first.wait()
        earlier_rounds = read_metrics_lines(metrics)
        assert [report["round"] for report in earlier_rounds] == list(range(len(earlier_rounds)))
        second = stack.enter_context(
            start_node_process(*server, "--set", f"federation.rounds={len(earlier_rounds) + 30}")
        )
        assert second.stdout is not None
        output = second.stdout.read()
        assert second.wait(300) == 0, output
        assert [worker.wait(300) for worker in workers[:2]] == [0, 0]
    all_rounds = read_metrics_lines(metrics)
    numbers = [report["round"] for report in all_rounds]
    assert numbers == list(range(len(earlier_rounds) + 30))
    done = len(earlier_rounds)  # one more may have been in the checkpoint, but not yet in the metrics
    assert re.search(rf"resumed from .*federation\.safetensors: ({done}|{done + 1}) rounds are done", output)
    assert {0, 1} <= set(all_rounds[-1]["connected"])
    assert all(len(report["digests"]) == 1 for report in all_rounds if report["round"] != done)


@pytest.mark.medium
@pytest.mark.parametrize("aggregator", ["median", "centered_clipping(tau=0.1)"])
def test_a_restarted_server_ends_with_the_model_of_a_run_without_a_crash(tmp_path: Path, aggregator: str) -> None:
    """No round is applied twice or lost, though the checkpoint is three rounds old: bit by bit."""
    settings = make_star_settings(
        free_port(),
        honest=3,
        federation={"rounds": 20, "quorum": 3, "checkpoint": str(tmp_path), "checkpoint_every": 3, "resume": True},
        aggregation={"aggregator": aggregator},
    )

    async def main() -> str:
        deployment = make_deployment_from_settings(settings)
        workers = [asyncio.create_task(Worker(deployment, id).run()) for id in range(3)]
        crashed = Server(deployment)
        running = asyncio.create_task(crashed.run())
        while len(crashed.history) < 8:
            await asyncio.sleep(0.001)
        for link in [line.link for line in crashed.network.lines.values()]:
            link.refuse("a crash")
        crashed.network.post = lambda *arguments: None  # type: ignore[method-assign]
        crashed._complete_checkpoint = AsyncMock()  # type: ignore[method-assign]  # nor does a crash save anything
        crashed._saver.rounds = 20
        running.cancel()
        await asyncio.gather(running, return_exceptions=True)
        server = Server(deployment)
        assert 6 <= server.next < 20
        assert server.next % 3 == 0
        assert bool(server.aggregator.state.keys() - {"node evidence"}) == aggregator.startswith("centered")
        async with asyncio.timeout(300):
            await server.run()
            outcomes = await asyncio.gather(*workers)
        assert {outcome.digest for outcome in outcomes} == {server.model.digest()}
        return server.model.digest()

    digest = asyncio.run(main())
    settings["federation"] |= {"checkpoint": None, "checkpoint_every": 1, "resume": False}
    assert digest == compute_simulated_digest(settings)


@pytest.mark.medium
def test_an_unwritable_checkpoint_is_reported_and_the_run_goes_on(tmp_path: Path) -> None:
    disk = tmp_path / "disk"

    def replace_folder_with_file(report: RoundReport) -> None:
        """After the first round, a file is where the folder was."""
        if report.round == 0:
            shutil.rmtree(disk)
            disk.write_text("no folder")

    settings = make_star_settings(free_port(), federation={"checkpoint": str(disk / "kept")})
    server, outcomes = asyncio.run(run_star(settings, sinks=[replace_folder_with_file]))
    assert "server" not in server.history[0].errors
    assert all("no checkpoint was written" in report.errors["server"] for report in server.history[1:])
    assert {outcome.digest for outcome in outcomes} == {server.model.digest()}


@pytest.mark.medium
def test_a_slow_disk_stalls_no_link_and_the_file_is_the_round_s_state(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(socket_link, "HEARTBEAT_INTERVAL_S", 0.02)
    federation_keys = {"rounds": 3, "quorum": 3, "checkpoint": str(tmp_path), "resume": True}
    deployment = make_deployment_from_settings(make_star_settings(free_port(), honest=3, federation=federation_keys))
    server, log_lines = Server(deployment), list[str]()
    server.say = log_lines.append
    before, rounds, beats, writing = [server.model.digest()], list[int](), list[int](), list[int]()

    def count_received_frames() -> int:
        return sum(line.link._taken for line in server.network.lines.values())

    async def assert_saved_model_is_served(done: int) -> None:
        """A worker that asks for the model meanwhile gets what the disk already has, and the round that it begins."""
        assert (server.next, server.model.digest()) == (done, before[done])
        assert server._send_again(done)

    async def main() -> None:
        loop = asyncio.get_running_loop()

        def save_state_slowly(path: Any, state: dict[str, Any]) -> None:
            if len(rounds) == 3:  # the run's end adds the last round's report
                save(path, state)
                return
            writing.append(1)
            assert len(writing) == 1
            asyncio.run_coroutine_threadsafe(assert_saved_model_is_served(len(rounds)), loop).result(
                300
            )  # the loop goes on
            frames_before = count_received_frames()
            while count_received_frames() < frames_before + 3:  # signs of life, or the test hangs
                time.sleep(0.01)
            beats.append(count_received_frames() - frames_before)
            save(path, state)
            rounds.append(memory.load_state(path)["rounds"])
            again = Server(deployment)
            assert again.next == rounds[-1]
            before.append(again.model.digest())
            writing.clear()

        monkeypatch.setattr(memory, "save_state", save_state_slowly)
        async with asyncio.timeout(300), asyncio.TaskGroup() as group:
            group.create_task(server.run())
            outcomes = [group.create_task(Worker(deployment, id).run()) for id in range(3)]
        assert {task.result().digest for task in outcomes} == {server.model.digest()}

    save = memory.save_state
    asyncio.run(main())
    assert rounds == [1, 2, 3]
    assert [digest for report in server.history for digest in report.digests] == before[1:]  # one model in each round
    assert min(beats) >= 3
    assert not [line for line in log_lines if "another model" in line]
    state = memory.load_state(tmp_path / FEDERATION_FILE)["server"]
    assert torch.equal(state["vector"], server.model.model.get())
    assert server.model.velocity is not None
    assert torch.equal(state["velocity"], server.model.velocity)


@pytest.mark.medium
def test_a_server_that_finds_all_rounds_done_tells_its_workers(tmp_path: Path) -> None:
    """The server is killed after its last step, before it says stop."""
    settings = make_star_settings(free_port(), federation={"rounds": 2, "checkpoint": str(tmp_path), "resume": True})
    first, _ = asyncio.run(run_star(settings))
    second, outcomes = asyncio.run(run_star(settings))
    assert second.done == len(second.history) == 2
    assert {outcome.digest for outcome in outcomes} == {first.model.digest()}
    assert {outcome.rounds for outcome in outcomes} == {2}


@pytest.mark.medium
def test_a_checkpoint_of_another_run_is_refused(tmp_path: Path) -> None:
    federation_keys = {"rounds": 2, "checkpoint": str(tmp_path), "resume": True}
    asyncio.run(run_star(make_star_settings(free_port(), federation=federation_keys)))
    with pytest.raises(FederationError, match=r"checkpoint .*seed 0.*has 1"):
        Server(make_deployment_from_settings(make_star_settings(free_port(), federation=federation_keys | {"seed": 1})))
    with pytest.raises(FederationError, match="another model"):
        Server(
            make_deployment_from_settings(
                make_star_settings(free_port(), federation=federation_keys, model={"name": "mlp"})
            )
        )
    assert Server(make_deployment_from_settings(make_star_settings(free_port(), federation=federation_keys))).next == 2
    assert (
        Server(
            make_deployment_from_settings(
                make_star_settings(free_port(), federation=federation_keys | {"resume": False})
            )
        ).next
        == 0
    )


@pytest.mark.slow
def test_a_worker_whose_settings_cannot_work_ends_at_once(tmp_path: Path) -> None:
    """It said "10.1.2.3 is not this host: give keys=" and tried again, for ever."""
    settings = make_star_settings(free_port(), federation={"patience": 1e6})
    settings["server"]["host"] = "10.1.2.3"
    with start_node_process(write_settings(settings, tmp_path / "n.json"), "--id", 0) as worker:
        assert worker.stdout is not None
        output = worker.stdout.read()
        assert worker.wait(300) == 2
    assert re.search(r"10.1.2.3 .*keys=DIR", output)
    assert "Traceback" not in output


@pytest.mark.slow
def test_a_worker_without_a_server_says_where_it_looked_and_gives_up(tmp_path: Path) -> None:
    port = free_port()
    config = write_settings(make_star_settings(port, federation={"patience": 1.0}), tmp_path / "nodes.json")
    with start_node_process(config, "--id", 0) as worker:
        assert worker.stdout is not None
        output = worker.stdout.read()
        assert worker.wait(300) == 75  # the server may come later
    assert f"127.0.0.1:{port}" in output
    for hint in ("is the other side started?", "firewall", "right address"):
        assert hint in output
    assert "Traceback" not in output


@pytest.mark.weekly
@pytest.mark.slow
@pytest.mark.skipif(bool(find_skip_reason()), reason=find_skip_reason() or "available")
def test_a_server_and_three_workers_on_hosts_that_share_nothing(tmp_path: Path) -> None:
    with start_hosts(4) as machines, ExitStack() as stack:
        names = ["server", "node-0", "node-1", "node-2"]
        keys = {name: Keys.new(name, tmp_path / name) for name in names}
        for name in names[1:]:
            keys["server"].trust(name, keys[name].certificate)
            keys[name].trust("server", keys["server"].certificate)
        settings = make_star_settings(9000, honest=3, federation={"rounds": 5, "quorum": 3, "patience": 60.0})
        settings["server"] |= {"host": machines[0].address, "bind_host": "0.0.0.0"}
        config = write_settings(settings, tmp_path / "nodes.json")
        running = []
        for place, (machine, name) in enumerate(zip(machines, names, strict=True)):
            id = "server" if name == "server" else str(place - 1)
            arguments = [str(config), "--keys", str(tmp_path / name), "--json", "--id", id]
            running.append(
                stack.enter_context(machine.popen([*NODE_COMMAND, *arguments], env=ENVIRONMENT, stderr=subprocess.PIPE))
            )
        outputs = [process.communicate(timeout=900) for process in running]
        assert [process.returncode for process in running] == [0] * 4, outputs
    ends = [json.loads(out.splitlines()[-1]) for out, _ in outputs]
    assert len({outcome["digest"] for outcome in ends}) == 1
    assert all(len(json.loads(line)["digests"]) == 1 for line in outputs[0][0].splitlines()[:-1])
