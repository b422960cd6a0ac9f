"""The sum of each client's updates as they counted. A receiver books its rounds here."""

from __future__ import annotations

import json
import math
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
import torch

from byzflow.aggregation.arrays.model_arrays import find_statistics
from byzflow.aggregation.arrays.state_dicts import Leaf, averages_statistics
from byzflow.aggregation.contributions.terms import UNBOOKED, Vector, add_terms, check_weights, list_terms, read_update
from byzflow.aggregation.round.updates import Arrays, RoundUpdates
from byzflow.engine.array_passes import ArrayPasses
from byzflow.engine.result import Aggregation
from byzflow.errors import SpecError
from byzflow.gram import Floats
from byzflow.layout import Span
from byzflow.operators import Operator
from byzflow.rows import Shifted, view_as_tensor

Client = int | str
Part = tuple[Shifted, Aggregation, Sequence[int]]
"""One call of the aggregator: its rows, its result, and the places of those rows among the round's updates."""
MAX_BYTES = 2 << 30
"""Of the clients' own sums. The shared sum and the first model come on top."""
BYTES_PER_NUMBER = 4
SHARED = "other clients"
"""The key of the one sum for all clients that found no room."""


class Sums:
    """Flat float32 vectors on the CPU. An array joins them, at their end, in the first round that changes it.

    Attributes
    ----------
    shapes, start : the booked arrays in their order, and their values before that round.
    names : the name of each client, if its id is none.
    ties : the booked array that each tied array follows.
    rounds : the number of booked rounds.
    """

    def __init__(self, state: Mapping[str, Any] | None = None) -> None:
        self.shapes: dict[str, tuple[int, ...]] = {}
        self.start: Vector = np.zeros(0, np.float32)
        self.by_client: dict[Client, Vector] = {}
        self.names: dict[Client, str] = {}
        self.ties: dict[str, str] = {}
        self.rounds = 0
        self._has_checked_size = False
        self._clients: Mapping[Any, Client] = {}
        if state is not None:
            self._load(state)

    check_aggregator = staticmethod(check_weights)

    def check_size(self, numbers: int, clients: int, remedy: str) -> None:
        """Raise SpecError if the sums of so many clients would be too large, unless the run has begun."""
        size = BYTES_PER_NUMBER * numbers * clients
        if size > MAX_BYTES and not (self.rounds or self._has_checked_size):
            raise SpecError(
                f"contributions may take {format_size(MAX_BYTES)}, and {clients} clients with {numbers:,} trained "
                f"numbers need {format_size(size)}: {remedy}"
            )
        self._has_checked_size = True

    def describe_size(self, numbers: int, clients: int, files: int) -> str:
        """Return a line on the room that the sums take, in memory and in so many checkpoints."""
        size = BYTES_PER_NUMBER * numbers * (max(clients, len(self.by_client)) + 1)
        on_disk = f", and {format_size(files * size)} in the {files} checkpoints that stay" if files else ""
        return f"contributions take up to {format_size(size)} of memory{on_disk}"

    def label(self, clients: Mapping[Any, Client], names: Mapping[Any, str], ties: Mapping[str, str]) -> None:
        """Take the client behind some senders, and the senders' names. A sum follows its name to a new id."""
        self._clients = clients
        self.ties = dict(ties)
        owners = {name: client for client, name in self.names.items()}
        for sender, name in names.items():
            client = clients.get(sender, sender)
            earlier = owners.get(name, client)
            self.names.pop(earlier, None)
            if earlier in self.by_client and client not in self.by_client:
                self.by_client[client] = self.by_client.pop(earlier)
        self.names |= {clients.get(sender, sender): name for sender, name in names.items()}

    def check_first_updates(self, rows: Shifted, missing: int, f: int) -> None:
        """Do `check_size` for a host that learns of its model and its clients only from their updates."""
        if self.rounds or self._has_checked_size:
            return
        passes = ArrayPasses(rows)
        is_trained = (passes.norms.l2 > 0).sum(1) > f  # f attackers must not cause the refusal
        remedy = "train fewer arrays, as with LoRA, or remove contributions"
        self.check_size(int(passes.sizes[is_trained].sum()), rows.n + missing, remedy)

    def book_round(
        self, updates: RoundUpdates, parts: list[Part], step: Arrays, divisors: Mapping[Any, float], operator: Operator
    ) -> None:
        """Add a round, and empty its `parts`. An array of `step` is that of its last part, over its divisor."""
        pending = set(step)
        if averages_statistics(operator):  # a removal could make a variance negative
            pending.difference_update(find_statistics(updates.start))
        while parts:
            rows, result, indices = parts.pop()
            names = [str(leaf.name) for leaf in rows.layout.leaves]
            terms = list_terms(result, rows)
            for place, name in enumerate(names):
                if name not in pending:
                    terms[place, :, 1] = 0
                elif name in divisors:
                    terms[place, :, 1] /= divisors[name]
            new = [(place, name) for place, name in enumerate(names) if name in pending and name not in self.shapes]
            changed = [name for place, name in new if _is_changed(step[name], rows, place, terms[place])]
            self._add_arrays({name: updates.start[name] for name in changed})
            pending.difference_update(names)
            sums: list[Vector | None] = [None] * rows.n
            for row in sorted(set(range(rows.n)).difference(result.rejected)):
                sums[row] = self._open_sum(updates.senders[indices[row]])
            add_terms(sums, self._list_offsets(rows), rows, terms)
        self.rounds += 1

    def locate_arrays(self) -> dict[str, slice]:
        """Return the place of each booked array in the vectors."""
        places = {}
        start = 0
        for name, shape in self.shapes.items():
            places[name] = slice(start, start := start + math.prod(shape))
        return places

    def state_dict(self) -> dict[str, Any]:
        """Return plain data that hold the vectors themselves. Stored files have these keys."""
        labels = {"shapes": self.shapes, "names": list(self.names.items()), "ties": self.ties}
        clients = list(self.by_client)
        sums = {str(place): self.by_client[client] for place, client in enumerate(clients)}
        return {
            "rounds": self.rounds,
            "labels": json.dumps(labels | {"clients": clients}),
            "start": self.start,
            "sums": sums,
        }

    def _load(self, state: Mapping[str, Any]) -> None:
        """Take copies of the vectors. Raises ValueError for a wrong length, since the kernel checks no bounds."""
        labels = json.loads(state["labels"])
        self.shapes = {name: tuple(np.empty(shape, []).shape) for name, shape in labels["shapes"].items()}
        size = sum(map(math.prod, self.shapes.values()))
        vectors = [np.array(vector, np.float32).reshape(size) for vector in (state["start"], *state["sums"].values())]
        self.start = vectors[0]
        self.by_client = dict(zip(labels["clients"], vectors[1:], strict=True))
        self.names = dict(labels["names"])
        self.ties = dict(labels["ties"])
        self.rounds = int(state["rounds"])

    def _add_arrays(self, arrays: Arrays) -> None:
        if not arrays:
            return
        self.shapes |= {name: tuple(array.shape) for name, array in arrays.items()}
        self.start = np.concatenate([self.start, *map(flatten_array, arrays.values())])
        for client, total in self.by_client.items():
            self.by_client[client] = np.pad(total, (0, len(self.start) - len(total)))

    def _list_offsets(self, rows: Shifted) -> Any:
        """Return where each array of the rows begins in the vectors."""
        places = self.locate_arrays()
        offsets = np.full(len(rows.layout.leaves), UNBOOKED)
        for index, leaf in enumerate(rows.layout.leaves):
            if leaf.name in places and leaf.shape == self.shapes[leaf.name]:  # an app's model may grow
                offsets[index] = places[leaf.name].start
        return offsets

    def _open_sum(self, sender: Any) -> Vector:
        client = self._clients.get(sender, sender)
        if client not in self.by_client and (len(self.by_client) + 1) * self.start.nbytes > MAX_BYTES:
            client = SHARED
        if client not in self.by_client:
            self.by_client[client] = np.zeros_like(self.start)
        return self.by_client[client]


def _is_changed(change: Leaf, rows: Shifted, leaf: int, terms: Floats) -> bool:
    """Return whether an update has caused the largest change of an array. A sum of models has rounding errors too."""
    if not change.any():
        return False
    position = int(abs(change).argmax())
    span = Span(leaf, position, position + 1)
    return any(read_update(rows, row, span).any() for row in np.flatnonzero(terms[:, 1]))


def flatten_array(array: Leaf) -> Vector:
    tensor = array if isinstance(array, torch.Tensor) else view_as_tensor(array)
    return tensor.detach().to("cpu", torch.float32).reshape(-1).numpy()


def format_size(size: int) -> str:
    return f"{size / 2**30:,.2f} GiB" if size >= 2**30 else f"{size / 2**20:.3g} MiB"
