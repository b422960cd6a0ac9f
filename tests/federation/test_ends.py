"""How a node's process ends: what the others do then, and its exit code."""

from __future__ import annotations

import asyncio
import errno
import os
import re
import signal
import threading
from collections.abc import Callable
from datetime import datetime
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner, Result

from byzflow.cli import group
from byzflow.errors import CutShort, FederationError
from byzflow.federation.processes import worker_process
from byzflow.federation.processes.process_roles import Server, Worker
from tests.federation.remote_runs import eventually, free_port, in_one_process, nodes, rounds_in, setup, until, write


def test_workers_wait_for_a_server_that_was_stopped_and_it_loses_no_round(tmp_path: Path) -> None:
    """Ctrl-C cancels the server. It saves a round for which no checkpoint was due."""
    given = {"rounds": 20, "quorum": 3, "checkpoint": str(tmp_path), "checkpoint_every": 1000, "resume": True}
    plain = nodes(free_port(), honest=3, federation=given, aggregation={"aggregator": "centered_clipping(tau=0.1)"})

    async def main() -> str:
        made = setup(plain)
        workers = [Worker(made, id) for id in range(3)]
        running = [asyncio.create_task(each.run()) for each in workers]
        first = Server(made)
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
        second = Server(made)
        assert 5 <= second.next == first.next < 20
        async with asyncio.timeout(300):
            await second.run()
            outcomes = await asyncio.gather(*running)
        assert {each.digest for each in outcomes} == {second.model.digest()}
        return second.model.digest()

    digest = asyncio.run(main())
    plain["federation"] |= {"checkpoint": None, "checkpoint_every": 1, "resume": False}
    assert digest == in_one_process(plain)


def test_an_error_of_the_server_leaves_its_workers_waiting() -> None:
    async def main() -> None:
        made = setup(nodes(free_port(), honest=3))
        running = [asyncio.create_task(Worker(made, id).run()) for id in range(3)]

        def full(report: Any) -> None:
            raise FederationError("a sink that fails")

        with pytest.raises(FederationError, match="a sink that fails"):
            await Server(made, sinks=[full]).run()
        async with asyncio.timeout(300):
            await Server(made).run()
            assert {each.rounds for each in await asyncio.gather(*running)} == {4}

    asyncio.run(main())


def started(*command: Any, when: Callable[[], Any], signals: int) -> Result:
    """A command in this process, to which a thread sends a signal at some time."""

    ended = threading.Event()

    def send() -> None:
        until(lambda: when() or ended.is_set())
        if not ended.is_set():
            os.kill(os.getpid(), signals)

    sending = threading.Thread(target=send, daemon=True)
    sending.start()
    try:
        return CliRunner().invoke(group, list(map(str, command)))
    finally:
        ended.set()
        sending.join()


def test_exit_codes_tell_how_the_server_ended(tmp_path: Path) -> None:
    metrics = tmp_path / "rounds.jsonl"
    given = {"rounds": 100_000, "checkpoint": str(tmp_path / "kept"), "checkpoint_every": 10**6, "patience": 60.0}
    plain = nodes(free_port(), honest=3, federation=given, metrics={"file": str(metrics), "every": 1000})
    config, made = write(plain, tmp_path / "nodes.json"), setup(plain)

    async def work() -> list[Any]:
        return await asyncio.gather(*(Worker(made, id).run() for id in range(3)))

    outcomes: list[Any] = []
    working = threading.Thread(target=lambda: outcomes.extend(asyncio.run(work())), daemon=True)
    working.start()
    server = ("node", config, "--id", "server")
    ended = started(*server, when=lambda: len(rounds_in(metrics)) > 3, signals=signal.SIGTERM)
    assert (ended.exit_code, "start this node again" in ended.output) == (75, True), ended.output
    done = len(rounds_in(metrics))
    assert f" error [server] stopped after {done} of 100000 rounds" in ended.output
    line = r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d[+-]\d{4} (info|warning|error) \[server\] .+"
    assert all(re.fullmatch(line, each) for each in ended.output.splitlines())
    assert datetime.fromisoformat(rounds_in(metrics)[-1]["time"]).tzinfo
    ended = started(*server, "--resume", when=lambda: len(rounds_in(metrics)) > done + 3, signals=signal.SIGINT)
    assert ended.exit_code == 130, ended.output
    assert f"{done} rounds are done" in ended.output
    last = f"federation.rounds={len(rounds_in(metrics)) + 3}"
    ended = CliRunner().invoke(group, ["node", str(config), "--id", "server", "--resume", "--set", last])
    assert ended.exit_code == 0, ended.output
    working.join(300)
    assert len({each.digest for each in outcomes}) == 1
    numbers = [each["round"] for each in rounds_in(metrics)]
    assert numbers == sorted({*numbers})
    assert len({*range(numbers[-1])} - {*numbers}) <= 1  # Ctrl-C may come between a step and its report


