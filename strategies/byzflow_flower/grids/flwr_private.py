"""All private parts of Flower that byzflow needs. No other file of byzflow imports them.

Tested with flwr 1.28, 1.41 and 1.42. A release that moves one of them breaks `LocalGrid` only. A run that Flower itself
starts needs none of them.
"""

from __future__ import annotations

from importlib import import_module
from typing import Any

from flwr.app import Message

RUN_ID = 1
SERVER_NODE_ID = 1


def set_server_identity() -> None:
    """Let this process create messages although Flower did not start it. Inside a run, do nothing.

    Since flwr 1.41, `Message(...)` takes its run and node from an identity of the process, and raises an error without
    one.
    """
    try:
        from flwr.supercore.task_identity import TaskIdentity
    except ImportError:  # before 1.41, the grid sets them when it sends
        return
    for name, value in {"run_id": RUN_ID, "node_id": SERVER_NODE_ID, "task_id": 1}.items():
        try:
            getattr(TaskIdentity, name)
        except RuntimeError:
            setattr(TaskIdentity, name, value)


def stamp_message(message: Message, message_id: str) -> None:
    """Set the metadata that Flower's own grids set when they send a new message."""
    metadata = message.metadata.__dict__
    metadata["_message_id"] = message_id
    metadata["_run_id"] = metadata["_run_id"] or RUN_ID
    metadata["_src_node_id"] = metadata["_src_node_id"] or SERVER_NODE_ID


def create_empty_run(run_id: int) -> Any:
    try:
        module = import_module("flwr.supercore.run")
    except ImportError:
        module = import_module("flwr.common.typing")  # before 1.41
    return module.Run.create_empty(run_id)
