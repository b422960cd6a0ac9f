"""`byzflow actor-server`: run workers on this machine for trusted clients."""

import asyncio
import contextlib
import errno
import math
import signal
from pathlib import Path

import click

from byzflow.errors import ActorError

FREE_PORT = "tcp://127.0.0.1:0, which picks a free port"


@click.command(name="actor-server", short_help="Run workers on this machine for trusted clients.")
@click.option("--listen", default="tcp://127.0.0.1:7000", show_default=True, help="Listen address; port 0 picks one.")
@click.option("--keys", type=click.Path(path_type=Path), help="TLS key folder; required for remote connections.")
@click.option("--plain", is_flag=True, help="Disable encryption and authentication, with a warning.")
@click.option("--connections", type=click.IntRange(1), default=128, show_default=True, help="Maximum open connections.")
@click.option("--keep", type=click.FloatRange(0), default=0.0, help="Seconds that a worker waits for a reconnection.")
@click.option(
    "--memory",
    type=click.FloatRange(0, min_open=True),
    help="Memory limit per caller in GB. [default: a quarter of the RAM]",
)
@click.option(
    "--call-seconds",
    type=click.FloatRange(0, min_open=True),
    default=3600.0,
    show_default=True,
    help="Timeout per call, after which the caller's process is killed.",
)
@click.option("--ucx", is_flag=True, help="Also serve ucx:// on the network of UCX_NET_DEVICES.")
@click.option("--trusted-fabric", is_flag=True, help="Needed for --ucx: confirm that all hosts there are trusted.")
@click.option(
    "--data-folder",
    "data_folders",
    type=click.Path(exists=True, file_okay=False),
    multiple=True,
    help="A folder from which clients may read data and graphs. Repeatable. [default: the working directory]",
)
def command(
    listen: str,
    keys: Path | None,
    plain: bool,
    connections: int,
    keep: float,
    memory: float | None,
    call_seconds: float,
    ucx: bool,
    trusted_fabric: bool,
    data_folders: tuple[str, ...] = (),
) -> None:
    """Host remote workers until interrupted. Each lives until --keep seconds after its connection closes.

    All workers of one caller share a separate process.
    """
    from byzflow.actors.tcp import ActorServer

    for name, value in (("--keep", keep), ("--memory", memory or 0), ("--call-seconds", call_seconds)):
        if not math.isfinite(value):
            raise ActorError(f"{name} must be a finite number, got {value}")

    async def serve_until_signal() -> None:
        server = ActorServer(
            listen,
            keys=keys,
            plain=plain,
            connections=connections,
            keep=keep,
            memory=None if memory is None else int(memory * 1e9),
            call_seconds=call_seconds,
            ucx=ucx,
            trusted_fabric=trusted_fabric,
            data_folders=data_folders or None,
        )
        stop = asyncio.Event()
        for number in (signal.SIGINT, signal.SIGTERM):
            asyncio.get_running_loop().add_signal_handler(number, stop.set)
        async with contextlib.AsyncExitStack() as stack:
            try:
                await stack.enter_async_context(server)
            except OSError as error:
                advice = "use another port" if error.errno == errno.EADDRINUSE else "give an address of this host"
                raise ActorError(
                    f"cannot listen at {listen}: {error.strerror}; {advice}, such as {FREE_PORT}"
                ) from None
            tls = "" if server.keys is None else ", TLS, trusted peers only"
            click.echo(f"serving at {server.url}{tls}{', UCX' if ucx else ''}")
            await stop.wait()
        for peer, reasons in server.refused.items():
            for reason, count in reasons.items():
                click.echo(f"refused {count}x {peer}: {reason}")

    asyncio.run(serve_until_signal())
