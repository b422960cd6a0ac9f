"""All private names of Flower that byzflow uses. Each stands in a table that is checked before the first round.

A run that Flower itself starts needs only those of `STRATEGY_NAMES`.
"""

import inspect
import sys
from collections.abc import Callable, Iterable
from copy import copy
from functools import partial
from typing import Any

from flwr.app import ArrayRecord, Message
from flwr.serverapp.strategy import FedAvg, Strategy
from flwr.supercore.run import Run
from flwr.supercore.task_identity import TaskIdentity

from byzflow.common.private_names import PrivateNames, check_private_names

NOISE_STEP = "_add_noise_to_aggregated_arrays"
STRATEGY_NAMES = (
    PrivateNames("flwr.serverapp.strategy:FedAvg", "_check_and_log_replies"),
    PrivateNames("flwr.serverapp.strategy:DifferentialPrivacyServerSideFixedClipping", NOISE_STEP),
)
HTTP_GRID = "flwr.superlink.grid.http_grid"
GRID_NAMES = (
    PrivateNames("flwr.app:Metadata", "_message_id _run_id _src_node_id"),
    PrivateNames("flwr.app:Array", "_chunks"),
    PrivateNames(HTTP_GRID, "pull_objects", is_optional=True),
    PrivateNames(f"{HTTP_GRID}:HttpGrid", "_runtime_client _client", is_optional=True),
    PrivateNames("flwr.supercore.run:Run", "create_empty"),
    PrivateNames("flwr.supercore.task_identity:TaskIdentity.__class__", "node_id run_id task_id"),
)
PRIVATE_NAMES = STRATEGY_NAMES + GRID_NAMES

CHECK_REPLIES_STEP = "_check_and_log_replies"
LAST_LOG_MESSAGES = ("[SUMMARY]", "Strategy execution finished")
RUN_ID = 1
SERVER_NODE_ID = 1
NODE_UNAVAILABLE = 5  # the code of the error that Flower's loop makes in the name of a node that has left


def check_flower() -> None:
    """Raise ByzflowError if Flower lacks a name that a strategy needs."""
    check_private_names(STRATEGY_NAMES)


def check_all_names() -> None:
    """Raise ByzflowError if Flower lacks a name that a strategy or a grid of byzflow needs."""
    check_private_names(PRIVATE_NAMES)


class UncheckedFedAvg(FedAvg):
    """FedAvg that takes all replies: `Robust` has checked them, and Flower would end the run if metrics differ."""

    def _check_and_log_replies(
        self, replies: Iterable[Message], is_train: bool, validate: bool = True
    ) -> tuple[list[Message], list[Message]]:
        return list(replies), []


def set_server_identity() -> None:
    """Let this process create messages although Flower did not start it. Inside a run, do nothing.

    `Message(...)` takes its run and node from an identity of the process, and raises an error without one.
    """
    for name, value in {"run_id": RUN_ID, "node_id": SERVER_NODE_ID, "task_id": 1}.items():
        try:
            getattr(TaskIdentity, name)
        except RuntimeError:
            setattr(TaskIdentity, name, value)


def find_older_server_call() -> dict[str, Any]:
    """Return the variables of the older API's `Server` that calls this, or {}. It tells no strategy its `timeout`."""
    frame = inspect.currentframe()
    while frame := frame and frame.f_back:
        if frame.f_globals.get("__name__") == "flwr.server.server":
            return dict(frame.f_locals)
    return {}


def find_loop_timeout(default: float | None) -> Any:
    """Return the timeout of Flower's loop that calls this, in either API. The loop passes it to no step."""
    frame = inspect.currentframe()
    while frame := frame and frame.f_back:
        if frame.f_code is inspect.unwrap(Strategy.start).__code__:
            return frame.f_locals.get("timeout")
    return find_older_server_call().get("timeout", default)


def wrap_object_pulls(wrapper: Callable[..., Any]) -> None:
    """Let a deployment's grid call `wrapper(pull_objects, ...)` in place of its wait for the arrays of a reply."""
    module: Any = sys.modules.get(HTTP_GRID)
    if module is not None and not isinstance(module.pull_objects, partial):
        module.pull_objects = partial(wrapper, module.pull_objects)


def list_arrivals(pull: Any, ids: list[str]) -> dict[str, Callable[[list[str]], Iterable[Message]]] | None:
    """Ask a SuperLink for many replies in one request, and return a pull for each one that has begun to arrive.

    Flower's own pull would wait for the arrays of all. The result is None unless `pull` is that of its HTTP grid.
    """
    module: Any = sys.modules.get(HTTP_GRID)
    if module is None or getattr(pull, "__func__", None) is not module.HttpGrid.pull_messages:
        return None
    client = pull.__self__._runtime_client
    responses = []

    def pull_from(answer: Callable[[Any], Any], ids: list[str]) -> Any:
        grid = copy(pull.__self__)
        grid._client = copy(client)
        grid._client.PullMessages = answer
        return module.HttpGrid.pull_messages(grid, ids)

    def keep_response(request: Any) -> Any:
        responses.append(client.PullMessages(request))
        return type(responses[0])()

    pull_from(keep_response, ids)  # Flower builds the request
    pulls: dict[str, Callable[[list[str]], Iterable[Message]]] = {}
    for response in responses:
        for message, tree in zip(response.messages_list, response.message_object_trees, strict=True):
            single = type(response)(messages_list=[message], message_object_trees=[tree])
            pulls[message.metadata.reply_to_message_id] = partial(pull_from, partial(lambda one, request: one, single))
    return pulls


def drop_array_caches(records: Iterable[ArrayRecord]) -> None:
    """A deployment's grid leaves memoryviews in the arrays that it sends. Those cannot be pickled or copied."""
    for array in (array for record in records for array in record.values()):
        vars(array).pop("_chunks", None)


def stamp_message(message: Message, message_id: str) -> None:
    """Set the metadata that Flower's own grids set when they send a new message."""
    metadata = message.metadata.__dict__
    metadata["_message_id"] = message_id
    metadata["_run_id"] = metadata["_run_id"] or RUN_ID
    metadata["_src_node_id"] = metadata["_src_node_id"] or SERVER_NODE_ID


def set_sender(message: Message, node: int) -> None:
    message.metadata.__dict__["_src_node_id"] = node


def create_empty_run(run_id: int) -> Any:
    return Run.create_empty(run_id)
