"""A filter against backdoors, by the input directions of each layer."""

import math
import warnings
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, ClassVar, Literal, NamedTuple

import torch
from torch import Tensor

from byzflow.errors import ExtraError, RowsError, SpecError
from byzflow.gram import Floats, Gram
from byzflow.layout import Layout, Span
from byzflow.operators import Measures, PreAggregator, Step, param
from byzflow.passes import PerRow, materialize_rows
from byzflow.rows import AnyRows, Mixed
from byzflow_preaggregators.clipping import compute_clip_factors
from byzflow_preaggregators.input_moments import compute_moment, compute_moment_shape, score_clients

MIN_CLIENTS = 3
READ_ELEMENTS = 1 << 17


class _Matrix(NamedTuple):
    """A leaf with two axes or more, and the place of its moment in the state of a client.

    That state is one float32 vector: the mean moment of each matrix, and last the total weight of the rounds in it.
    """

    leaf: int
    outputs: int
    inputs: int
    place: slice

    def view_moment(self, state: Tensor) -> Tensor:
        return state[self.place].view(compute_moment_shape(self.inputs))


@dataclass(frozen=True)
class DirectionFilter(PreAggregator):
    """Filter backdoors: drop clients that update a layer along input directions few others use. Needs n >= 3.

    It often fails against an attacker that knows it, and against a trigger along directions that honest data use. It
    fails if more than a third of the clients share the trigger. It drops honest clients with inputs of their own, such
    as a site with another sensor. It reads no biases, and does not see which tokens of an embedding a client uses. It
    is byzflow's own rule, and has no proof. Use it in front of a robust aggregator: `arc | direction_filter | caf`.

    A layer's update is made of the client's inputs, so the trigger of a backdoor is a direction that few clients use.
    Each array with two axes or more is a matrix U of outputs by inputs, such as a convolution or a LoRA factor. Updates
    without a matrix are refused. "Usual" is the (n // 3 + 1)-th largest value of the n clients.

    1. Updates are clipped to the median norm, and divided by it. The inputs form blocks of at most 32.
    2. A client's moment C is the running mean of `U.T @ U` in a block, over the rounds in which it took part.
    3. Its direction v is the top eigenvector of `P @ C`, after six power steps. P is a weighted mean of the inverses Q
       of `C + r I`, with the weights `1 / (1 + trace(Q @ mean C))`. The ridge r is 0.003 times the median client's mean
       diagonal in the layer.
    4. Its ratio is `v.T @ C @ v`, divided by r plus the clients' usual value along v. The largest of all blocks counts.
    5. Its score is that ratio, divided by the usual ratio if that is above 1. The largest of all layers counts.

    Clients with a score above `max_score` are dropped, but always fewer than half. A dropped client has weight 0 and
    counts as missing, so the next stages keep their f. The state has `moments`, 32 numbers for each input and client,
    and `drop_counts`, the number of rounds in which each client was dropped.
    """

    name: ClassVar[str] = "direction_filter"
    measures: ClassVar[Measures] = "norms"
    needs_matrices: ClassVar[bool] = True
    drops_rows: ClassVar[bool] = True
    per_row: ClassVar[tuple[str, ...]] = ("drop_counts",)
    max_score: float = param("outlier score above which a client is dropped; a typical client scores 1", 5.0, gt=1)
    beta: float = param("decay of each client's running statistics, per round", 0.9, ge=0, lt=1)
    output_axis: Literal["first", "last"] = param("axis of a layer's outputs; last in Keras and Flax", "first")

    @property
    def min_senders(self) -> int:
        """3."""
        return MIN_CLIENTS

    def weights(
        self, gram: Gram, *, moments: Sequence[Tensor | None] | None = None, drop_counts: Tensor | None = None
    ) -> Tensor:
        """Return a diagonal matrix with 0 for each dropped row, and 1 for the others: (n, n)."""
        matrices = list(self._list_matrices(gram.rows.layout))
        if not matrices:
            # After a round with matrices the settings are right, and one client's odd reply must not end the run.
            raise (SpecError if moments is None else RowsError)(
                f"{self.name} needs weight matrices, and no array of an update has two axes (the first has shape "
                f"{gram.rows.layout.leaves[0].shape}): pass each update as a dict or a list of layers, or remove it"
            )
        states = _load_states(moments, gram.n, matrices[-1].place.stop + 1)
        norms = gram.squared_norms.sqrt()
        compared = ((norms > 0) & norms.isfinite()).nonzero().flatten().tolist()  # a zero row has no direction
        median_norm = float(norms[compared].median()) if compared else 1.0
        clipping = torch.diag(compute_clip_factors(norms, median_norm)).numpy()
        new_states = [
            self._update_state(states[row], mix_rows(gram.rows, clipping[row, None]), median_norm, matrices)
            for row in compared
        ]
        scores = torch.zeros(gram.n, dtype=torch.float32)
        if len(compared) >= MIN_CLIENTS:
            layers = [score_clients([matrix.view_moment(state) for state in new_states]) for matrix in matrices]
            scores[compared] = torch.stack(layers).amax(0)
        majority_score = float(scores.kthvalue(gram.n // 2 + 1).values)  # more than half of the rows stay
        dropped = (scores > max(self.max_score, majority_score)) | norms.isinf()
        for row, state in zip(compared, new_states, strict=True):
            states[row] = state
        counts = dropped.double() + (0 if drop_counts is None else drop_counts)
        gram.notes[self.name] = {"moments": PerRow(states), "drop_counts": counts}
        return torch.diag((~dropped).double())

    def remember(self, step: Step) -> Mapping[str, Any]:
        """Return the new moments and counts."""
        assert step.gram is not None
        return dict(step.gram.notes[self.name])

    def _list_matrices(self, layout: Layout) -> Iterator[_Matrix]:
        start = 0
        for index, leaf in enumerate(layout.leaves):
            if len(leaf.shape) >= 2 and leaf.numel:
                outputs = leaf.shape[0 if self.output_axis == "first" else -1]
                stop = start + math.prod(compute_moment_shape(leaf.numel // outputs))
                yield _Matrix(index, outputs, leaf.numel // outputs, slice(start, stop))
                start = stop

    def _update_state(self, past: Tensor | None, row: Mixed, unit: float, matrices: Sequence[_Matrix]) -> Tensor:
        """Return a client's next state, on the CPU. `row` is its clipped update, measured in multiples of `unit`."""
        state = torch.zeros(matrices[-1].place.stop + 1, dtype=torch.float32, device=row.layout.device)
        unit = max(unit, torch.finfo(row.layout.dtype).tiny)
        for matrix in matrices:
            moment = matrix.view_moment(state)
            for block, part in self._read_matrix(row, matrix):
                part_moment = compute_moment(part.to(row.layout.dtype).div_(unit).float(), moment.shape[1])
                moment[block : block + len(part_moment)].add_(part_moment)
        state, weight = state.cpu(), 1.0
        if past is not None:  # a mean and not a sum, or clients that are sampled often would stand out
            weight += self.beta * float(past[-1])
            state.lerp_(past, 1 - 1 / weight)
        state[-1] = weight
        return state

    def _read_matrix(self, row: Mixed, matrix: _Matrix) -> Iterator[tuple[int, Tensor]]:
        """Yield copies of the parts of a matrix, (some outputs, some inputs), each with its first block of inputs."""
        is_transposed, width = self.output_axis == "last", compute_moment_shape(matrix.inputs)[1]
        group = width * matrix.outputs if is_transposed else matrix.inputs  # coordinates that are read together
        size, step = matrix.outputs * matrix.inputs, max(1, READ_ELEMENTS // group) * group
        for start in range(0, size, step):
            ((values,),) = materialize_rows(row.cut(Span(matrix.leaf, start, min(start + step, size))))
            yield (start // group, values.view(-1, matrix.outputs).T) if is_transposed else (0, values.view(-1, group))


def mix_rows(rows: AnyRows, weights: Floats) -> Mixed:
    """Return weights @ rows. It reads only the stored rows that have a weight in it, also behind a pre-aggregator."""
    if isinstance(rows, Mixed) and rows.parts:
        return Mixed(rows.parts, weights @ rows.lines)
    return Mixed([rows], weights)


def _load_states(moments: Sequence[Tensor | None] | None, n: int, size: int) -> list[Tensor | None]:
    """Return the state of each row on the CPU. That of other layers is None: the trained layers may change in a run."""
    if moments is None:
        return [None] * n
    if len(moments) != n or not all(state is None or isinstance(state, Tensor) for state in moments):
        raise ExtraError(f"moments needs a tensor or None for each of {n} rows: pass the state of the last call")
    if others := sum(state is not None and state.shape != (size,) for state in moments):
        warnings.warn(
            f"direction_filter: the moments of {others} clients belong to other layers, so they start anew",
            stacklevel=2,
        )
    return [None if state is None or state.shape != (size,) else state.to("cpu", torch.float32) for state in moments]
