"""Workers on a Ray cluster (`ray:`), for users who need more than one machine and own the whole cluster.

    ActorPoolConfig("ray:", count=8, options={"num_gpus": 0.25})

Ray is imported when the first worker starts.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from byzflow.hookspecs import hookimpl

if TYPE_CHECKING:
    from byzflow.actors import Backend


@hookimpl
def byzflow_backends() -> list[type[Backend]]:
    """Return the backend of `ray:`."""
    from byzflow_ray.backend import RayBackend

    return [RayBackend]
