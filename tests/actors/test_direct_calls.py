"""A repeated call goes straight to the thread of an idle process worker, and behaves as the first one."""

import asyncio
import os
import sys
import threading
import time
import traceback
from importlib import import_module
from pathlib import Path

import pytest
import torch

from byzflow.actors import here
from byzflow.actors.mailbox import Message
from byzflow.actors.process import ProcessBackend
from byzflow.actors.ref import _pong
from byzflow.errors import ArgumentError
from tests.transport.hub_links import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.skipif(sys.platform != "linux", reason="only Linux has direct calls")]
SEEN = []


def apply(fn, *args):
    return fn(*args)


def is_direct():
    return any(frame.name == "_answer_direct_call" for frame in traceback.extract_stack())


def run_on_worker(check):
    async def main():
        worker = ProcessBackend()
        await worker.start("w")

        def call(*args):
            return worker.call(apply, args)

        try:
            assert [await call(is_direct) for _ in range(2)] == [False, True]
            await check(worker, call)
        finally:
            await worker.close()

    asyncio.run(asyncio.wait_for(main(), 300))


class Unloadable:
    def __reduce__(self):
        return int, ("no number",)


def test_results_and_errors_of_each_kind():
    async def check(worker, call):
        assert await call(threading.get_ident) == await worker.call(threading.get_ident)
        assert await call(lambda: here().name) == "w"
        assert (await call(torch.ones, 1_000_000)).sum() == 1_000_000
        assert await call(asyncio.sleep, 0, 5) == 5
        for args, error in [
            ((int, "x"), ValueError),
            ((sys.exit,), RuntimeError),
            ((lambda: threading.Lock(),), ArgumentError),
            ((id, Unloadable()), ArgumentError),
        ]:
            with pytest.raises(error):
                await call(*args)
        assert await call(is_direct)

    run_on_worker(check)


class Imported:
    def __reduce__(self):
        return import_module, ("sets_a_handler",)


def test_an_argument_may_import_a_module_that_needs_the_main_thread(tmp_path, monkeypatch):
    (tmp_path / "sets_a_handler.py").write_text("import signal\nsignal.signal(signal.SIGUSR1, signal.SIG_IGN)")
    monkeypatch.syspath_prepend(tmp_path)

    async def check(worker, call):
        assert await call(getattr, Imported(), "__name__") == "sets_a_handler"

    run_on_worker(check)


def test_programs_do_not_inherit_the_socket():
    async def check(worker, call):
        assert not await call(lambda: os.get_inheritable(here()._executor._fd))

    run_on_worker(check)


def record(value):
    SEEN.append(value)
    return list(SEEN)


def test_later_calls_keep_their_order():
    async def check(worker, call):
        for start in range(0, 300, 3):
            await asyncio.gather(*(call(record, start + k) for k in range(3)))
        assert await call(record, 300) == list(range(301))

    run_on_worker(check)


def block_then_receive(path):
    Path(path).touch()
    while Path(path).exists():
        time.sleep(0.01)
    return Receiving()


class Receiving:
    def __await__(self):
        return here().receive("never").__await__()


def test_a_busy_worker_hears_pings_messages_and_cancellations(tmp_path):
    async def check(worker, call):
        path = tmp_path / "running"
        running = asyncio.create_task(call(block_then_receive, path))
        await wait_until(path.exists)
        running.cancel()
        for _ in range(2):
            assert await worker.call(_pong) == "pong"
        await worker.deliver(Message("news", 1))
        assert (await worker.receive("news")).value == 1
        path.unlink()
        await wait_until(lambda: not worker._rpc.open_requests)
        assert running.cancelled()

    run_on_worker(check)
