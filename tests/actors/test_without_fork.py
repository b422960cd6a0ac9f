"""Workers where processes neither fork nor share memory, as on macOS and Windows."""

import asyncio
import os
import pickle
import socket
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace
from typing import Any, Self
from unittest.mock import MagicMock

import pytest

from byzflow.actors import child_process
from byzflow.actors.remote import LinkBackend, LinkWorker, serve_link
from byzflow.errors import ActorError
from byzflow.experiments import trainer
from byzflow.experiments.plan import read_plan
from byzflow.experiments.store import Store
from byzflow.testing import check_backend
from byzflow.transport.link import Frame, Link
from byzflow.transport.objects import pickle_code, pickle_frame, unpickle_frame
from byzflow.transport.stream_link import StreamLink

# Names that conda's Python or macOS lack. Child processes import this file too.
REMOVE_LINUX_APIS = """
import os, select, socket
for name in ("pidfd_open", "memfd_create", "MFD_CLOEXEC", "sched_getaffinity", "eventfd"):
    if hasattr(os, name):
        delattr(os, name)
os.process_cpu_count = os.cpu_count
if hasattr(select, "epoll"):
    del select.epoll
pair = socket.socketpair
def socketpair(family=None, type=socket.SOCK_STREAM, proto=0):
    if type == socket.SOCK_SEQPACKET:
        raise OSError(93, "Protocol not supported")
    return pair(family, type, proto)
socket.socketpair = socketpair
"""
RUN_CONFIG = """
[federation]
rounds = 2
[nodes]
count = 5
byzantine = 1
[data]
name = "synthetic"
train = 200
test = 50
[model]
name = "softmax"
"""
SWEEP = f"""{RUN_CONFIG}
[sweep.each]
"aggregation.aggregator" = ["mean", "median"]
"""
PROGRAM = """
import asyncio, os
from click.testing import CliRunner
import torch
from byzflow.common import system
from byzflow.actors import resolve
from byzflow.actors.tcp import ActorServer
from byzflow.cli import group

assert not hasattr(os, "memfd_create") and not system.can_fork()

async def call_actor_server():
    async with ActorServer("tcp://127.0.0.1:0") as server:
        worker = resolve(server.url)
        await worker.start("w")
        print(await worker.call("byzflow.api:aggregate", ("median", torch.ones(3, 2))))
        await worker.close()

for command in (["doctor"], ["run", "run.toml"], ["sweep", "sweep.toml", "--jobs", "1"]):
    result = CliRunner().invoke(group, command)
    print(result.output, result.exit_code)
asyncio.run(call_actor_server())
"""


class StreamLinkBackend(LinkBackend):
    """A worker in this process, over a link that shares no memory."""

    scheme = "streamed"

    @classmethod
    def from_url(cls, url: str, **options: Any) -> Self:
        return cls()

    async def connect(self, name: str) -> Link:
        owner_socket, worker_socket = socket.socketpair()
        self.serving = asyncio.create_task(
            serve_link(await StreamLink.from_socket(worker_socket, "the owner"), LinkWorker(name))
        )
        return await StreamLink.from_socket(owner_socket, "the worker")


@pytest.mark.medium
def test_the_contract_holds_over_a_link_without_shared_memory() -> None:
    check_backend(StreamLinkBackend)


@pytest.mark.weekly
@pytest.mark.slow
def test_the_main_commands_run_without_the_names_that_other_systems_lack(tmp_path: Path) -> None:
    for name, text in (("sitecustomize.py", REMOVE_LINUX_APIS), ("run.toml", RUN_CONFIG), ("sweep.toml", SWEEP)):
        (tmp_path / name).write_text(text)
    environment = os.environ | {"PYTHONPATH": os.pathsep.join([str(tmp_path), *sys.path])}
    process = subprocess.run(
        [sys.executable, "-c", PROGRAM], cwd=tmp_path, env=environment, capture_output=True, text=True, timeout=900
    )
    assert process.returncode == 0, process.stderr
    assert "so does each other one" in process.stdout
    assert "2 rounds" in process.stdout
    assert "| median " in process.stdout
    assert "tensor([1., 1.])" in process.stdout
    assert "broken" not in process.stdout


def test_windows_shares_the_socket_with_the_interpreter_and_not_with_its_launcher(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    windows = SimpleNamespace(platform="win32", executable="venv/python.exe", _base_executable="base/python.exe")
    monkeypatch.setattr(child_process, "sys", windows)
    monkeypatch.setattr(subprocess, "Popen", popen := MagicMock())
    child_process._Spawned(MagicMock(), ["module:main"], {"A": "1"})
    assert popen.call_args.args[0][0] == "base/python.exe"
    assert popen.call_args.kwargs["env"] == {"A": "1", "__PYVENV_LAUNCHER__": "venv/python.exe"}


def test_a_function_of_a_notebook_may_use_the_modules_of_torch_backends() -> None:
    scope: dict[str, Any] = {}
    exec("import torch\ndef ask(): return torch.backends.cudnn.is_available(), torch.backends.mps.is_built()", scope)
    query_backends = scope["ask"]
    assert (
        pickle.loads(pickle_code(query_backends))()
        == unpickle_frame(*pickle_frame(Frame("call", 0, query_backends))).body()
        == query_backends()
    )


def test_a_sweep_goes_on_threads_where_no_process_starts(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    def raise_permission_error(*_: Any, **__: Any) -> None:
        raise PermissionError(1, "Operation not permitted")

    monkeypatch.setattr("byzflow.actors.process.start_child", raise_permission_error)
    (tmp_path / "sweep.toml").write_text(SWEEP)
    errors = []
    with Store(tmp_path / "sweep.db") as store:
        runs = read_plan(tmp_path / "sweep.toml").runs
        asyncio.run(trainer.run_sweep(runs, store, "process:", 1, lambda run, result: errors.append(result.error)))
        assert errors == ["", ""]
        with pytest.raises(ActorError):
            asyncio.run(trainer.run_sweep(runs, store, "tcp://nowhere", 1, lambda *_: None))
    assert "train on threads" in caplog.text
