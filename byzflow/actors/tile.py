"""Tiles: some coordinates of n rows on a worker, and the part of an operator that runs on them.

The owner calls `run` once, which returns the result of the operator. Meanwhile it calls `turn` repeatedly. Each `turn`
returns this tile's part of the next sum, and brings the total of the previous one. If `run` is cancelled or the
connection ends, the thread that waits for a total gets an error. So nothing keeps running after the call.
"""

import asyncio
import threading
from collections.abc import Mapping, Sequence
from concurrent.futures import Future
from itertools import compress
from typing import Any, ClassVar

import torch
from torch import Tensor

from byzflow.actors.calls import await_shielded
from byzflow.actors.host import here
from byzflow.errors import ActorError, RowsError
from byzflow.operators import Nonfinite, Operator
from byzflow.registry.spec import parse
from byzflow.rows import Rows

MAX_ROWS = 1 << 16  # limits the memory: each row takes far more than the byte that it may have needed on the wire

PackedVectors = tuple[Sequence[int], Sequence[Tensor]]
"""Vectors for a tile: a 0 or 1 for each that tells whether it exists, and the (k, b) values of each leaf."""


class Tile:
    """One shard: a range of coordinates of all n updates. Subclass it for rows that a worker computes or reads itself.

    Each of `leaves` is an (n, b) tensor or array, or a list of n vectors. Together they are this tile's coordinates.
    For workers behind `tcp://`, a subclass needs an entry point of the group `byzflow.remote` there.
    """

    remote_methods: ClassVar[tuple[str, ...]] = ("shape", "run", "turn")

    def __init__(self, *leaves: Any) -> None:
        """Raises RowsError for leaves that do not fit each other, or for more than 65,536 rows."""
        n = max(map(len, leaves), default=0)
        if n > MAX_ROWS:
            raise RowsError(f"a tile of {n} rows; it may have {MAX_ROWS}: are rows and columns exchanged?")
        self.rows = Rows.of([{str(k): leaf[i] for k, leaf in enumerate(leaves) if i < len(leaf)} for i in range(n)])
        self._sums: _SumExchange | None = None

    def shape(self) -> list[Any]:
        """Return n, and the length and the dtype of each leaf."""
        return [self.rows.n, [[leaf.numel, str(leaf.dtype).removeprefix("torch.")] for leaf in self.rows.layout.leaves]]

    async def run(self, *call: Any) -> dict[str, Any]:
        """Return this tile's part of an aggregation as plain data.

        `call` is the operator, `nonfinite`, `audit`, the extras, and those of them that have d coordinates. A flag
        for each leaf may follow, which tells whether the leaf takes part.
        """
        if self._sums is not None:
            raise ActorError("an operator runs on this tile already; one call after the other")
        sums = self._sums = _SumExchange()
        work: asyncio.Future[dict[str, Any]] = asyncio.ensure_future(here().call(self._run_operator, (sums, *call)))
        try:
            return await await_shielded(work)
        except asyncio.CancelledError:
            sums.close()
            await asyncio.wait([work])
            raise
        finally:
            sums.close()
            self._sums = None

    async def turn(self, total: Tensor | None) -> Tensor | None:
        """Bring the total of the last sum, and return this tile's part of the next one, or None at the end.

        `total` is None in the first turn. Call `run` before. Raises ActorError if this tile does not wait for a total.
        """
        if self._sums is None:
            return None
        return await self._sums.swap_total_for_part(total)

    def _run_operator(
        self,
        sums: _SumExchange,
        operator: str | Operator,
        nonfinite: Nonfinite,
        audit: bool,
        extras: Mapping[str, Any],
        vectors: Mapping[str, PackedVectors],
        leaf_mask: Sequence[bool] | None = None,
    ) -> dict[str, Any]:
        if leaf_mask is not None:
            selected = compress(zip(*self.rows.sources, strict=True), leaf_mask)
            return Tile(*selected)._run_operator(sums, operator, nonfinite, audit, extras, vectors)
        stage = parse(operator)
        arguments = dict(extras)
        for name, (present, leaves) in vectors.items():
            values = self._unpack_vectors(present, leaves)
            if name == "own":
                arguments[name] = Rows.of(values).shard(sums.sum_over_tiles)
            else:
                arguments[name] = values if name in stage.memories else values[0]
        result = stage.run(self.rows.shard(sums.sum_over_tiles), nonfinite=nonfinite, audit=audit, **arguments)
        vector_names = stage.vector_names & result.state.keys()
        return {
            "many": isinstance(result.value, list),
            "value": self._stack_by_leaf(result.value if isinstance(result.value, list) else [result.value]),
            "operator": result.operator,
            "n": result.n,
            "weights": result.weights,
            "distances": result.distances,
            "rejected": list(result.rejected),
            "bound_exceeded": result.bound_exceeded,
            "state": {name: value for name, value in result.state.items() if name not in vector_names},
            "vectors": {name: self._pack_vectors(result.state[name]) for name in vector_names},
        }

    def _unpack_vectors(self, present: Sequence[int], leaves: Sequence[Tensor]) -> list[Any]:
        """Return a mapping for each vector that exists, and None for the others."""
        indices = iter(range(sum(present)))
        return [
            {str(k): leaf[i] for i in [next(indices)] for k, leaf in enumerate(leaves)} if exists else None
            for exists in present
        ]

    def _stack_by_leaf(self, vectors: Sequence[Mapping[str, Any]]) -> list[Tensor]:
        """Return the (m, b) values of m results for each leaf."""
        device = self.rows.layout.device
        return [
            torch.stack([torch.as_tensor(vector[str(k)], device=device).reshape(-1) for vector in vectors])
            if vectors
            else torch.empty(0, leaf.numel, dtype=leaf.dtype, device=device)
            for k, leaf in enumerate(self.rows.layout.leaves)
        ]

    def _pack_vectors(self, value: Any) -> list[Any]:
        """Return a vector of the state, or a list of them, as `run` takes it, after a flag for lists."""
        values = value if isinstance(value, list) else [value]
        existing = [vector for vector in values if vector is not None]
        return [isinstance(value, list), [int(vector is not None) for vector in values], self._stack_by_leaf(existing)]


class _SumExchange:
    """Passes sums between the operator's thread and the event loop on which the owner calls."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._parts: asyncio.Queue[Tensor | None] = asyncio.Queue()
        self._lock = threading.Lock()
        self._pending_total: Future[Tensor] | None = None
        self._closed = False

    def sum_over_tiles(self, part: Tensor) -> Tensor:
        """Return the sum over all tiles. Runs in the operator's thread. Raises ActorError when the run was ended."""
        future: Future[Tensor] = Future()
        with self._lock:
            if self._closed:
                raise ActorError("the call was ended before all tiles had brought their part of a sum")
            self._pending_total = future
        self._loop.call_soon_threadsafe(self._parts.put_nowait, part)
        return future.result()

    async def swap_total_for_part(self, total: Tensor | None) -> Tensor | None:
        if total is not None:
            with self._lock:
                future, self._pending_total = self._pending_total, None
            if future is None:
                raise ActorError("no sum of this tile waits for a total")
            future.set_result(total.clone())  # the operator may modify it
        return await self._parts.get()

    def close(self) -> None:
        """End the exchange. A thread that waits for a total gets an error."""
        with self._lock:
            future, self._pending_total, self._closed = self._pending_total, None, True
        if future is not None:
            future.set_exception(ActorError("the call was ended before all tiles had brought their part of a sum"))
        self._parts.put_nowait(None)
