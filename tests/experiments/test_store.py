"""The database of a sweep: locks, full disks, interrupts, and invalid files."""

import asyncio
import re
import sqlite3
import threading
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

from byzflow.actors.pool import ActorPool
from byzflow.cli import group
from byzflow.common.files import formats
from byzflow.errors import DataError
from byzflow.experiments import store, trainer
from byzflow.experiments.plan import read_plan
from byzflow.experiments.store import Result, Store

SWEEP = """
[federation]
rounds = 1
[nodes]
count = 3
[data]
name = "synthetic"
train = 60
test = 20
[model]
name = "softmax"
[sweep.each]
"aggregation.aggregator" = ["mean", "median"]
[sweep.mean]
"federation.seed" = [0, 1]
"""
ONE_ROUND, TWO_ROUNDS = Result([(1, "accuracy", 0.5)], 1.0), Result([(1, "accuracy", 0.25), (2, "accuracy", 0.75)], 2.0)


@pytest.fixture(autouse=True)
def zero_lock_timeouts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(store, "BUSY_TIMEOUT_S", 0.0)


@pytest.fixture
def sweep_file(tmp_path: Path) -> Path:
    path = tmp_path / "small.toml"
    path.write_text(SWEEP)
    return path


def invoke_cli(*arguments: object) -> Any:
    return CliRunner().invoke(group, list(map(str, arguments)))


@contextmanager
def lock_database(path: Path) -> Iterator[None]:
    """As another program leaves it in the middle of a change."""
    with closing(sqlite3.connect(path)) as other:
        other.execute("BEGIN EXCLUSIVE")
        yield


def test_a_lock_is_reported_with_the_next_step(sweep_file: Path) -> None:
    path = sweep_file.with_suffix(".db")
    Store(path).add([("a", {}, ONE_ROUND)])
    with lock_database(path):
        for command in ("sweep", "report"):
            result = invoke_cli(command, sweep_file)
            assert result.exit_code == 2
            last = result.stderr.splitlines()[-1]
            assert last.startswith(f"byzflow: {path}: database is locked: close")


