"""Flower grid for simulations: real ClientApps and real messages, without a SuperLink."""

from __future__ import annotations

import itertools
import time
import weakref
from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Any, Self

from flwr.app import Context, Error, Message, RecordDict, UserConfigValue
from flwr.clientapp import ClientApp
from flwr.serverapp import Grid

from byzflow.errors import SpecError
from byzflow_flower import internals
from byzflow_flower.grids.client_call import CLIENT_APP_RAISED_EXCEPTION as CLIENT_APP_RAISED_EXCEPTION
from byzflow_flower.grids.client_call import call_client, copy_message
from byzflow_flower.robust.wrapped.start_call import START_TIMEOUT

if TYPE_CHECKING:
    from byzflow_flower.grids.client_pool import ClientPool

REPLY_MESSAGE_UNAVAILABLE = 4  # Flower's own code for this error


class LocalGrid(Grid):
    """Flower grid that simulates the clients in this process, or in parallel on workers, without a SuperLink.

    As in Flower, each node keeps its `Context.state` between messages, and gets a copy of each message. If its app
    raises an error, the node replies with that error, and its state does not change. The timeout applies to each
    client's own running time: the reply of a slower client does not arrive.

    By default the clients run one after the other, and the grid waits even for one that exceeds the timeout. A round of
    ten small clients takes milliseconds.

    With `on` or `jobs`, each worker process gets a copy of the apps, and any worker may serve any node. If a client
    crashes or exceeds the timeout, its reply is missing, its state does not change, and its worker is replaced. Use the
    grid in a `with` block, or call `close`, to stop the workers.

    Parameters
    ----------
    apps : the ClientApp of each node, by node id. The same app may serve many nodes.
    run_config : the `context.run_config` of every node.
    node_configs : the `context.node_config` by node id. Other nodes get `partition-id` (their place among the sorted
        node ids, from 0) and `num-partitions` (the number of nodes).
    on : the workers: "process:" (the default with `jobs`), "cuda:N" for processes that see only that GPU, or "ray:".
    jobs : the number of workers, at most one for each node. Default with `on`: one for each core of this machine, but
        at most 4 on a GPU.
    worker_options : the options of that backend, such as {"threads": 2}, or {"num_gpus": 0.25} for "ray:".
    timeout : the seconds for each client, where the server passes none, as with `push_messages`. Default: for pushed
        messages, the `timeout` of `Robust.start`; otherwise no limit.

    Raises
    ------
    SpecError : a message is for a node that is not in `apps`, or `on`, `jobs` or `timeout` is invalid.
    ArgumentError : the apps cannot be pickled for the workers.
    ActorError : a worker does not start, or cannot load the apps.

    >>> import numpy as np
    >>> from byzflow_flower import LocalGrid
    >>> from flwr.app import ArrayRecord, Message, MetricRecord, RecordDict
    >>> from flwr.clientapp import ClientApp
    >>> from flwr.serverapp.strategy import FedAvg
    >>> app = ClientApp()
    >>> @app.train()
    ... def add_one(message, context):
    ...     arrays = ArrayRecord([array + 1 for array in message.content["arrays"].to_numpy_ndarrays()])
    ...     metrics = MetricRecord({"num-examples": 10})
    ...     return Message(RecordDict({"arrays": arrays, "metrics": metrics}), reply_to=message)
    >>> grid = LocalGrid(dict.fromkeys([1, 2, 3, 4], app))
    >>> result = FedAvg(fraction_evaluate=0.0).start(grid, ArrayRecord([np.zeros(2)]), num_rounds=1)
    >>> result.arrays.to_numpy_ndarrays()
    [array([1., 1.])]
    """

    _client_pool: ClientPool | None = None
    _client_timeout: float | None = None

    def __init__(
        self,
        apps: Mapping[int, ClientApp],
        *,
        run_config: Mapping[str, UserConfigValue] | None = None,
        node_configs: Mapping[int, Mapping[str, UserConfigValue]] | None = None,
        on: str | None = None,
        jobs: int | None = None,
        worker_options: Mapping[str, Any] | None = None,
        timeout: float | None = None,
    ) -> None:
        is_duration = isinstance(timeout, int | float) and timeout > 0
        if timeout is not None and not is_duration:
            raise SpecError(f"LocalGrid: timeout must be a number of seconds > 0, got {timeout!r:.80}")
        self._client_timeout = timeout
        internals.check_all_names()
        internals.set_server_identity()
        self._apps = dict(apps)
        self._run: Any = internals.create_empty_run(internals.RUN_ID)
        self._replies: dict[str, Message] = {}
        self._message_ids = (f"local-{number}" for number in itertools.count())
        self.contexts = {
            node: Context(
                run_id=internals.RUN_ID,
                node_id=node,
                node_config=dict((node_configs or {}).get(node, {"partition-id": index, "num-partitions": len(apps)})),
                state=RecordDict(),
                run_config=dict(run_config or {}),
            )
            for index, node in enumerate(sorted(apps))
        }
        if on is not None or jobs is not None:
            from byzflow.actors.isolated import configure_isolated_workers
            from byzflow_flower.grids.client_pool import ClientPool

            workers = configure_isolated_workers(on, jobs, max(1, len(apps)), worker_options)
            self._client_pool = ClientPool(self._apps, workers)
            weakref.finalize(self, self._client_pool.close_in_background).atexit = False
        elif worker_options:
            raise SpecError("worker_options have no effect without workers: set on or jobs")

    def set_run(self, run: Any) -> None:
        self._run = run

    @property
    def run(self) -> Any:
        """The run set by `set_run`, or else an empty one."""
        return self._run

    def create_message(
        self, content: RecordDict, message_type: str, dst_node_id: int, group_id: str, ttl: float | None = None
    ) -> Message:
        return Message(content, dst_node_id, message_type, ttl=ttl, group_id=group_id)

    def get_node_ids(self) -> list[int]:
        """Return the ids of all nodes, in the order of `apps`."""
        return list(self._apps)

    def push_messages(self, messages: Iterable[Message]) -> list[str]:
        """Run the client of each message, keep its reply, and return the ids for `pull_messages`.

        As from a SuperLink, an error of the server stands for a lost reply, so that no loop waits for it.
        """
        sent = self._deliver_messages(messages, self._client_timeout or START_TIMEOUT.get())
        for message_id in sent.keys() - self._replies.keys():
            reason = f"node {sent[message_id].metadata.dst_node_id} crashed or exceeded the timeout"
            error = Message(Error(REPLY_MESSAGE_UNAVAILABLE, reason), reply_to=sent[message_id])
            server = next(node for node in itertools.count(internals.SERVER_NODE_ID) if node not in self._apps)
            internals.set_sender(error, server)
            self._replies[message_id] = error
        return list(sent)

    def _deliver_messages(self, messages: Iterable[Message], timeout: float | None) -> dict[str, Message]:
        """Keep the replies that are in time, and return the messages by their ids."""
        if self._client_pool is not None:
            return self._deliver_to_workers(self._client_pool, messages, timeout)
        sent = {}
        for message in messages:
            message_id = self._assign_message_id(message)
            node = message.metadata.dst_node_id
            started = time.monotonic()
            reply, self.contexts[node] = call_client(self._apps[node], message, self.contexts[node])
            if timeout is None or time.monotonic() - started <= timeout:
                self._replies[message_id] = reply
            sent[message_id] = message
        return sent

    def _deliver_to_workers(
        self, pool: ClientPool, messages: Iterable[Message], timeout: float | None
    ) -> dict[str, Message]:
        # A generator may change the same records for its next message.
        sent = {self._assign_message_id(message): copy_message(message) for message in messages}
        ids = list(sent)
        for position, reply in pool.run_clients(list(sent.values()), self.contexts, timeout).items():
            self._replies[ids[position]] = reply
        return sent

    def _assign_message_id(self, message: Message) -> str:
        node = message.metadata.dst_node_id
        if node not in self._apps:
            raise SpecError(f"unknown node {node} in this grid; it has {sorted(self._apps)}")
        message_id = next(self._message_ids)
        internals.stamp_message(message, message_id)
        return message_id

    def pull_messages(  # type: ignore[override]
        self, message_ids: Iterable[str] | None = None, *, reply_to_message_ids: Iterable[str] | None = None
    ) -> list[Message]:
        """Return the replies to these messages, or to all. Each is returned once. Flower's grids take both names."""
        wanted = list_pulled_ids(message_ids, reply_to_message_ids)
        if wanted is None:
            wanted = list(self._replies)
        return [self._replies.pop(message_id) for message_id in wanted if message_id in self._replies]

    def send_and_receive(self, messages: Iterable[Message], *, timeout: float | None = None) -> list[Message]:
        """Send the messages and return the replies that are in time, in the order of the messages."""
        if timeout is None:
            timeout = self._client_timeout
        return self.pull_messages(list(self._deliver_messages(messages, timeout)))

    def close(self) -> None:
        """Stop the workers, as the end of a `with` block does. Contexts stay; a later message starts new workers."""
        if self._client_pool is not None:
            self._client_pool.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exc_info: object) -> None:
        self.close()


def list_pulled_ids(message_ids: Iterable[str] | None, reply_to_message_ids: Iterable[str] | None) -> list[str] | None:
    """Return the ids that `pull_messages` got under either name; None stands for all."""
    if message_ids is None and reply_to_message_ids is None:
        return None
    return [*(message_ids or ()), *(reply_to_message_ids or ())]
