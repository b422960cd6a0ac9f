"""The check of `server_loss`, the function from a model to its loss on clean samples of the server."""

from __future__ import annotations

from typing import Any

from byzflow.errors import ArgumentError, SpecError
from byzflow.operators import Operator

SERVER_LOSS = "server_loss"
"""The name of the extra. It has this meaning only for an operator with `needs_server_loss`."""


def check_server_loss(operator: Operator, server_loss: Any, example: str = "loss_on_my_data") -> None:
    """Raise SpecError if the aggregator needs the function and lacks it, or ignores it. `example` stands for one."""
    if server_loss is None:
        if operator.needs_server_loss:
            raise SpecError(f"{operator} needs the loss of a model on the server's data: pass server_loss={example}")
    elif not operator.needs_server_loss:
        fix = "remove server_loss, or use 'auto' with f > 0, or 'loss_selection(progress=true)'"
        raise SpecError(f"{operator} does not use a loss of the server: {fix}")
    elif not callable(server_loss):
        raise ArgumentError(f"server_loss must be a function from a model to a loss, got {type(server_loss).__name__}")
