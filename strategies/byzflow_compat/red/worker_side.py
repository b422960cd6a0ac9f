"""A `FederatedNode` inside a worker. Its mailbox and its versions stay with the federation, and so outlive it."""

import asyncio
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from inspect import getattr_static, isroutine
from itertools import count
from typing import Any

from byzflow.actors import here
from byzflow_compat.red.ray import run_in_thread


class _Owner:
    """Stands in for the node's `TopologyManager` and `Versions`: each call goes to its `RemoteHandle`."""

    def __init__(self) -> None:
        self._host = here()
        self._loop = asyncio.get_running_loop()
        self._numbers = count()

    def __getattr__(self, name: str) -> Callable[..., Any]:
        if name.startswith("__"):
            raise AttributeError(name)
        return partial(self._request, name)

    def _request(self, method: str, /, *args: Any, **kwargs: Any) -> Any:
        async def exchange(channel: str) -> Any:
            await self._host.send("owner", channel, (method, args, kwargs))
            return (await self._host.receive(channel)).value

        return asyncio.run_coroutine_threadsafe(exchange(str(next(self._numbers))), self._loop).result()


class _OwnerVersions:
    def __init__(self, owner: _Owner) -> None:
        self._owner = owner
        self.pull = owner.pull_version
        self.end = owner.end_versions

    @property
    def number(self) -> int:
        return int(self._owner.count_versions())

    def publish(self, **values: Any) -> None:
        self._owner.publish_version(values)


class NodeHost:
    """The actor around a node. Each call has its own thread, so the node answers while it trains."""

    _has_trained = False

    async def build(self, template: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> list[str]:
        """Create the node, and return the names of its methods."""
        owner = _Owner()

        def create_node() -> Any:
            node = template(*args, **kwargs)
            node.versions = _OwnerVersions(owner)
            node.build()
            node.join(owner)
            return node

        self._node = await asyncio.wrap_future(run_in_thread(create_node))
        members = {name: getattr_static(self._node, name) for name in dir(self._node)}
        return [name for name, member in members.items() if isroutine(member) or isinstance(member, partial)]

    async def call(self, method: str, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
        bound = partial(getattr(self._node, method), *args, **kwargs)
        return await asyncio.wrap_future(run_in_thread(bound))

    async def train(self, kwargs: Mapping[str, Any]) -> Any:
        self._has_trained = False
        result = await self.call("_train", (), kwargs)
        self._has_trained = True
        return result

    async def get_final_metrics(self) -> dict[str, Any] | None:
        """Return the logged metrics if the last `train` has returned, and None if it has raised."""
        return dict(self._node.metrics) if self._has_trained else None

    async def read(self, attribute: str) -> Any:
        return await asyncio.wrap_future(run_in_thread(getattr, self._node, attribute))
