"""The server's side of UCX, which never loads UCX. An actor server starts, watches and ends a process per worker."""

import asyncio
import secrets
from collections.abc import AsyncIterator, Callable
from contextlib import suppress

import msgspec

from byzflow.actors.backend_api import (
    UCX_PURPOSE,
    WIRE_VERSION,
    ChildProcess,
    Frame,
    Link,
    PeerLimits,
    reap_child,
    start_child,
)
from byzflow.errors import ActorError, LinkClosed
from byzflow_ucx.ucx_link import CONNECT_TIMEOUT_S, check_ucx_requirements

MAIN = "byzflow_ucx.ucx_child:main"
TOKEN_BYTES = 32

CountRefusal = Callable[[str, str], None]


class Job(msgspec.Struct, frozen=True):
    """Instructions for the process: the first line that it reads."""

    token: bytes
    name: str
    peer: str
    terms: PeerLimits


class Report(msgspec.Struct, frozen=True):
    """A line that the process writes: the port on which it listens, or the reason why it refused a connection."""

    port: int = 0
    refused: str = ""


class UcxWorkers:
    """Starts a process for each worker."""

    def __init__(self, is_local: bool, trusted_fabric: bool, peer_limits: PeerLimits) -> None:
        check_ucx_requirements(is_local, trusted_fabric)
        self._peer_limits = peer_limits

    async def serve(self, link: Link, name: str, count_refusal: CountRefusal) -> None:
        """Start a process that listens, send the peer its port and token, and wait until one of the two ends.

        Refused connections are counted.
        """
        peer = link.peer
        try:
            process, control = start_child(MAIN)
        except OSError as error:
            raise ActorError(f"no UCX here: its process cannot be started: {error.strerror}") from None
        reader, writer = await asyncio.open_connection(sock=control)
        report_task: asyncio.Task[None] | None = None
        try:
            job = Job(secrets.token_bytes(TOKEN_BYTES), name, peer, self._peer_limits)
            writer.write(msgspec.json.encode(job) + b"\n")
            reports = _read_reports(reader)
            try:
                async with asyncio.timeout(CONNECT_TIMEOUT_S):
                    first = await anext(reports, Report())
            except TimeoutError:
                first = Report()
            if not first.port:
                raise ActorError(f"no UCX here: {first.refused or 'its process did not start'}")
            report_task = asyncio.create_task(_forward_refusals(reports, lambda reason: count_refusal(peer, reason)))
            await link.send(Frame(UCX_PURPOSE, WIRE_VERSION, [first.port, job.token]))
            closed = asyncio.create_task(_wait_until_closed(link))
            try:
                await asyncio.wait({closed, report_task}, return_when=asyncio.FIRST_COMPLETED)
            finally:
                closed.cancel()
        finally:
            ending = asyncio.create_task(_stop_process(process, writer, report_task))
            try:
                await asyncio.wait([ending])
            except asyncio.CancelledError:  # the server is closing, and no process may be left
                await asyncio.wait([ending])
                raise
            if code := ending.result():
                count_refusal(peer, f"the UCX process of a worker died, with code {code}")


async def _read_reports(reader: asyncio.StreamReader) -> AsyncIterator[Report]:
    """Yield the reports of the process until it ends or sends an invalid one: hostile packets may control it."""
    try:
        while line := await reader.readline():
            yield msgspec.json.decode(line, type=Report)
    except OSError, ValueError, msgspec.DecodeError:
        return


async def _stop_process(process: ChildProcess, writer: asyncio.StreamWriter, reader: asyncio.Task[None] | None) -> int:
    """End a process, wait for its last reports, and return its exit code."""
    writer.write_eof()
    code = await asyncio.to_thread(reap_child, process)
    if reader is not None:
        await asyncio.wait([reader])
    writer.close()
    return code


async def _forward_refusals(reports: AsyncIterator[Report], on_refusal: Callable[[str], None]) -> None:
    async for report in reports:
        if report.refused:
            on_refusal(report.refused)


async def _wait_until_closed(link: Link) -> None:
    with suppress(LinkClosed):
        await link.recv()  # no frame is expected here