def test_sigterm_ends_a_run_in_one_process_after_a_round_and_saves_it(tmp_path: Path) -> None:
    metrics, kept = tmp_path / "rounds.jsonl", tmp_path / "kept"
    given = {"rounds": 100_000, "checkpoint": str(kept), "checkpoint_every": 10**6}
    config = write(nodes(9000, federation=given, metrics={"file": str(metrics)}), tmp_path / "run.json")
    ended = started("run", config, when=lambda: len(rounds_in(metrics)) > 3, signals=signal.SIGTERM)
    assert (ended.exit_code, "continue with --resume" in ended.output) == (75, True), ended.output
    done = len(rounds_in(metrics))
    ended = CliRunner().invoke(group, ["run", str(config), "--resume", "--set", f"federation.rounds={done + 1}"])
    assert f"{done} rounds are done" in ended.output


def test_a_server_that_is_started_twice_leaves_the_metrics_of_the_first(tmp_path: Path) -> None:
    metrics = tmp_path / "rounds.jsonl"
    metrics.write_text('{"round": 0}\n')
    plain = nodes(free_port(), metrics={"file": str(metrics)})
    config = write(plain, tmp_path / "nodes.json")

    async def main() -> None:
        first = Server(setup(plain))
        async with first.network:
            second = await asyncio.to_thread(CliRunner().invoke, group, ["node", str(config), "--id", "server"])
        assert second.exit_code == 2
        assert "cannot listen at" in second.output
        assert metrics.read_text() == '{"round": 0}\n'

    asyncio.run(main())


def test_a_full_disk_costs_checkpoints_and_no_run(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    kept, model = tmp_path / "kept", tmp_path / "model.safetensors"
    given = {"rounds": 4, "checkpoint": str(kept)}
    config = str(write(nodes(9000, federation=given), tmp_path / "run.json"))
    whole = os.fsync

    def full(number: int) -> None:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    monkeypatch.setattr(os, "fsync", full)
    ended = CliRunner().invoke(group, ["run", config])
    assert (ended.exit_code, "4 rounds" in ended.output) == (0, True), ended.output
    assert caplog.text.count("No space left on device; the one before it still counts; training continues") == 1
    ended = CliRunner().invoke(group, ["run", config, "--set", f"model.file={model}"])  # the result itself is lost
    assert (ended.exit_code, "4 rounds" in ended.output) == (1, True), ended.output
    assert f"no model was written to {model}: [Errno 28] No space left on device" in ended.output
    monkeypatch.setattr(os, "fsync", whole)
    assert CliRunner().invoke(group, ["run", config, "--set", f"model.file={model}"]).exit_code == 0
    assert model.exists()


def test_an_unwritable_checkpoint_folder_fails_before_the_first_round(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    given = {"checkpoint": str(tmp_path / "file" / "kept")}
    ended = CliRunner().invoke(group, ["run", str(write(nodes(9000, federation=given), tmp_path / "run.json"))])
    assert (ended.exit_code, "a folder that you may write to" in ended.output) == (2, True), ended.output


class CutsOff(Server):
    """A server that loses one worker when it sends the last step."""

    async def step(self, vector: Any) -> None:
        await super().step(vector)
        if self.next == self.deployment.total:
            self.network.disconnect(2, "cut off")


def test_a_worker_that_is_cut_off_in_the_last_round_hears_of_the_end() -> None:
    async def main() -> None:
        made, lines = setup(nodes(free_port(), honest=3)), list[str]()
        server, workers = CutsOff(made, say=lines.append), [Worker(made, id) for id in range(3)]
        dial = workers[2].network.hub.dial

        async def dial_once_the_server_waits(*args: Any, **kwargs: Any) -> Any:
            await eventually(lambda: server.next < 4 or any("waiting up to" in line for line in lines))
            return await dial(*args, **kwargs)

        workers[2].network.hub.dial = dial_once_the_server_waits
        running = [asyncio.create_task(worker.run()) for worker in workers]
        async with asyncio.timeout(300):
            outcome = await server.run()
            assert {(each.rounds, each.digest) for each in await asyncio.gather(*running)} == {(4, outcome.digest)}
        assert any("all rounds are done; waiting up to" in line and line.endswith("to tell 2") for line in lines)

    asyncio.run(main())


def test_a_worker_whose_server_is_gone_in_the_last_round_gives_up_soon(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(worker_process, "LAST_ROUND_TIMEOUT_S", 0.1)

    async def main() -> None:
        port = free_port()
        made, hasty = (setup(nodes(port, federation={"quorum": 3, "patience": seconds})) for seconds in (300, 0.05))
        workers = [Worker(made, id) for id in range(3)]

        def stop_listening(report: Any) -> None:
            """Do so once all workers are linked."""
            server.network.hub._server.close()
            workers[2].common = hasty.run

        server = CutsOff(made, sinks=[stop_listening])
        running = [asyncio.create_task(each.run()) for each in (*workers, server)]
        async with asyncio.timeout(300):
            with pytest.raises(CutShort, match=r"for 0.1 s: it was in round 4, the last one, so the run is probably"):
                await running[2]
            server.leave()
            await asyncio.gather(*running, return_exceptions=True)

    asyncio.run(main())
