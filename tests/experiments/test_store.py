"""The database of a sweep: locks, full disks, interrupts, and files that are none."""

from __future__ import annotations

import asyncio
import sqlite3
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

from byzflow.actors.pool import ActorPool
from byzflow.cli import group
from byzflow.common import formats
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
ONE, TWO = Result([(1, "accuracy", 0.5)], 1.0), Result([(1, "accuracy", 0.25), (2, "accuracy", 0.75)], 2.0)


@pytest.fixture(autouse=True)
def _quick(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(store, "RETRY_TIMEOUT_S", 0.0)
    monkeypatch.setattr(store, "BUSY_TIMEOUT_S", 0.0)


@pytest.fixture
def file(tmp_path: Path) -> Path:
    path = tmp_path / "small.toml"
    path.write_text(SWEEP)
    return path


def byzflow(*arguments: object) -> Any:
    return CliRunner().invoke(group, list(map(str, arguments)))


@contextmanager
def locked(path: Path) -> Iterator[None]:
    """As another program leaves it in the middle of a change."""
    with closing(sqlite3.connect(path)) as other:
        other.execute("BEGIN EXCLUSIVE")
        yield


def test_a_lock_is_reported_with_the_next_step(file: Path) -> None:
    path = file.with_suffix(".db")
    Store(path).add([("a", {}, ONE)])
    with locked(path):
        for command in ("sweep", "report"):
            found = byzflow(command, file)
            assert found.exit_code == 2
            last = found.stderr.splitlines()[-1]
            assert last.startswith(f"byzflow: {path}: database is locked: close the program that has it open")


def test_a_lock_that_ends_is_waited_for(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(store, "RETRY_TIMEOUT_S", 300.0)
    path, told = tmp_path / "a.db", list[str]()
    Store(path).add([("a", {}, ONE)])
    other = sqlite3.connect(path)
    other.execute("BEGIN EXCLUSIVE")

    def note(text: str) -> None:
        told.append(text)
        other.close()

    assert Store(path, note).read_results() == {"a": ONE}
    assert told == [f"{path}: database is locked: trying again for 300 seconds"]


@pytest.mark.parametrize("fault", ["locked", "full"])
def test_finished_runs_wait_beside_a_file_that_cannot_be_written(tmp_path: Path, fault: str) -> None:
    path, told = tmp_path / "a.db", list[str]()
    Store(path).add([("a", {"x": 1}, ONE)])
    with Store(path, told.append) as kept:
        if fault == "locked":
            with locked(path):
                kept.add([("a", {"x": 2}, TWO), ("b", {}, ONE)])
                kept.add([("c", {}, ONE)])
        else:  # SQLite says the same as on a full disk
            most = kept._db.execute("PRAGMA page_count").fetchone()[0]
            kept._db.execute(f"PRAGMA max_page_count = {most}")
            kept.add([(name, {"x": "x" * 10_000}, TWO if name == "a" else ONE) for name in "abc"])
            kept._db.execute("PRAGMA max_page_count = 1000000")
        assert len(told) == 1
        assert told[0].endswith(f"finished runs go to {path}.waiting for now")
        assert kept.read_results() == {"a": TWO, "b": ONE, "c": ONE}
    assert [each.name for each in tmp_path.iterdir()] == ["a.db"]
    assert Store(path).read_results() == {"a": TWO, "b": ONE, "c": ONE}


def test_a_sweep_whose_file_is_locked_trains_on_and_loses_nothing(file: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    path, begin = file.with_suffix(".db"), Store.begin
    other = sqlite3.connect(path)

    def begin_and_lock(self: Store, runs: Any) -> None:
        begin(self, runs)
        other.execute("BEGIN EXCLUSIVE")

    monkeypatch.setattr(Store, "begin", begin_and_lock)
    options = "sweep", file, "--on", "thread:", "--jobs", 1
    first = byzflow(*options)
    assert first.exit_code == 0
    assert "start the same command again" in first.stderr
    other.close()
    monkeypatch.undo()
    assert "4 runs, 4 done" in byzflow(*options, "--check").stdout
    assert byzflow("report", file).stdout == first.stdout
    assert store.find_overflow_files(path)
    assert byzflow(*options).stdout == first.stdout
    assert not store.find_overflow_files(path)
    assert len(Store(path).read_results()) == 4


def test_a_full_drive_sends_runs_to_another_one(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    path, other, told = tmp_path / "a.db", tmp_path / "byzflow-0x1", list[str]()
    other.mkdir()
    monkeypatch.setattr(store, "mkdtemp", lambda prefix: str(other))
    Store(path).add([("a", {}, ONE)])
    Path(f"{path}.waiting").mkdir()  # nothing can be written there either
    kept = Store(path, told.append)
    with locked(path):
        kept.add([("b", {}, ONE)])
        kept.close()
    moved = other / "a.db.waiting-0x1"
    assert f"in {moved}: move that file beside {path}, and start the same command again" in told[-1]
    Path(f"{path}.waiting").rmdir()
    moved.rename(tmp_path / moved.name)
    assert Store(path).read_results() == {"a": ONE, "b": ONE}


@pytest.mark.parametrize("change", ["CREATE TABLE notes (text)", None])
def test_other_files_hold_no_runs(tmp_path: Path, change: str | None) -> None:
    path = tmp_path / "a.db"
    if change is None:
        path.write_text("no database" * 100)
    else:
        with closing(sqlite3.connect(path)) as database:
            database.execute(change)
    before = path.read_bytes()
    with pytest.raises(DataError, match=r"a\.db holds no runs of byzflow"):
        Store(path)
    assert path.read_bytes() == before


def test_a_newer_format_says_upgrade(file: Path) -> None:
    path = file.with_suffix(".db")
    Store(path).add([("a", {}, ONE)])
    with closing(sqlite3.connect(path)) as database:
        database.execute(f"PRAGMA user_version = {formats.SWEEP + 1}")
    for command in ("sweep", "report"):
        told = f"{path} has format {formats.SWEEP + 1}, and this byzflow reads formats up to {formats.SWEEP}"
        assert byzflow(command, file).stderr == f"byzflow: {told}: upgrade byzflow\n"


def test_a_result_that_comes_with_an_interrupt_is_stored(file: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The sweep is stopped in the moment in which the worker answers."""
    run, path = read_plan(str(file)).runs[0], file.with_suffix(".db")
    monkeypatch.setattr(trainer, "CANCEL_GRACE_S", 60.0)

    async def sweep() -> None:
        stopped = asyncio.current_task()

        async def answer(*_: object) -> list[Any]:
            assert stopped is not None
            stopped.cancel()
            for _ in range(20):  # turns of the loop, in which the sweep learns of it
                await asyncio.sleep(0)
            return [([(1, "accuracy", 0.5)], 1.0, "")]

        monkeypatch.setattr(ActorPool, "run_subtask", answer)
        with Store(path) as kept:
            await trainer.run_sweep([run], kept, "thread:", 1, lambda *_: None)

    with pytest.raises(asyncio.CancelledError):
        asyncio.run(sweep())
    assert Store(path).read_results() == {run.id: ONE}


def computes(configs: Any, alone: bool) -> None:
    """A run that hears no cancellation, as torch hears none."""
    Path(configs[0]["federation"]["name"]).write_text("began")
    time.sleep(3600)


@pytest.mark.slow
def test_a_sweep_ends_while_its_workers_compute(tmp_path: Path, file: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    began = tmp_path / "began"
    run = read_plan(str(file), [f"federation.name={began}"]).runs[0]
    monkeypatch.setattr(trainer, "train", computes)

    async def sweep() -> None:
        with Store(file.with_suffix(".db")) as kept:
            sweeping = asyncio.create_task(trainer.run_sweep([run], kept, "process:", 1, lambda *_: None))
            while not began.exists():
                await asyncio.sleep(0.01)
            sweeping.cancel()
            await asyncio.gather(sweeping, return_exceptions=True)
            assert sweeping.cancelled()
            assert not kept.read_results()

    asyncio.run(asyncio.wait_for(sweep(), 300))
