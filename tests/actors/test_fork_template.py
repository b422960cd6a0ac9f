"""A forked worker has the present settings of its owner, and draws its own random numbers."""

import asyncio
import os
import random
import signal
import socket
import sys
from functools import cache
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch

from byzflow.actors.process import ProcessBackend
from byzflow.actors.template import fork, start_template
from byzflow.errors import ActorError
from tests.forked import list_forks, list_templates

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="/proc tells the processes")


def call_on_new_workers(*functions: Any) -> list[Any]:
    """What each function returns on a new worker."""

    async def main() -> list[Any]:
        results = []
        for function in functions:
            worker = ProcessBackend()
            await worker.start("w")
            results.append(await worker.call(function))
            await worker.close()
        return results

    return asyncio.run(main())


@pytest.mark.slow
def test_a_worker_gets_the_current_environment_and_folder(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    call_on_new_workers(os.getpid)  # the template has started
    monkeypatch.setenv("BYZFLOW_OF_NOW", "yes")
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend("elsewhere")
    assert call_on_new_workers(lambda: os.environ["BYZFLOW_OF_NOW"], os.getcwd, lambda: sys.path[0]) == [
        "yes",
        str(tmp_path),
        "elsewhere",
    ]


@pytest.mark.slow
def test_an_environment_may_be_longer_than_a_message(monkeypatch: pytest.MonkeyPatch) -> None:
    for k in range(300):
        monkeypatch.setenv(f"BYZFLOW_LONG_{k}", "x" * 1000)
    assert call_on_new_workers(lambda: len(os.environ["BYZFLOW_LONG_299"])) == [1000]


@pytest.mark.slow
def test_workers_do_not_draw_the_same_numbers() -> None:
    def draw_random_numbers() -> tuple[float, ...]:
        return random.random(), np.random.rand(), torch.rand((), dtype=torch.float64).item()

    first_numbers, second_numbers = call_on_new_workers(draw_random_numbers, draw_random_numbers)
    assert not set(first_numbers) & set(second_numbers)


@pytest.mark.slow
def test_a_killed_template_is_replaced() -> None:
    call_on_new_workers(os.getpid)
    templates = list_templates()
    assert templates
    for pid in templates:
        os.kill(pid, signal.SIGKILL)
        _, status = os.waitpid(pid, 0)
        assert os.WIFSIGNALED(status)
    assert call_on_new_workers(os.getpid)
    assert not list_forks()


@pytest.mark.slow
def test_files_that_a_library_left_open_are_not_kept_open(monkeypatch: pytest.MonkeyPatch) -> None:
    reader, inheritable_end = socket.socketpair()
    inheritable_end.set_inheritable(True)
    start_template.cache_clear()
    call_on_new_workers(os.getpid)
    inheritable_end.close()
    reader.settimeout(300)
    assert reader.recv(1) == b""
    reader.close()


@pytest.mark.slow
def test_a_process_that_exits_at_once_reports_its_code() -> None:
    process, end = fork("builtins:exit", socket.SOCK_STREAM)
    assert process.wait_for_pid()
    assert process.wait() == process.poll() == 1
    process.kill()
    end.close()


@pytest.mark.slow
def test_a_template_that_cannot_load_is_an_error(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "executable", "/bin/false")
    start_template.cache_clear()
    with pytest.raises(ActorError, match=r"process.*not be started"):
        call_on_new_workers(os.getpid)
    start_template.cache_clear()
    gone, other = socket.socketpair()
    with gone, other:
        gone.shutdown(socket.SHUT_WR)  # as if it had ended before its first order
        monkeypatch.setattr("byzflow.actors.template.start_template", cache(lambda **environment: gone))
        with pytest.raises(ActorError, match=r"process.*not be started"):
            fork("os:getpid", socket.SOCK_STREAM)
