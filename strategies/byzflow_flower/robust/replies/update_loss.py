"""The server's loss after an update, for aggregators such as `loss_selection`."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any

import numpy as np
from flwr.app import Array

from byzflow import Operator
from byzflow.aggregation.validation.server_loss import Loss
from byzflow.engine.array_passes import Addresses, ModelLoss
from byzflow_flower.arrays.npy import allocate_array
from byzflow_flower.arrays.records import copy_arrays
from byzflow_flower.arrays.sent_model import Arrays
from byzflow_flower.arrays.trained_arrays import add_frozen_arrays
from byzflow_flower.robust.replies.server_model import ServerModel


def choose_array_f(operator: Operator, f: int, num_replies: int) -> int:
    """Return how many clients must not decide a buffer or a tie: f, and any minority for a rule that needs no f."""
    return max(f, (num_replies - 1) // 2) if operator.needs_server_loss else f


class UpdateLoss(ModelLoss):
    """A function from an update to the loss of the whole next model, with its buffers, ties and frozen arrays.

    The next model is that of FedAvg: the wrapped strategy has a state, and cannot try a step.
    """

    def __init__(self, server_loss: Loss, model: ServerModel, buffers: Arrays) -> None:
        self._server_loss = server_loss
        self._model = model
        self._buffers = buffers
        self._written: dict[str, Array] = {}

    def __call__(self, update: Arrays) -> Any:
        self._written.clear()
        return self._evaluate(self._model.sent.build_arrays(update, self._buffers))

    def evaluate_written(self, names: Sequence[str], write: Callable[[Addresses, Addresses], None]) -> Any:
        sent = self._model.sent
        starts = [np.asarray(sent.arrays[name], sent.arrays[name].dtype.newbyteorder("="), order="C") for name in names]
        addresses = []
        for name, start in zip(names, starts, strict=True):
            # Freed one at a time, the last candidate's memory is reused, unless the user's function has kept it.
            # Freed as a whole, it would return to the system, whose new pages cost more than the sum.
            self._written.pop(name, None)
            self._written[name], address = allocate_array(start)
            addresses.append(address)
        write([start.ctypes.data for start in starts], addresses)
        trained = sent.build_arrays({}, self._buffers)
        for name in names:
            trained[name] = self._written[name]
        return self._evaluate(trained)

    def _evaluate(self, trained: Mapping[str, Array]) -> Any:
        model = self._model
        whole = add_frozen_arrays(trained, model.sent.record, model.record)
        kept = {name: array for name, array in whole.items() if name in model.record}
        return self._server_loss(copy_arrays(model.ties.copy_to_tied_names(kept)))
