"""The thread of a process worker. While idle, it reads small calls from a socket of its own, and answers them itself.

That halves the time of a short call. The event loop stays free for messages, pings and cancellations.
"""

import asyncio
import inspect
import os
import select
from collections import deque
from collections.abc import Callable
from concurrent.futures import Executor, Future
from contextvars import copy_context
from functools import partial
from threading import Thread
from typing import Any

from byzflow.actors.calls import await_with_plain_errors, call_with_plain_errors
from byzflow.actors.host import attach_executor
from byzflow.actors.remote import LinkWorker
from byzflow.actors.rpc import RESULT
from byzflow.transport.link import Frame, Unreadable
from byzflow.transport.memory_link import MAX_MESSAGE_BYTES, ProcessLink


class WorkerThread(Executor):
    """Runs all plain functions of a worker: direct calls from the socket, and jobs that the event loop submits.

    The thread ends with its process.
    """

    def __init__(self, fd: int, link: ProcessLink, worker: LinkWorker) -> None:
        attach_executor(worker.host, self)
        os.set_inheritable(fd, False)
        self.is_computing = False
        self._fd = fd
        self._link = link
        self._worker = worker
        self._loop = asyncio.get_running_loop()
        self._context = copy_context()  # in which `here` works
        self._jobs: deque[tuple[Future[Any], Callable[[], Any]]] = deque()
        self._job_count = os.eventfd(0, os.EFD_SEMAPHORE | os.EFD_CLOEXEC)  # so that `select` can wait for a job
        Thread(target=self._serve, name=f"byzflow-{worker.host.name}").start()

    def submit(self, fn: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Future[Any]:
        future: Future[Any] = Future()
        self._jobs.append((future, partial(fn, *args, **kwargs)))
        os.eventfd_write(self._job_count, 1)
        return future

    def _serve(self) -> None:
        sources = [self._fd, self._job_count]
        while True:
            readable, _, _ = select.select(sources, [], [])
            # The owner sends a direct call only to an idle worker, so it is older than any job.
            if self._fd not in readable:
                self._run_job()
            elif message := os.read(self._fd, MAX_MESSAGE_BYTES):
                self._answer_direct_call(message)
            else:
                sources.remove(self._fd)  # the owner has closed it

    def _run_job(self) -> None:
        os.eventfd_read(self._job_count)
        future, job = self._jobs.popleft()
        if not future.set_running_or_notify_cancel():
            return
        try:
            future.set_result(job())
        except Exception as error:
            future.set_exception(error)

    def _answer_direct_call(self, message: bytes) -> None:
        """Send a plain result from this thread. The event loop answers in all other cases."""
        frame = self._read_frame(message)
        if isinstance(frame.body, Unreadable):
            self._pass_to_loop(frame)
            return
        try:
            result = self._context.copy().run(self._compute, *frame.body)
            if inspect.isawaitable(result):
                self._pass_to_loop(Frame("call", frame.number, [await_with_plain_errors, [result], {}]))
            else:
                self._link.send_from_thread(Frame(RESULT, frame.number, result))
        except Exception as error:  # of the function, or of a result that cannot be sent
            self._pass_to_loop(Frame("call", frame.number, [_raise_error, [error], {}]))

    def _read_frame(self, message: bytes) -> Frame:
        async def read_on_main_thread() -> Frame:  # some modules can be imported only there
            return self._link.read_bypassed(message)

        frame = self._link.read_bypassed(message)
        if isinstance(frame.body, Unreadable):
            return asyncio.run_coroutine_threadsafe(read_on_main_thread(), self._loop).result()
        return frame

    def _compute(self, fn: Any, args: list[Any], kwargs: dict[str, Any]) -> Any:
        self.is_computing = True
        try:
            return call_with_plain_errors(lambda: fn(*args, **kwargs))
        finally:
            self.is_computing = False

    def _pass_to_loop(self, request: Frame) -> None:
        """Let the event loop answer a request, as if it had come over the link."""
        assert self._worker.rpc is not None
        asyncio.run_coroutine_threadsafe(self._worker.rpc.dispatch_frame(request), self._loop)


async def _raise_error(error: Exception) -> None:
    raise error
