"""An error of a worker says where it happened."""

import asyncio
import copyreg
import json
import os
import pickle
import signal
import subprocess
import sys
import threading
import traceback
from dataclasses import dataclass
from importlib import import_module

import pytest

from byzflow.actors import ActorPool, ActorPoolConfig, SubTask
from byzflow.actors.tcp import ActorServer
from byzflow.errors import NotEnoughSenders, RemoteError, UnknownOperator, WorkerDied
from byzflow.graph import CallableOp, run_operator
from byzflow.transport.link import Frame
from byzflow.transport.objects import pickle_frame, unpickle_frame


def look_up_label(row):
    return row["label"]


def raise_with_cause(text="a bad row"):
    try:
        look_up_label({})
    except KeyError as error:
        raise ValueError(text) from error


def raise_with_context():
    try:
        look_up_label({})
    except KeyError:
        raise ValueError("a bad row")  # noqa: B904


def format_traceback(error):
    return "".join(traceback.format_exception(error))


@pytest.mark.parametrize("kind", ["thread:", pytest.param("process:", marks=pytest.mark.slow)])
def test_errors_keep_their_traceback_and_cause(kind):
    async def main():
        async with ActorPool(ActorPoolConfig(kind)) as pool:
            for fn, link in [(raise_with_cause, "__cause__"), (raise_with_context, "__context__")]:
                for call in (
                    pool.run_subtask(SubTask(fn)),
                    pool.run_many([SubTask(fn)]),
                    run_operator(CallableOp(fn, on_pool=True), {}, pool=pool),
                    run_operator(fn, {}),
                ):
                    with pytest.raises(ValueError, match="a bad row") as caught:
                        await call
                    assert type(getattr(caught.value, link)) is KeyError
                    assert traceback.extract_tb(caught.value.__traceback__)[-1].name == fn.__name__
                    assert 'in look_up_label\n    return row["label"]' in format_traceback(caught.value)

    asyncio.run(main())


class Reworded(Exception):
    def __init__(self, name):
        super().__init__(f"{name} is missing")
        self.name = name


class TwoArguments(OSError):
    def __init__(self, first, second):
        super().__init__(f"{first} and {second}")
        self.lock = threading.Lock()


class DescribesItsLock(TwoArguments):
    def __str__(self):
        return f"locked: {self.lock.locked()}"


@dataclass(frozen=True)
class Frozen(Exception):
    code: int


class DiskFull(OSError):
    def __init__(self, path):
        super().__init__(f"no room for {path}")
        self.errno = 28


class LockedFile(FileNotFoundError):
    def __init__(self, *args):
        super().__init__(*args)
        self.lock = threading.Lock()


class Registered(Exception):
    def __init__(self, name, code):
        super().__init__(f"{name} has used {code}")
        self.name, self.code = name, code


copyreg.pickle(Registered, lambda error: (Registered, (error.name, error.code)))


def send_error(error):
    return unpickle_frame(*pickle_frame(Frame("error", 1, error))).body


@pytest.mark.parametrize(
    "error",
    [
        Reworded("label"),
        TwoArguments(1, 2),
        DescribesItsLock(1, 2),
        Frozen(3),
        DiskFull("a.csv"),
        LockedFile(2, "no such file", "a.csv"),
        Registered("north", 7),
        ValueError(threading.Lock()),
        FileNotFoundError(2, "no such file", "a.csv"),
        ImportError("no module", name="a"),
        UnicodeDecodeError("utf-8", b"\xff", 0, 1, "invalid"),
        json.JSONDecodeError("invalid", "{", 1),
        subprocess.CalledProcessError(returncode=1, cmd="convert"),
        NotEnoughSenders("krum", 5, 3),
        UnknownOperator("kram", ["krum"]),
        ExceptionGroup("many", [TwoArguments(1, 2)]),
    ],
    ids=lambda error: type(error).__name__,
)
def test_errors_keep_their_type_message_and_attributes(error):
    copy = send_error(error)
    assert isinstance(copy, type(error))
    assert (type(copy).__name__, str(copy)) == (type(error).__name__, str(error))
    for name in ("name", "code", "errno", "filename", "returncode", "needed"):
        assert getattr(copy, name, None) == getattr(error, name, None)


def test_a_circle_of_causes_and_an_unknown_class_cost_no_error(tmp_path, monkeypatch):
    first, second = ValueError("first"), KeyError("second")
    first.__cause__, second.__cause__ = second, first
    assert type(send_error(first).__cause__) is KeyError
    (tmp_path / "only_on_worker.py").write_text("class Hidden(Exception): ...")
    with monkeypatch.context() as patch:
        patch.syspath_prepend(tmp_path)
        first.__cause__ = import_module("only_on_worker").Hidden("deep")
        pickled = pickle_frame(Frame("error", 1, first))
        pickled_alone = pickle_frame(Frame("error", 1, first.__cause__))
    del sys.modules["only_on_worker"]
    for error in (unpickle_frame(*pickled).body.__cause__, unpickle_frame(*pickled_alone).body):
        assert (type(error), str(error)) == (RemoteError, "Hidden: deep")


def test_an_error_without_a_usable_constructor_is_a_remote_error_and_can_be_pickled():
    error = pickle.loads(pickle.dumps(send_error(TwoArguments(1, 2))))
    assert isinstance(error, RemoteError)
    assert isinstance(error, TwoArguments)
    assert str(error) == "1 and 2"


def test_an_error_that_was_raised_from_its_own_group_is_sent_in_few_bytes():
    member = ValueError("member")
    member.__cause__ = group = ExceptionGroup("group", [member])
    assert len(pickle_frame(Frame("error", 1, member))[0]) < 2000
    group.__cause__ = member  # two circles
    assert type(send_error(member).__cause__) is ExceptionGroup


def print_and_die(code):
    print("my last words")
    if code < 0:
        os.kill(os.getpid(), -code)
        threading.Event().wait()
    os._exit(code)


@pytest.mark.slow
@pytest.mark.skipif(sys.platform == "win32", reason="Windows has no signals")
@pytest.mark.parametrize(("code", "text"), [(7, "exit code 7"), (-9, "signal 9, SIGKILL"), (-15, "SIGTERM")])
def test_a_dead_worker_leaves_its_exit_code_and_output(code, text, capfd):
    async def main():
        async with ActorPool(ActorPoolConfig("process:")) as pool:
            with pytest.raises(WorkerDied, match=text):
                await pool.run_subtask(SubTask(print_and_die, (code,)))
            backend = pool.workers["process-0"].backend
            os.kill(backend.pid, signal.SIGKILL)
            backend._process.wait()  # the event loop has not noticed it yet
            with pytest.raises(WorkerDied, match="SIGKILL"):
                await backend.call(abs, (1,))

    asyncio.run(main())
    assert "my last words" in capfd.readouterr().out


@pytest.mark.slow
def test_an_actor_server_logs_the_traceback_and_sends_none(capfd):
    async def main():
        async with (
            ActorServer("tcp://127.0.0.1:0", allow=[raise_with_cause], data_folders=[]) as server,
            ActorPool(ActorPoolConfig(server.url)) as pool,
        ):
            with pytest.raises(ValueError, match="bad") as caught:
                await pool.run_subtask(SubTask(raise_with_cause, ("bad\x1b[2J\nline",)))
        assert "look_up_label" not in format_traceback(caught.value)

    asyncio.run(main())
    log = capfd.readouterr().err
    assert "look_up_label" in log
    assert "bad?[2J\n  line" in log
