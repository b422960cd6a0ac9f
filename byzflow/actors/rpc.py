"""Requests and answers over a link, in both directions at once."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager, AsyncExitStack, suppress
from functools import partial
from itertools import count
from typing import Any

from byzflow.actors import calls
from byzflow.actors.calls import ended
from byzflow.errors import (
    MESSAGE,
    ActorError,
    ArgumentError,
    LinkClosed,
    WorkerDied,
    WorkerGone,
    legible,
    portable,
    restored,
    told,
)
from byzflow.transport.link import REFUSED, Frame, Link, Unreadable

Handle = Callable[[str, list[Any]], AbstractAsyncContextManager[Any]]
"""Yields the result of a request. Nothing changes the result within the block, which lasts until it was sent."""
RESULT, ERROR, CANCEL = "result", "error", "cancel"
PATIENCE = 60.0  # seconds for another machine to end a cancelled request; then the link ends


class Rpc:
    """One end of a link over which both ends send requests and answers.

    Each request gets one answer, a result or an error. Cancelling a request also cancels it at the other end, and the
    caller waits for that, but not for ever. After BUSY seconds the caller goes on, and a function may still run at the
    other end. An end that is not trusted has PATIENCE seconds, and then the link ends. When the link ends, waiting
    requests raise WorkerDied, and requests of the other end are cancelled.
    """

    def __init__(self, link: Link, handle: Handle, *, limit: int = 1024) -> None:
        """`async with handle(kind, arguments)` answers a request of the other end. At most `limit` of them run at once.

        Further requests are rejected. Nothing more is read until the rejection was sent.
        """
        self.link = link
        self._handle, self._limit = handle, limit
        self._numbers = count(1)
        self._asked: dict[int, asyncio.Future[Any]] = {}
        self._served: dict[int, asyncio.Task[None]] = {}
        self._answering: set[int] = set()
        """Requests whose answer is being sent. A cancellation would take the answer from a caller that waits for it."""
        self._closed = ""

    @property
    def ended(self) -> bool:
        """Whether no more requests can be made."""
        return bool(self._closed)

    async def run(self) -> None:
        """Receive frames until the link ends. Run this as a task."""
        try:
            while True:
                frame, release = await self.link.lease()
                serving = None
                try:
                    serving = await self._take(frame)
                finally:
                    if serving is None:
                        release()
                    else:
                        serving.add_done_callback(partial(_released, release))
        except LinkClosed as error:
            self._end(str(error))
        finally:
            self._end("the worker's connection ended")
            await self.link.close()

    async def request(self, kind: str, *arguments: Any, late: Callable[[Any], object] | None = None) -> Any:
        """Send a request, and return the answer. Raises the error of the other end, and WorkerDied.

        Raises WorkerGone if the request was never sent. `late` is called with an answer that arrives just when the
        caller is cancelled.
        """
        if self._closed:
            raise WorkerGone(self._closed)
        number = next(self._numbers)
        future: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
        self._asked[number] = future
        try:
            await self.link.send(Frame(kind, number, list(arguments)))  # a cancellation here has sent nothing
        except BaseException as error:
            del self._asked[number]
            if future.done() and not future.cancelled():
                future.exception()  # marks the exception as retrieved
            if isinstance(error, LinkClosed):
                raise WorkerDied(self._closed or str(error)) from None
            raise
        try:
            return await asyncio.shield(future)
        except asyncio.CancelledError:
            runs_on = not future.done() and not await self._cancelled(number, future)
            if late is not None and future.done() and not future.cancelled() and future.exception() is None:
                late(future.result())
            if runs_on:
                raise asyncio.CancelledError(calls.RUNS_ON) from None
            raise
        finally:
            self._asked.pop(number, None)

    async def close(self, why: str = "the worker was closed") -> None:
        """End the link and all waiting requests."""
        self._end(why)
        await self.link.close()

    async def _cancelled(self, number: int, future: asyncio.Future[Any]) -> bool:
        """Cancel a request at the other end, and wait for its end. Return False if it still runs there."""
        try:
            async with asyncio.timeout(calls.BUSY if self.link.trusted else PATIENCE):
                with suppress(LinkClosed):
                    await self.link.send(Frame(CANCEL, number))
                await ended(future)
        except TimeoutError:
            if self.link.trusted:
                return False
            await self.close(f"{self.link.peer} did not end within {PATIENCE:g} s what it was asked to end")
        return True

    async def _take(self, frame: Frame) -> asyncio.Task[None] | None:
        """Handle one frame. Return the task that answers it, if it needs one."""
        if frame.kind in (RESULT, ERROR):
            future = self._asked.get(frame.number)
            if future is not None and not future.done():
                _settle(future, frame, "" if self.link.trusted else self.link.peer)
        elif frame.kind == CANCEL:
            await asyncio.sleep(0)  # a task that is cancelled before its first step would send no answer
            if (task := self._served.get(frame.number)) and frame.number not in self._answering:
                task.cancel()
        elif frame.number in self._served:  # it would hide the first one from counts and cancellation
            why = "a request with the number of another one that is in work"
            self.link.refused[why] += 1
            with suppress(LinkClosed):
                await self.link.send(Frame(REFUSED, frame.number, why))
            raise LinkClosed(why)
        elif frame.kind == REFUSED:
            raise LinkClosed(f"{self.link.peer} ended the connection: {legible(str(frame.body), MESSAGE)}")
        elif len(self._served) >= self._limit:
            refusal = ActorError(f"{self._limit} requests are in work, which is the limit; wait for answers")
            await self._answer(frame.number, refusal)
        else:
            task = asyncio.create_task(self._serve(frame))
            self._served[frame.number] = task
            task.add_done_callback(lambda _: self._forget(frame.number))
            return task
        return None

    def _forget(self, number: int) -> None:
        self._served.pop(number, None)
        self._answering.discard(number)

    async def _serve(self, frame: Frame) -> None:
        async with AsyncExitStack() as until_sent:
            try:
                if isinstance(frame.body, Unreadable):
                    raise ArgumentError(f"what was sent does not read in the worker: {frame.body.why}")
                result = await until_sent.enter_async_context(self._handle(frame.kind, frame.body))
            except asyncio.CancelledError:
                await self._answer(frame.number, ActorError("the call was cancelled"))
            except Exception as error:
                await self._answer(frame.number, error)
            else:
                await self._answer(frame.number, result, RESULT)

    async def _answer(self, number: int, outcome: Any, kind: str = ERROR) -> None:
        body = outcome
        if number in self._served:
            self._answering.add(number)
        if kind == ERROR:
            body = portable(outcome) if self.link.trusted else told(outcome)
        with suppress(LinkClosed):
            try:
                await self.link.send(Frame(kind, number, body))
            except LinkClosed:
                raise
            except Exception as error:  # a result, or an attribute of an error, that cannot be sent
                await self.link.send(Frame(ERROR, number, told(outcome if kind == ERROR else error)))

    def _end(self, why: str) -> None:
        if self._closed:
            return
        self._closed = why
        for future in self._asked.values():
            if not future.done():
                future.set_exception(WorkerDied(why))
        for task in self._served.values():
            task.cancel()


def _released(release: Callable[[], None], _: object) -> None:
    release()


def _settle(future: asyncio.Future[Any], answer: Frame, peer: str) -> None:
    """Set the result or error of a request. Errors get a note with the name of the `peer`."""
    if answer.kind == RESULT and not isinstance(answer.body, Unreadable):
        future.set_result(answer.body)
        return
    if isinstance(answer.body, Unreadable):
        error: Exception = ArgumentError(f"the worker's answer does not read here: {answer.body.why}")
    else:
        error = answer.body if isinstance(answer.body, Exception) else restored(answer.body)
    if peer:
        error.add_note(f"on {peer}")
    future.set_exception(error)
