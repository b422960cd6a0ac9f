"""Actors: objects and calls on workers, in this process or elsewhere.

- `host`: the inside of a worker, with objects, calls and mailboxes
- `backend`, `conformance`: the contract of a worker, and the tests of it
- `schemes`: finds the worker for a URL
- `ref`: an object on a worker
- `subtask`: a unit of work for a worker, and the distribution of many
- `mailbox`: a mailbox in which each message is taken once
- `calls`: limits the errors that a call may raise across threads
- `pool`: many workers, which start when needed, are replaced when they die, and are chosen by their capabilities
- `tile`: some coordinates of n rows on a worker
- `tiles`: operators on rows whose coordinates are on several workers (`aggregate_over`, `hold`, `spread`)
- `thread`, `cuda`: workers on threads of this process, with or without their own GPU
- `process`, `child`: both ends of a worker in its own process
- `child_process`, `template`: start such a process and end it; on Linux a template makes the start fast
- `rpc`, `remote`: requests and answers over a link, and the worker at its other end
- `tcp`: workers on other machines
- `sessions`: workers that wait for their peer after a link ended
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from byzflow.common.lazy import exports

if TYPE_CHECKING:
    from byzflow.actors.backend import Backend as Backend
    from byzflow.actors.host import Host as Host
    from byzflow.actors.host import here as here
    from byzflow.actors.pool import ActorPool as ActorPool
    from byzflow.actors.pool import ActorPoolConfig as ActorPoolConfig
    from byzflow.actors.pool import PoolChannel as PoolChannel
    from byzflow.actors.ref import ActorRef as ActorRef
    from byzflow.actors.ref import spawn as spawn
    from byzflow.actors.schemes import resolve as resolve
    from byzflow.actors.subtask import SubTask as SubTask
    from byzflow.actors.tile import Tile as Tile
    from byzflow.actors.tiles import HeldRows as HeldRows
    from byzflow.actors.tiles import aggregate_over as aggregate_over
    from byzflow.actors.tiles import hold as hold
    from byzflow.actors.tiles import spread as spread

__all__, __getattr__, __dir__ = exports(
    __name__,
    {
        "backend": "Backend",
        "host": "Host here",
        "pool": "ActorPool ActorPoolConfig PoolChannel",
        "ref": "ActorRef spawn",
        "schemes": "resolve",
        "subtask": "SubTask",
        "tile": "Tile",
        "tiles": "HeldRows aggregate_over hold spread",
    },
)
