"""The sum of each client's updates as they counted: clipped and weighted. A receiver books its rounds here."""

import json
import math
from collections.abc import Collection, Mapping, Sequence
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray

from byzflow.aggregation.arrays.model_arrays import find_statistics
from byzflow.aggregation.arrays.state_dicts import Leaf, averages_statistics
from byzflow.engine.array_passes import ArrayPasses, pack_sum
from byzflow.engine.passes.interface import choose_passes
from byzflow.engine.result import Aggregation
from byzflow.engine.screening import ScreenedMixing
from byzflow.errors import SpecError
from byzflow.gram import Floats
from byzflow.layout import Span
from byzflow.operators import ClampedMixing, Mixing, Operator, RowsOperator
from byzflow.registry.auto import USE_AUTO, skip_filters
from byzflow.rows import Shifted, view_as_tensor

Arrays = Mapping[str, Any]
Client = int | str
Vector = NDArray[np.float32]  # sums in bfloat16 were a third off after 1,000 rounds
Part = tuple[Shifted, Aggregation, Sequence[int]]  # a call of the aggregator, and each row's place in the round
BYTES_PER_NUMBER = 4
MAX_BYTES = 2 << 30  # of the clients' own sums. The shared sum and the first model come on top
SHARED = "other clients"  # the key of the one sum for all that found no room


