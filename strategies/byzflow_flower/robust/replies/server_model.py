"""The server's model through a round: as it is sent, as the loss and the strategy get it, and as it is sent next."""

from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import replace
from itertools import chain
from logging import getLogger
from typing import Any, ClassVar

import numpy as np
from flwr.app import Array, ArrayRecord, Message
from numpy.typing import NDArray

from byzflow import Operator
from byzflow.aggregation.arrays.common_numbers import Restore
from byzflow.aggregation.validation.server_loss import Loss
from byzflow.common.attributes import StoredPart
from byzflow.common.text.name_lists import join_names
from byzflow.engine.array_passes import Addresses, ModelLoss
from byzflow_flower.arrays.npy import allocate_array, encode_array
from byzflow_flower.arrays.records import copy_arrays
from byzflow_flower.arrays.sent_model import Arrays, SentModel, list_infinite_arrays
from byzflow_flower.arrays.ties import Ties
from byzflow_flower.arrays.trained_arrays import add_frozen_arrays, extract_sent_model, select_trained_arrays

logger = getLogger("flwr")  # Flower's own


class ServerModel(StoredPart):
    """The model of the latest round. `record` is all that was sent, and `sent` the part that clients send back."""

    STORED: ClassVar = {
        "record": "record",
        "buffers": "buffers",
        "differences": "differences",
        "open_buffers": "open_buffers",
        "constants": "infinite",
        "attached": "_attached",
        "has_matched": "_has_matched",
    }
    sent: SentModel
    differences: frozenset[str] = frozenset()
    """The arrays for which this round's replies hold differences or gradients."""
    open_buffers: frozenset[str] = frozenset()
    """The buffers of which the strategy gets the replies' median, and makes the next values itself."""

    def __init__(self, tied: Mapping[str, str] | None) -> None:
        self.ties = Ties(tied)
        self.record = ArrayRecord()
        self.buffers: Arrays = {}  # their values in the next model
        self.infinite: Collection[str] | None = None  # the buffers that the first model has with Inf
        self._attached: frozenset[str] = frozenset()
        self._has_matched = False

    def record_sent_model(
        self, messages: Sequence[Message], names: Collection[str], trained: Sequence[str], buffers: Sequence[str] | None
    ) -> None:
        """Take the model from a round's messages. `names` are those of the model that the strategy was given."""
        self.record = extract_sent_model(messages)
        part = select_trained_arrays(self.record, trained)
        untrained = {name: array for name, array in self.record.items() if name not in part}
        is_first = not hasattr(self, "sent")
        self.sent = SentModel.from_record(part, buffers, self.infinite, untrained)
        if self.infinite is None:
            self.infinite = list_infinite_arrays(self.sent.buffer_values)
        self._attached = frozenset(name for name in self.record if names and name not in names)
        if is_first:
            self.ties.check_against_model(self.record)
            self.ties.check_unreturned_arrays(self.record, self.record.keys() - part.keys(), part.keys())
            if warning := self.sent.describe_if_mostly_integers():
                logger.warning("configure_train: %s", warning)

    @property
    def origin(self) -> SentModel:
        """The reply of a client that changes nothing: the model that was sent, with zeros for the differences."""
        if not self.differences:
            return self.sent
        arrays = dict(self.sent.arrays)
        for name in self.differences:
            arrays[name] = np.zeros(arrays[name].shape, arrays[name].dtype)
        return replace(self.sent, arrays=arrays)

    def match_returned_arrays(self, replies: Sequence[Arrays], f: int) -> None:
        """Find arrays that are only for the clients, by the names that clients send back, and refuse a possible tie.

        An array counts as returned, or as left out, if more than f clients agree. So malicious ones end no run.
        """
        senders = Counter(chain.from_iterable(replies))
        # A strategy may attach arrays to the model, as FedPer does with a head. It does not expect them back.
        self.record = self.record.copy()
        for name in self._attached:
            if 2 * senders[name] <= len(replies):
                self.record.pop(name, None)
        if not (sent_back := {name for name, count in senders.items() if count > f}):
            return
        left_out = {name for name in self.record if name not in sent_back and len(replies) - senders[name] > f}
        self.ties.check_unreturned_arrays(self.record, left_out, sent_back)
        unsent = [name for name in self.sent.arrays if name in self.record and not senders[name]]
        untouched = [name for name in unsent if name not in self.ties.leaders]
        if untouched and not self._has_matched:
            logger.warning(
                "aggregate_train: no client sends back %s, so the server keeps its values; trained= names the expected "
                "arrays",
                join_names(map(repr, untouched), 3),
            )
        self._has_matched = True

    def apply_update(self, update: dict[str, NDArray[Any]], restore_common: Restore, all_floats: bool) -> ArrayRecord:
        """Return the whole model after an update, or the aggregated differences, for the strategy. `update` is emptied.

        With `all_floats`, untrained integers become floats too, because Flower's clipping multiplies them in place.
        """
        origin, buffers = self.origin, dict(self.buffers)
        replaced = {name: origin.arrays[name] for name in self.differences - update.keys()}
        replaced |= {name: buffers.pop(name) for name in self.open_buffers & buffers.keys()}
        self.buffers = buffers
        trained = origin.apply_update_for_strategy(update, restore_common)
        for name, values in replaced.items():
            trained[name] = encode_array(values if values.dtype.kind == "f" else values.astype(np.float64))
        model = add_frozen_arrays(trained, self.sent.arrays, self.record)
        arrays = {name: array for name, array in model.items() if name in self.record}
        for name, array in arrays.items():
            if all_floats and np.dtype(array.dtype).kind != "f":
                arrays[name] = encode_array(array.numpy().astype(np.float64))
        return copy_arrays(arrays)

    def add_next_buffers(self, model: ArrayRecord) -> ArrayRecord:
        """Return the result of `apply_update` with this round's buffers and ties, for a step that may save it."""
        arrays = dict(model.items())
        for name in (self.buffers.keys() & arrays.keys()) - self.differences:
            arrays[name] = encode_array(np.asarray(self.buffers[name], arrays[name].dtype))
        return copy_arrays(self.ties.copy_to_tied_names(arrays))

    def with_client_arrays(self, reply: Arrays, model: ArrayRecord) -> ArrayRecord:
        """Return `model` with the client's own values for all arrays whose next values are not decided yet."""
        own = reply.keys() - self.buffers.keys()
        return ArrayRecord({name: encode_array(reply[name]) if name in own else model[name] for name in model})

    def finalize_model(self, arrays: ArrayRecord) -> ArrayRecord:
        """Return the model that is sent out next, with the dtypes sent, new buffers and all untrained arrays."""
        restored = self.sent.restore_dtypes_and_buffers(arrays, self.buffers)
        return copy_arrays(self.ties.copy_to_tied_names(add_frozen_arrays(restored, self.sent.arrays, self.record)))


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
