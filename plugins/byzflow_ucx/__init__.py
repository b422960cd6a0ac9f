"""Workers over a fast, trusted network: `ActorPoolConfig("ucx://lab:7000", options={"trusted_fabric": True})`.
UCX is loaded when the first worker starts."""

from __future__ import annotations

from typing import TYPE_CHECKING

from byzflow.hookspecs import hookimpl

if TYPE_CHECKING:
    from byzflow.actors import Backend


@hookimpl
def byzflow_backends() -> list[type[Backend]]:
    from byzflow_ucx.ucx import UcxBackend

    return [UcxBackend]