def test_a_lock_that_ends_is_waited_for(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(store, "BUSY_TIMEOUT_S", 300.0)
    path, notes = tmp_path / "a.db", list[str]()
    with Store(path, notes.append) as run_store:
        run_store.add([("a", {}, ONE_ROUND)])
        other = sqlite3.connect(path, check_same_thread=False)
        other.execute("BEGIN EXCLUSIVE")
        unlock = threading.Timer(0.2, other.close)  # SQLite does not tell that it waits
        unlock.start()
        run_store.add([("b", {}, ONE_ROUND)])
        unlock.join()
        assert run_store.ids() == ["a", "b"]
    assert not notes


def test_a_lock_that_stays_is_waited_for_once(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(store, "BUSY_TIMEOUT_S", 0.01)
    path = tmp_path / "a.db"
    with Store(path, lambda note: None) as run_store, lock_database(path):
        run_store.add([("a", {}, ONE_ROUND)])
        assert run_store._db.execute("PRAGMA busy_timeout").fetchone() == (0,)
    assert Store(path).ids() == ["a"]


@pytest.mark.parametrize("fault", ["locked", "full"])
def test_finished_runs_wait_beside_a_file_that_cannot_be_written(tmp_path: Path, fault: str) -> None:
    path, notes = tmp_path / "a.db", list[str]()
    Store(path).add([("a", {"x": 1}, ONE_ROUND)])
    with Store(path, notes.append) as run_store:
        if fault == "locked":
            with lock_database(path):
                run_store.add([("a", {"x": 2}, TWO_ROUNDS), ("b", {}, ONE_ROUND)])
                run_store.add([("c", {}, ONE_ROUND)])
        else:  # SQLite says the same as on a full disk
            page_count = run_store._db.execute("PRAGMA page_count").fetchone()[0]
            run_store._db.execute(f"PRAGMA max_page_count = {page_count}")
            run_store.add([(name, {"x": "x" * 10_000}, TWO_ROUNDS if name == "a" else ONE_ROUND) for name in "abc"])
            run_store._db.execute("PRAGMA max_page_count = 1000000")
        assert len(notes) == 1
        assert f"{path}.waiting " in notes[0]
        assert run_store.read_results() == {"a": TWO_ROUNDS, "b": ONE_ROUND, "c": ONE_ROUND}
    assert [entry.name for entry in tmp_path.iterdir()] == ["a.db"]
    assert Store(path).read_results() == {"a": TWO_ROUNDS, "b": ONE_ROUND, "c": ONE_ROUND}


@pytest.mark.medium
def test_a_sweep_whose_file_is_locked_trains_on_and_loses_nothing(
    sweep_file: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path, begin = sweep_file.with_suffix(".db"), Store.begin
    other = sqlite3.connect(path)

    def begin_and_lock(self: Store, runs: Any) -> None:
        begin(self, runs)
        other.execute("BEGIN EXCLUSIVE")

    monkeypatch.setattr(Store, "begin", begin_and_lock)
    options = "sweep", sweep_file, "--on", "thread:", "--jobs", 1
    first = invoke_cli(*options)
    assert first.exit_code == 0
    assert "start the same command again" in first.stderr
    other.close()
    monkeypatch.undo()
    assert "4 runs, 4 done" in invoke_cli(*options, "--check").stdout
    assert invoke_cli("report", sweep_file).stdout == first.stdout
    assert store.find_overflow_files(path)
    assert invoke_cli(*options).stdout == first.stdout
    assert not store.find_overflow_files(path)
    assert len(Store(path).read_results()) == 4


def test_a_full_drive_sends_runs_to_another_one(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    path, other, notes = tmp_path / "a.db", tmp_path / "byzflow-0x1", list[str]()
    other.mkdir()
    monkeypatch.setattr(store, "mkdtemp", lambda prefix: str(other))
    Store(path).add([("a", {}, ONE_ROUND)])
    Path(f"{path}.waiting").mkdir()  # nothing can be written there either
    run_store = Store(path, notes.append)
    with lock_database(path):
        run_store.add([("b", {}, ONE_ROUND)])
        run_store.close()
    moved = other / "a.db.waiting-0x1"
    assert re.search(f"{re.escape(str(moved))}: move.*{re.escape(str(path))}", notes[-1])
    Path(f"{path}.waiting").rmdir()
    moved.rename(tmp_path / moved.name)
    assert Store(path).read_results() == {"a": ONE_ROUND, "b": ONE_ROUND}


@pytest.mark.parametrize("change", ["CREATE TABLE notes (text)", None])
def test_other_files_hold_no_runs(tmp_path: Path, change: str | None) -> None:
    path = tmp_path / "a.db"
    if change is None:
        path.write_text("no database" * 100)
    else:
        with closing(sqlite3.connect(path)) as database:
            database.execute(change)
    before = path.read_bytes()
    with pytest.raises(DataError, match=r"a\.db.*no runs"):
        Store(path)
    assert path.read_bytes() == before


def test_a_newer_format_says_upgrade(sweep_file: Path) -> None:
    path = sweep_file.with_suffix(".db")
    Store(path).add([("a", {}, ONE_ROUND)])
    with closing(sqlite3.connect(path)) as database:
        database.execute(f"PRAGMA user_version = {formats.SWEEP + 1}")
    for command in ("sweep", "report"):
        pattern = rf"byzflow: {re.escape(str(path))} .*format {formats.SWEEP + 1}.* {formats.SWEEP}: upgrade.*\n"
        assert re.fullmatch(pattern, invoke_cli(command, sweep_file).stderr)


def test_a_result_that_comes_with_an_interrupt_is_stored(sweep_file: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The sweep is stopped in the moment in which the worker answers."""
    run, path = read_plan(str(sweep_file)).runs[0], sweep_file.with_suffix(".db")
    monkeypatch.setattr(trainer, "CANCEL_GRACE_S", 60.0)

    async def run_and_cancel_sweep() -> None:
        sweep_task = asyncio.current_task()

        async def cancel_and_return_result(*_: object) -> trainer.PlainResult:
            assert sweep_task is not None
            sweep_task.cancel()
            for _ in range(20):  # turns of the loop, in which the sweep learns of it
                await asyncio.sleep(0)
            return [(1, "accuracy", 0.5)], 1.0, ""

        monkeypatch.setattr(ActorPool, "run_subtask", cancel_and_return_result)
        with Store(path) as run_store:
            await trainer.run_sweep([run], run_store, "thread:", 1, lambda *_: None)

    with pytest.raises(asyncio.CancelledError):
        asyncio.run(run_and_cancel_sweep())
    assert Store(path).read_results() == {run.id: ONE_ROUND}


def mark_start_and_hang(settings: Any) -> None:
    """A run that hears no cancellation, as torch hears none."""
    Path(settings["federation"]["name"]).write_text("began")
    time.sleep(3600)


@pytest.mark.slow
def test_a_sweep_ends_while_its_workers_compute(
    tmp_path: Path, sweep_file: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    start_marker = tmp_path / "began"
    run = read_plan(str(sweep_file), [f"federation.name={start_marker}"]).runs[0]
    monkeypatch.setattr(trainer, "train", mark_start_and_hang)

    async def run_and_cancel_sweep() -> None:
        with Store(sweep_file.with_suffix(".db")) as run_store:
            sweep_task = asyncio.create_task(trainer.run_sweep([run], run_store, "process:", 1, lambda *_: None))
            while not start_marker.exists():
                await asyncio.sleep(0.01)
            sweep_task.cancel()
            await asyncio.gather(sweep_task, return_exceptions=True)
            assert sweep_task.cancelled()
            assert not run_store.read_results()

    asyncio.run(asyncio.wait_for(run_and_cancel_sweep(), 300))
