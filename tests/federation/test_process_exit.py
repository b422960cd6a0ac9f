"""How a node's process ends: what the others do then, and its exit code."""

import asyncio
import errno
import os
import re
import signal
import threading
from datetime import datetime
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

from byzflow.cli import group
from byzflow.errors import CutShort, FederationError
from byzflow.federation.processes import worker_process
from byzflow.federation.processes.process_roles import Server, Worker
from tests.federation.cli_signals import invoke_cli_with_signal
from tests.federation.remote_runs import (
    compute_simulated_digest,
    free_port,
    make_deployment_from_settings,
    make_star_settings,
    read_metrics_lines,
    wait_until,
    write_settings,
)

pytestmark = pytest.mark.medium


def test_workers_wait_for_a_server_that_was_stopped_and_it_loses_no_round(tmp_path: Path) -> None:
    """Ctrl-C cancels the server. It saves a round for which no checkpoint was due."""
    federation_keys = {"rounds": 20, "quorum": 3, "checkpoint": str(tmp_path), "checkpoint_every": 1000, "resume": True}
    settings = make_star_settings(
        free_port(), honest=3, federation=federation_keys, aggregation={"aggregator": "centered_clipping(tau=0.1)"}
    )

    async def main() -> str:
        deployment = make_deployment_from_settings(settings)
        workers = [Worker(deployment, id) for id in range(3)]
        running = [asyncio.create_task(worker.run()) for worker in workers]
        first = Server(deployment)
        stopped = asyncio.create_task(first.run())
        while len(first.history) < 5:
            await asyncio.sleep(0.001)
        stopped.cancel()
        await asyncio.gather(stopped, return_exceptions=True)
        assert stopped.cancelled()
        async with asyncio.timeout(300):
            for worker in workers:
                assert await worker._wait_until(lambda worker=worker: not worker.network.lines, None)
                assert worker._patience is not None
                assert worker._patience.when() - asyncio.get_running_loop().time() > 3600  # not 20 s
        second = Server(deployment)
        assert 5 <= second.next == first.next < 20
        async with asyncio.timeout(300):
            await second.run()
            outcomes = await asyncio.gather(*running)
        assert {outcome.digest for outcome in outcomes} == {second.model.digest()}
        return second.model.digest()

    digest = asyncio.run(main())
    settings["federation"] |= {"checkpoint": None, "checkpoint_every": 1, "resume": False}
    assert digest == compute_simulated_digest(settings)


def test_an_error_of_the_server_leaves_its_workers_waiting() -> None:
    async def main() -> None:
        deployment = make_deployment_from_settings(make_star_settings(free_port(), honest=3))
        running = [asyncio.create_task(Worker(deployment, id).run()) for id in range(3)]

        def raise_sink_error(report: Any) -> None:
            raise FederationError("a sink that fails")

        with pytest.raises(FederationError, match="a sink that fails"):
            await Server(deployment, sinks=[raise_sink_error]).run()
        async with asyncio.timeout(300):
            await Server(deployment).run()
            assert {outcome.rounds for outcome in await asyncio.gather(*running)} == {4}

    asyncio.run(main())


def test_exit_codes_tell_how_the_server_ended(tmp_path: Path) -> None:
    metrics = tmp_path / "rounds.jsonl"
    federation_keys = {
        "rounds": 100_000,
        "checkpoint": str(tmp_path / "kept"),
        "checkpoint_every": 10**6,
        "patience": 60.0,
    }
    settings = make_star_settings(
        free_port(), honest=3, federation=federation_keys, metrics={"file": str(metrics), "every": 1000}
    )
    config, deployment = write_settings(settings, tmp_path / "nodes.json"), make_deployment_from_settings(settings)

    async def run_workers() -> list[Any]:
        return await asyncio.gather(*(Worker(deployment, id).run() for id in range(3)))

    outcomes: list[Any] = []
    working = threading.Thread(target=lambda: outcomes.extend(asyncio.run(run_workers())), daemon=True)
    working.start()
    server = ("node", config, "--id", "server")
    result = invoke_cli_with_signal(*server, when=lambda: len(read_metrics_lines(metrics)) > 3, signals=signal.SIGTERM)
    assert (result.exit_code, "start this node again" in result.output) == (75, True), result.output
    done = len(read_metrics_lines(metrics))
    assert f" error [server] stopped after {done} of 100000 rounds" in result.output
    line = r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d[+-]\d{4} (info|warning|error) \[server\] .+"
    assert all(re.fullmatch(line, log_line) for log_line in result.output.splitlines())
    assert datetime.fromisoformat(read_metrics_lines(metrics)[-1]["time"]).tzinfo
    result = invoke_cli_with_signal(
        *server, "--resume", when=lambda: len(read_metrics_lines(metrics)) > done + 3, signals=signal.SIGINT
    )
    assert result.exit_code == 130, result.output
    assert f"{done} rounds are done" in result.output
    last = f"federation.rounds={len(read_metrics_lines(metrics)) + 3}"
    result = CliRunner().invoke(group, ["node", str(config), "--id", "server", "--resume", "--set", last])
    assert result.exit_code == 0, result.output
    working.join(300)
    assert len({outcome.digest for outcome in outcomes}) == 1
    numbers = [report["round"] for report in read_metrics_lines(metrics)]
    assert numbers == sorted({*numbers})
    assert len({*range(numbers[-1])} - {*numbers}) <= 1  # Ctrl-C may come between a step and its report


