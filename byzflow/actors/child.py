"""The process behind a worker of `process:`.

It unpickles the calls of its owner. So it is not in `child_process`, which the processes for peers need, too.
"""

from __future__ import annotations

import asyncio
import socket


def main(control: socket.socket, name: str) -> None:
    """Serve the owner's socket as the worker of this name."""
    asyncio.run(_serve(control, name))


async def _serve(control: socket.socket, name: str) -> None:
    from byzflow.actors.remote import LinkWorker, serve_link
    from byzflow.transport.memory_link import open_process_link

    control.send(b"+")  # tells the owner that everything is loaded
    await serve_link(await open_process_link(control, "the owner of this worker"), LinkWorker(name))
