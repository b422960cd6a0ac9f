"""The server's loss after an update, for aggregators such as `loss_selection`."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from flwr.app import ArrayRecord

from byzflow import Operator
from byzflow_flower.arrays.buffers import compute_median_buffers
from byzflow_flower.arrays.sent_model import Arrays
from byzflow_flower.arrays.trained_arrays import add_frozen_arrays
from byzflow_flower.robust.replies import Reply
from byzflow_flower.robust.server_model import ServerModel

ServerLoss = Callable[[ArrayRecord], Any]


def choose_array_f(operator: Operator, f: int, num_replies: int) -> int:
    """Return how many clients must not decide a buffer or a tie: f, and any minority for a rule that needs no f."""
    return max(f, (num_replies - 1) // 2) if operator.needs_server_loss else f


def make_update_loss(
    server_loss: ServerLoss, model: ServerModel, replies: Sequence[Reply], f: int, keeps_buffers: bool
) -> Callable[[Arrays], Any]:
    """Return a function from an update to the loss of the whole next model, with its buffers, ties and frozen arrays.

    The next model is that of FedAvg: the wrapped strategy has a state, and cannot try a step.
    """
    sent = model.sent
    model.match_returned_arrays(replies, f)
    buffers = sent.buffer_values if keeps_buffers else compute_median_buffers(sent, replies, f)
    buffers |= {name: sent.arrays[name] for name in model.open_buffers}  # their replies may be differences

    def compute_loss(update: Arrays) -> Any:
        arrays = add_frozen_arrays(sent.apply_update(update, buffers), sent.record, model.record)
        whole = ArrayRecord({name: array for name, array in arrays.items() if name in model.record})
        return server_loss(model.ties.copy_to_tied_names(whole))

    return compute_loss