def test_sigterm_ends_a_run_in_one_process_after_a_round_and_saves_it(tmp_path: Path) -> None:
    metrics, checkpoint_folder = tmp_path / "rounds.jsonl", tmp_path / "kept"
    federation_keys = {"rounds": 100_000, "checkpoint": str(checkpoint_folder), "checkpoint_every": 10**6}
    config = write_settings(
        make_star_settings(9000, federation=federation_keys, metrics={"file": str(metrics)}), tmp_path / "run.json"
    )
    result = invoke_cli_with_signal(
        "run", config, when=lambda: len(read_metrics_lines(metrics)) > 3, signals=signal.SIGTERM
    )
    assert (result.exit_code, "continue with --resume" in result.output) == (75, True), result.output
    done = len(read_metrics_lines(metrics))
    result = CliRunner().invoke(group, ["run", str(config), "--resume", "--set", f"federation.rounds={done + 1}"])
    assert f"{done} rounds are done" in result.output


def test_a_server_that_is_started_twice_leaves_the_metrics_of_the_first(tmp_path: Path) -> None:
    metrics = tmp_path / "rounds.jsonl"
    metrics.write_text('{"round": 0}\n')
    settings = make_star_settings(free_port(), metrics={"file": str(metrics)})
    config = write_settings(settings, tmp_path / "nodes.json")

    async def main() -> None:
        first = Server(make_deployment_from_settings(settings))
        async with first.network:
            second = await asyncio.to_thread(CliRunner().invoke, group, ["node", str(config), "--id", "server"])
        assert second.exit_code == 2
        assert "cannot listen at" in second.output
        assert metrics.read_text() == '{"round": 0}\n'

    asyncio.run(main())


def test_a_full_disk_costs_checkpoints_and_no_run(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    checkpoint_folder, model = tmp_path / "kept", tmp_path / "model.safetensors"
    federation_keys = {"rounds": 4, "checkpoint": str(checkpoint_folder)}
    config = str(write_settings(make_star_settings(9000, federation=federation_keys), tmp_path / "run.json"))
    real_fsync = os.fsync

    def raise_disk_full(number: int) -> None:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    monkeypatch.setattr(os, "fsync", raise_disk_full)
    result = CliRunner().invoke(group, ["run", config])
    assert (result.exit_code, "4 rounds" in result.output) == (0, True), result.output
    assert len(re.findall(r"No space left.*training continues", caplog.text)) == 1
    result = CliRunner().invoke(group, ["run", config, "--set", f"model.file={model}"])  # the result itself is lost
    assert (result.exit_code, "4 rounds" in result.output) == (1, True), result.output
    assert re.search(rf"no model .*{re.escape(str(model))}: .*No space left", result.output)
    monkeypatch.setattr(os, "fsync", real_fsync)
    assert CliRunner().invoke(group, ["run", config, "--set", f"model.file={model}"]).exit_code == 0
    assert model.exists()


def test_an_unwritable_checkpoint_folder_fails_before_the_first_round(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    federation_keys = {"checkpoint": str(tmp_path / "file" / "kept")}
    result = CliRunner().invoke(
        group, ["run", str(write_settings(make_star_settings(9000, federation=federation_keys), tmp_path / "run.json"))]
    )
    assert (result.exit_code, "may write to" in result.output) == (2, True), result.output


class LastStepDisconnectingServer(Server):
    """A server that loses one worker when it sends the last step."""

    async def step(self, vector: Any) -> None:
        await super().step(vector)
        if self.next == self.deployment.total:
            self.network.disconnect(2, "cut off")


def test_a_worker_that_is_cut_off_in_the_last_round_hears_of_the_end() -> None:
    async def main() -> None:
        deployment, lines = make_deployment_from_settings(make_star_settings(free_port(), honest=3)), list[str]()
        server, workers = (
            LastStepDisconnectingServer(deployment, say=lines.append),
            [Worker(deployment, id) for id in range(3)],
        )
        dial = workers[2].network.hub.dial

        async def dial_once_the_server_waits(*args: Any, **kwargs: Any) -> Any:
            await wait_until(lambda: server.next < 4 or any("waiting up to" in line for line in lines))
            return await dial(*args, **kwargs)

        workers[2].network.hub.dial = dial_once_the_server_waits
        running = [asyncio.create_task(worker.run()) for worker in workers]
        async with asyncio.timeout(300):
            outcome = await server.run()
            assert {(outcome.rounds, outcome.digest) for outcome in await asyncio.gather(*running)} == {
                (4, outcome.digest)
            }
        assert any("all rounds are done" in line and line.endswith("to tell 2") for line in lines)

    asyncio.run(main())


def test_a_worker_whose_server_is_gone_in_the_last_round_gives_up_soon(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(worker_process, "LAST_ROUND_TIMEOUT_S", 0.1)

    async def main() -> None:
        port = free_port()
        deployment, short_patience = (
            make_deployment_from_settings(make_star_settings(port, federation={"quorum": 3, "patience": seconds}))
            for seconds in (300, 0.05)
        )
        workers = [Worker(deployment, id) for id in range(3)]

        def stop_listening(report: Any) -> None:
            """Do so once all workers are linked."""
            server.network.hub._server.close()
            workers[2].common = short_patience.run

        server = LastStepDisconnectingServer(deployment, sinks=[stop_listening])
        running = [asyncio.create_task(role.run()) for role in (*workers, server)]
        async with asyncio.timeout(300):
            with pytest.raises(CutShort, match=r"0.1 s.*round 4, the last"):
                await running[2]
            server.leave()
            await asyncio.gather(*running, return_exceptions=True)

    asyncio.run(main())