class Sums:
    """Flat vectors on the CPU. An array joins them, at their end, in the first round that changes it.

    `start` has each array as it was before that round. `ties` has the booked array that each tied one follows.
    """

    def __init__(self, state: Mapping[str, Any] | None = None) -> None:
        """Take copies of a state's vectors. NumPy raises ValueError for an invalid shape, or a wrong length."""
        self.shapes: dict[str, tuple[int, ...]] = {}
        self.start: Vector = np.zeros(0, np.float32)
        self.by_client: dict[Client, Vector] = {}
        self.names: dict[Client, str] = {}
        self.ties: dict[str, str] = {}
        self.rounds = 0
        self._has_begun = False
        self._clients: Mapping[Any, Client] = {}
        if state is None:
            return
        labels = json.loads(state["labels"])
        self.shapes = {name: np.broadcast_shapes(shape) for name, shape in labels["shapes"].items()}
        size = sum(map(math.prod, self.shapes.values()))
        self.start, *sums = (np.array(x, np.float32).reshape(size) for x in (state["start"], *state["sums"].values()))
        self.by_client = dict(zip(labels["clients"], sums, strict=True))
        self.names = dict(labels["names"])
        self.ties = dict(labels["ties"])
        self.rounds = int(state["rounds"])
        self._has_begun = self.rounds > 0

    def check_aggregator(self, operator: Operator) -> None:
        """Raise SpecError unless the result is a weighted sum of the updates. Other weights are only estimates."""
        last = operator.parts[-1]
        if isinstance(last, ScreenedMixing):
            has_weights = len(skip_filters(operator).parts) == 1
        elif isinstance(last, RowsOperator):
            reports_weights = type(last).explained is not RowsOperator.explained
            has_weights = reports_weights and not last.by_leaf and not isinstance(last, ClampedMixing)
        else:
            has_weights = isinstance(last, Mixing) and type(last).finish is Mixing.finish
        if not has_weights:
            raise SpecError(f"contributions needs exact weights of the updates, which {operator} lacks: {USE_AUTO}")

    def check_size(self, numbers: int, clients: int, remedy: str) -> None:
        """Raise SpecError if the sums of so many clients would be too large, unless the run has begun."""
        size = BYTES_PER_NUMBER * numbers * clients
        if size > MAX_BYTES and not self._has_begun:
            need = f"{clients} clients with {numbers:,} trained numbers need {size / 2**20:,.0f} MiB"
            raise SpecError(f"contributions may take {MAX_BYTES >> 20:,} MiB, and {need}: {remedy}")
        self._has_begun = True

    def check_first_updates(self, rows: Shifted, missing: int, f: int) -> None:
        """Do `check_size` for a host that learns of its model and its clients only from their updates."""
        if not self._has_begun:
            passes = ArrayPasses(rows)
            is_trained = (passes.norms.l2 > 0).sum(1) > f  # f attackers must not cause the refusal
            self.check_size(int(passes.sizes[is_trained].sum()), rows.n + missing, "train fewer arrays, as with LoRA")

    def describe_size(self, numbers: int, clients: int, files: int) -> str:
        mib = BYTES_PER_NUMBER * numbers * (max(clients, len(self.by_client)) + 1) / 2**20
        text = f"contributions take up to {mib:,.1f} MiB of memory"
        if files:
            text += f", and {files * mib:,.1f} MiB in the {files} checkpoints that stay. "
            text += f"Each round writes up to {mib:,.1f} MiB, however few clients it samples"
        return text

    def identify(self, nodes: Collection[int], clients: Mapping[int, str], names: Mapping[int, str]) -> None:
        """Take the connected nodes, the client ids behind some, and their names. A sum follows its name to a new id."""
        self._clients = clients
        self.names |= {clients.get(node, node): name for node, name in names.items()}
        present = {clients.get(node, node) for node in nodes}
        successors = {name: client for client, name in self.names.items() if client in present}
        for client in list(self.by_client):
            if client not in present and self.names.get(client) in successors:
                successor = successors[self.names[client]]
                self.by_client[successor] = self.by_client.pop(client) + self.by_client.get(successor, 0)

    def book_round(
        self, parts: list[Part], sent: Any, step: Arrays, divisors: Mapping[Any, float], operator: Operator
    ) -> list[str]:
        """Add a round, empty its `parts`, and return the changed arrays that found no room.

        `sent` is the round's `RoundUpdates`. An array of `step` is that of its last part, over its divisor.
        """
        pending = set(step)
        omitted = []
        if averages_statistics(operator):  # a removal could make a variance negative
            pending.difference_update(find_statistics(sent.start))
        while parts:
            rows, result, places = parts.pop()
            accepted = sorted(set(range(rows.n)).difference(result.rejected))
            rows = rows.take(accepted)
            terms = _list_terms(result, accepted, len(rows.layout.leaves))
            leaves = {str(leaf.name): index for index, leaf in enumerate(rows.layout.leaves) if leaf.name in pending}
            pending.difference_update(leaves)
            new = [name for name in leaves if name not in self.shapes]
            if changed := [name for name in new if _is_changed(step[name], rows, leaves[name], terms)]:
                senders_by_leaf = (ArrayPasses(rows).norms.l2 > 0).sum(1)
                changed.sort(key=lambda name: -senders_by_leaf[leaves[name]])  # an attacker's own arrays come last
                omitted += self._add_arrays({name: sent.start[name] for name in changed}, rows.n)
            offsets = np.zeros(len(terms), np.int64)
            factors = np.zeros((len(terms), 1))
            for name, place in self.locate_arrays().items():
                if name in leaves and step[name].shape == self.shapes[name]:  # the kernel checks no bounds
                    offsets[leaves[name]] = place.start
                    factors[leaves[name]] = 1 / divisors.get(name, 1)
            terms[..., 1] *= factors
            sums = [self._open_sum(sent.senders[places[row]]) for row in accepted]
            choose_passes(rows).add_clipped(sums, offsets, terms)
        self.rounds += 1
        return omitted

    def locate_arrays(self) -> dict[str, slice]:
        """Return the place of each booked array in the vectors."""
        ends = [0, *np.cumsum([math.prod(shape) for shape in self.shapes.values()]).tolist()]
        return dict(zip(self.shapes, map(slice, ends, ends[1:]), strict=True))

    def state_dict(self) -> dict[str, Any]:
        """Return plain data that hold the vectors themselves. Stored files have these keys."""
        labels = {
            "shapes": self.shapes,
            "clients": [*self.by_client],
            "names": [(client, name) for client, name in self.names.items() if client in self.by_client],
            "ties": self.ties,
        }
        sums = {str(place): total for place, total in enumerate(self.by_client.values())}
        return {"rounds": self.rounds, "labels": json.dumps(labels), "start": self.start, "sums": sums}

    def _add_arrays(self, arrays: Arrays, senders: int) -> list[str]:
        """Add each array that leaves room for all sums so far, and for so many senders. Return the others."""
        room = MAX_BYTES // BYTES_PER_NUMBER // max(senders, len(self.by_client)) - len(self.start)
        added = []
        for name, array in arrays.items():
            if math.prod(array.shape) <= room:
                room -= math.prod(array.shape)
                self.shapes[name] = tuple(array.shape)
                added.append(flatten_array(array))
        if added:
            self.start = np.concatenate([self.start, *added])
            for client, total in self.by_client.items():
                self.by_client[client] = np.pad(total, (0, len(self.start) - len(total)))
        return [name for name in arrays if name not in self.shapes]

    def _open_sum(self, sender: Any) -> Vector:
        client = self._clients.get(sender, sender)
        if client not in self.by_client and (len(self.by_client) + 1) * self.start.nbytes > MAX_BYTES:
            client = SHARED
        if client not in self.by_client:
            self.by_client[client] = np.zeros_like(self.start)
        return self.by_client[client]


def flatten_array(array: Leaf) -> Vector:
    tensor = array if isinstance(array, torch.Tensor) else view_as_tensor(array)
    return tensor.detach().to("cpu", torch.float32).reshape(-1).numpy()


def _list_terms(result: Aggregation, accepted: list[int], arrays: int) -> Floats:
    """Return the limit at which each array of each accepted row was clipped, and its factor then: (arrays, n, 2)."""
    terms = np.zeros((arrays, len(accepted), 2))
    if result.clipped_sum is not None:
        rule, places = result.clipped_sum
        is_update = np.less(places, len(accepted))  # the others are votes for no change
        terms[:, np.compress(is_update, places)] = pack_sum(rule)[:, is_update]
    elif result.weights is not None:
        terms[..., 0] = np.inf
        terms[..., 1] = result.weights.numpy()[accepted]
    return terms


def _is_changed(change: Any, rows: Shifted, leaf: int, terms: Floats) -> bool:
    """Return whether an update has caused the largest change of an array. A sum of models has rounding errors too."""
    if not change.any():
        return False
    position = int(abs(change).argmax())
    values = rows.tile(Span(leaf, position, position + 1)).cpu().numpy()
    return bool(values[terms[leaf, :, 1] != 0].any())
