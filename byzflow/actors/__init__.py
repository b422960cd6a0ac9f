"""Actors: objects and calls on workers, which are threads, processes or other machines."""

from typing import TYPE_CHECKING

from byzflow.common.lazy import export_lazily

if TYPE_CHECKING:
    from byzflow.actors.backend import Backend as Backend
    from byzflow.actors.calls import run_blocking as run_blocking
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

__all__, __getattr__, __dir__ = export_lazily(
    __name__,
    {
        "backend": "Backend",
        "calls": "run_blocking",
        "host": "Host here",
        "pool": "ActorPool ActorPoolConfig PoolChannel",
        "ref": "ActorRef spawn",
        "schemes": "resolve",
        "subtask": "SubTask",
        "tile": "Tile",
        "tiles": "HeldRows aggregate_over hold spread",
    },
)
