"""Requests and answers over a link, in both directions at once."""

import asyncio
import logging
import math
import traceback
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager, suppress
from functools import partial
from itertools import count
from typing import Any

from byzflow.actors import calls
from byzflow.actors.calls import wait_ignoring_errors
from byzflow.errors import (
    MAX_MESSAGE_CHARS,
    ActorError,
    ArgumentError,
    LinkClosed,
    WorkerDied,
    WorkerGone,
    error_from_wire,
    error_to_wire,
    make_error_portable,
    sanitize_text,
)
from byzflow.transport.link import REFUSED, Frame, Link, Unreadable

RequestHandler = Callable[[str, list[Any]], AbstractAsyncContextManager[Any]]
"""Yields the result of a request. Nothing changes the result within the block, which lasts until it was sent."""
RESULT, ERROR, CANCEL = "result", "error", "cancel"
CALL_KINDS = ("call", "create", "invoke")  # requests that run a user's code
MAX_OPEN_REQUESTS = 1024
CANCEL_TIMEOUT_S = 60.0


class Rpc:
    """One end of a link over which both ends send requests and answers.

    Each request gets one answer, a result or an error. Cancelling a request also cancels it at the other end, and the
    caller waits for that. After `CANCEL_WAIT_S` the caller goes on, and a function may still run at the other end. An
    untrusted end has `CANCEL_TIMEOUT_S`, and then the link ends. When the link ends, waiting requests raise
    WorkerDied, and requests of the other end are cancelled.
    """

    _cancelled_number: int | None = None  # a direct call may be dispatched after its cancellation

    def __init__(self, link: Link, handle: RequestHandler) -> None:
        """`async with handle(kind, arguments)` answers a request of the other end.

        An untrusted end may have `MAX_OPEN_REQUESTS`. A further one is rejected, and nothing is read until it was told.
        """
        self.link = link
        self._handle = handle
        self._limit = math.inf if link.trusted else MAX_OPEN_REQUESTS
        self._request_ids = count(1)
        self._pending_answers: dict[int, asyncio.Future[Any]] = {}
        self._handler_tasks: dict[int, asyncio.Task[None]] = {}
        self._answering: set[int] = set()
        """Requests whose answer is being sent. A cancellation would take the answer from a caller that waits for it."""
        self._close_reason = ""

    @property
    def has_ended(self) -> bool:
        return bool(self._close_reason)

    @property
    def open_requests(self) -> int:
        return len(self._pending_answers)

    async def run(self) -> None:
        """Receive frames until the link ends. Run this as a task."""
        try:
            while True:
                frame, release = await self.link.lease()
                serving = None
                try:
                    serving = await self.dispatch_frame(frame)
                finally:
                    if serving is None:
                        release()
                    else:
                        serving.add_done_callback(partial(_release_frame, release))
        except LinkClosed as error:
            self._abort_requests(str(error))
        finally:
            self._abort_requests("the worker's connection ended")
            await self.link.close()

    async def request(self, kind: str, *arguments: Any, on_late: Callable[[Any], object] | None = None) -> Any:
        """Send a request, and return the answer. Raises the error of the other end, and WorkerDied.

        Raises WorkerGone if the request was never sent. `on_late` is called with an answer that arrives just
        when the caller is cancelled.
        """
        if self._close_reason:
            raise WorkerGone(self._close_reason)
        number = next(self._request_ids)
        future: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
        self._pending_answers[number] = future
        try:
            await self.link.send(Frame(kind, number, list(arguments)))  # a cancellation here has sent nothing
        except BaseException as error:
            del self._pending_answers[number]
            if future.done() and not future.cancelled():
                future.exception()  # marks the exception as retrieved
            if isinstance(error, LinkClosed):
                raise WorkerDied(self._close_reason or str(error)) from None
            raise
        try:
            return await future
        except asyncio.CancelledError:
            future = self._renew_answer(number)
            if not future.done():
                with suppress(asyncio.CancelledError):  # a second cancellation ends only the wait
                    await calls.await_shielded(self._cancel_request(number, future))
            if not future.done():
                raise asyncio.CancelledError(calls.STILL_RUNNING, future) from None
            if future.exception() is None and on_late is not None:
                on_late(future.result())
            raise
        finally:
            if future.done():
                del self._pending_answers[number]
            else:
                future.add_done_callback(lambda _: self._pending_answers.pop(number))

    def _renew_answer(self, number: int) -> asyncio.Future[Any]:
        """Return the future of a request's answer. Cancelling the caller has cancelled the first one."""
        future = self._pending_answers[number]
        if future.cancelled():
            future = self._pending_answers[number] = asyncio.get_running_loop().create_future()
            future.add_done_callback(lambda done: done.cancelled() or done.exception())
        return future

    async def close(self, reason: str = "the worker was closed") -> None:
        self._abort_requests(reason)
        await self.link.close()

    async def _cancel_request(self, number: int, future: asyncio.Future[Any]) -> None:
        """Cancel a request at the other end, and wait for its end, but not for ever."""
        limit_s = calls.CANCEL_WAIT_S if self.link.trusted else CANCEL_TIMEOUT_S
        notice = f"waiting up to {limit_s:g} s for workers to finish their cancelled calls; Ctrl-C stops waiting"
        try:
            async with asyncio.timeout(limit_s):
                with suppress(LinkClosed):
                    await self.link.send(Frame(CANCEL, number))
                with calls.log_long_wait(notice):
                    await wait_ignoring_errors(future)
        except TimeoutError:
            if not self.link.trusted:
                await self.close(f"{self.link.peer} did not end a cancelled request within {CANCEL_TIMEOUT_S:g} s")

    async def dispatch_frame(self, frame: Frame) -> asyncio.Task[None] | None:
        """Handle one frame. Return the task that answers it, if it needs one."""
        if frame.kind in (RESULT, ERROR):
            if frame.number in self._pending_answers and not (future := self._renew_answer(frame.number)).done():
                _resolve_request(future, frame, "" if self.link.trusted else self.link.peer)
        elif frame.kind == CANCEL:
            await asyncio.sleep(0)  # a task that is cancelled before its first step would send no answer
            if frame.number not in self._handler_tasks:
                self._cancelled_number = frame.number
            elif frame.number not in self._answering:
                self._handler_tasks[frame.number].cancel()
        elif frame.number in self._handler_tasks:  # it would hide the first one from counts and cancellation
            reason = "a request with the number of another running request"
            self.link.refused[reason] += 1
            with suppress(LinkClosed):
                await self.link.send(Frame(REFUSED, frame.number, reason))
            raise LinkClosed(reason)
        elif frame.kind == REFUSED:
            raise LinkClosed(
                f"{self.link.peer} ended the connection: {sanitize_text(str(frame.body), MAX_MESSAGE_CHARS)}"
            )
        elif len(self._handler_tasks) >= self._limit:
            error = ActorError(f"{self._limit} requests are running, which is the limit; wait for answers")
            await self._send_answer(frame.number, error)
        else:
            task = asyncio.create_task(self._handle_request(frame))
            self._handler_tasks[frame.number] = task
            return task
        return None

    async def _handle_request(self, frame: Frame) -> None:
        try:
            if frame.number == self._cancelled_number:
                raise asyncio.CancelledError
            if isinstance(frame.body, Unreadable):
                raise ArgumentError(f"the request cannot be unpickled in the worker: {frame.body.reason}")
            async with self._handle(frame.kind, frame.body) as result:
                await self._send_answer(frame.number, result, RESULT)
        except asyncio.CancelledError:
            if frame.number not in self._answering:
                await self._send_answer(frame.number, ActorError("the call was cancelled"))
        except Exception as error:
            is_refusal = frame.kind not in CALL_KINDS or isinstance(error, ActorError)
            if not self.link.trusted and not is_refusal:
                text = sanitize_text("".join(traceback.format_exception(error)), 5 * MAX_MESSAGE_CHARS)
                logging.getLogger("byzflow").warning("a client's call failed: %s", text.strip().replace("\n", "\n  "))
            if frame.number not in self._answering:
                await self._send_answer(frame.number, error)
        finally:  # at once, because the other end may now use the room
            del self._handler_tasks[frame.number]
            self._answering.discard(frame.number)

    async def _send_answer(self, number: int, outcome: Any, kind: str = ERROR) -> None:
        body = outcome
        if kind == ERROR and not self.link.trusted:  # an untrusted end gets no traceback
            body = error_to_wire(outcome)
        elif kind == ERROR and not self.link.uses_pickle_frame:
            body = make_error_portable(outcome)
        if number in self._handler_tasks:
            self._answering.add(number)
        with suppress(LinkClosed):
            try:
                await self.link.send(Frame(kind, number, body))
            except LinkClosed:
                raise
            except Exception as error:  # a result, or an attribute of an error, that cannot be sent
                await self.link.send(Frame(ERROR, number, error_to_wire(outcome if kind == ERROR else error)))

    def _abort_requests(self, reason: str) -> None:
        if self._close_reason:
            return
        self._close_reason = reason
        for future in map(self._renew_answer, list(self._pending_answers)):
            if not future.done():
                future.set_exception(WorkerDied(reason))
        for task in self._handler_tasks.values():
            task.cancel()


def _resolve_request(future: asyncio.Future[Any], answer: Frame, peer: str) -> None:
    """Set the result or error of a request. Errors get a note with the name of the `peer`."""
    if answer.kind == RESULT and not isinstance(answer.body, Unreadable):
        future.set_result(answer.body)
        return
    if isinstance(answer.body, Unreadable):
        error: Exception = ArgumentError(f"the worker's answer cannot be unpickled here: {answer.body.reason}")
    else:
        error = answer.body if isinstance(answer.body, Exception) else error_from_wire(answer.body)
    if peer:
        error.add_note(f"on {peer}")
    future.set_exception(error)


def _release_frame(release: Callable[[], None], _: object) -> None:
    release()
