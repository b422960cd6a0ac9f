"""Flower grid inside one process: real ClientApps and real messages, without SuperLink and Ray."""

from __future__ import annotations

import copy
import itertools
import time
from collections.abc import Iterable, Mapping
from typing import Any

from flwr.app import ArrayRecord, Context, Error, Message, RecordDict, UserConfigValue
from flwr.clientapp import ClientApp
from flwr.serverapp import Grid

from byzflow.errors import ArgumentError, SpecError
from byzflow_flower import internals

CLIENT_APP_RAISED_EXCEPTION = 2  # Flower's own code for this error


class LocalGrid(Grid):
    """Grid that runs the ClientApp of each node in this process, one after the other.

    It is made for tests and small studies: a round of ten small clients takes milliseconds. As in Flower, each node
    keeps its `Context.state` between messages, and gets a copy of each message. If its app raises an error, the node
    replies with that error, and its state does not change.

    The timeout holds as if all clients ran in parallel: if one client takes longer, its reply does not arrive. But the
    client is not interrupted, and the grid waits for it.

    Parameters
    ----------
    apps : the ClientApp of each node, by node id. The same app may serve many nodes.
    run_config : the `context.run_config` of every node.
    node_configs : the `context.node_config` by node id. Other nodes get `partition-id` (their place among the sorted
        node ids, from 0) and `num-partitions` (the number of nodes).

    Raises
    ------
    SpecError : a message is for a node that is not in `apps`.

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

    def __init__(
        self,
        apps: Mapping[int, ClientApp],
        *,
        run_config: Mapping[str, UserConfigValue] | None = None,
        node_configs: Mapping[int, Mapping[str, UserConfigValue]] | None = None,
    ) -> None:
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
        """Run the client of each message, keep its reply, and return the ids for `pull_messages`."""
        return self._deliver_messages(messages, None)

    def _deliver_messages(self, messages: Iterable[Message], timeout: float | None) -> list[str]:
        sent = []
        for message in messages:
            node = message.metadata.dst_node_id
            if node not in self._apps:
                raise SpecError(f"unknown node {node} in this grid; it has {sorted(self._apps)}")
            message_id = next(self._message_ids)
            internals.stamp_message(message, message_id)
            started = time.monotonic()
            reply = self._run_client(node, message)
            if timeout is None or time.monotonic() - started <= timeout:
                self._replies[message_id] = reply
            sent.append(message_id)
        return sent

    def pull_messages(
        self, message_ids: Iterable[str] | None = None, *, reply_to_message_ids: Iterable[str] | None = None
    ) -> list[Message]:
        """Return the replies to these messages. Each can be pulled once. Flower 1.43 uses the second name."""
        if message_ids is None and reply_to_message_ids is None:
            raise ArgumentError("pull_messages needs the ids that push_messages has returned")
        wanted = [*(message_ids or ()), *(reply_to_message_ids or ())]
        return [self._replies.pop(message_id) for message_id in wanted if message_id in self._replies]

    def send_and_receive(self, messages: Iterable[Message], *, timeout: float | None = None) -> list[Message]:
        """Send the messages and return the replies that are in time, in the order of the messages."""
        return self.pull_messages(self._deliver_messages(messages, timeout))

    def _run_client(self, node: int, message: Message) -> Message:
        context = copy.copy(self.contexts[node])
        context.state = _copy_content(context.state)
        try:
            reply = self._apps[node](_copy_message(message), context)
            if not isinstance(reply, Message):
                raise ArgumentError(f"a ClientApp must return a Message, not {type(reply).__name__}")
        except Exception as error:  # every error in a client is the client's, as in Flower
            reason = f"{type(error).__name__}: {error}"
            return Message(Error(CLIENT_APP_RAISED_EXCEPTION, reason), reply_to=message)
        self.contexts[node] = context
        return _copy_message(reply)


def _copy_message(message: Message) -> Message:
    """Return a copy of the message for the other side, so that later changes on one side do not reach the other."""
    duplicate = copy.copy(message)
    if duplicate.has_content():
        duplicate.content = _copy_content(duplicate.content)
    return duplicate


def _copy_content(content: RecordDict) -> RecordDict:
    # The bytes of an array cannot change, so only their containers are copied.
    records = {
        name: ArrayRecord(dict(record)) if isinstance(record, ArrayRecord) else copy.deepcopy(record)
        for name, record in content.items()
    }
    return RecordDict(records)
