"""The thread of a process worker. While idle, it reads small calls from a socket of its own, and answers them itself.

That halves the time of a short call. The event loop stays free for messages, pings and cancellations.
"""

from __future__ import annotations

import asyncio
import inspect
import os
import select
from concurrent.futures import Future, ThreadPoolExecutor
from contextvars import copy_context
from typing import Any

from byzflow.actors.calls import await_with_plain_errors, call_with_plain_errors
from byzflow.actors.host import attach_executor
from byzflow.actors.remote import LinkWorker
from byzflow.actors.rpc import RESULT
from byzflow.transport.link import Frame, Unreadable
from byzflow.transport.memory_link import MAX_MESSAGE_BYTES, ProcessLink


class DirectCalls(ThreadPoolExecutor):
    def __init__(self, fd: int, link: ProcessLink, worker: LinkWorker) -> None:
        super().__init__(1, thread_name_prefix=f"byzflow-{worker.host.name}")
        attach_executor(worker.host, self)
        os.set_inheritable(fd, False)
        self.is_computing = False
        self._fd, self._link, self._worker = fd, link, worker
        self._loop, self._context = asyncio.get_running_loop(), copy_context()
        self._job_count = os.eventfd(0, os.EFD_SEMAPHORE | os.EFD_CLOEXEC)
        super().submit(self._answer_until_job)

    def submit(self, /, *args: Any, **kwargs: Any) -> Future[Any]:
        job = super().submit(*args, **kwargs)
        super().submit(self._answer_until_job)
        os.eventfd_write(self._job_count, 1)
        return job

    def _answer_until_job(self) -> None:
        while self._fd in select.select([self._fd, self._job_count], [], [])[0]:  # a direct call is always the older
            if not (head := os.read(self._fd, MAX_MESSAGE_BYTES)):
                return
            self._answer(self._read_frame(head))
        os.eventfd_read(self._job_count)

    def _read_frame(self, head: bytes) -> Frame:
        async def read_on_main_thread() -> Frame:  # some modules can be imported only there
            return self._link.read_bypassed(head)

        if isinstance((frame := self._link.read_bypassed(head)).body, Unreadable):
            return asyncio.run_coroutine_threadsafe(read_on_main_thread(), self._loop).result()
        return frame

    def _answer(self, frame: Frame) -> None:
        """Answer a call. The event loop takes over one that is unreadable, or ends with an error or an awaitable."""
        if isinstance(frame.body, list):
            try:
                result = self._context.copy().run(self._compute, *frame.body)
                if not inspect.isawaitable(result):
                    self._link.send_from_thread(Frame(RESULT, frame.number, result))
                    return
                frame = Frame("call", frame.number, [await_with_plain_errors, [result], {}])
            except Exception as error:
                frame = Frame("call", frame.number, [_raise_error, [error], {}])
        assert self._worker.rpc is not None
        asyncio.run_coroutine_threadsafe(self._worker.rpc.dispatch_frame(frame), self._loop)

    def _compute(self, fn: Any, args: list[Any], kwargs: dict[str, Any]) -> Any:
        self.is_computing = True
        try:
            return call_with_plain_errors(lambda: fn(*args, **kwargs))
        finally:
            self.is_computing = False


async def _raise_error(error: Exception) -> None:
    raise error
