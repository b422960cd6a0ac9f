"""Workers on a Ray cluster that the user owns whole: `ActorPoolConfig("ray:", count=8, options={"num_gpus": 0.25})`.
Ray is imported when the first worker starts."""

from __future__ import annotations

from typing import TYPE_CHECKING

from byzflow.hookspecs import hookimpl

if TYPE_CHECKING:
    from byzflow.actors import Backend


@hookimpl
def byzflow_backends() -> list[type[Backend]]:
    from byzflow_ray.backend import RayBackend

    return [RayBackend]
