"""Operators on rows whose coordinates are on several workers, as tiles.

Every worker runs the operator on its own tile. Only sums of at most n x n numbers connect the tiles. They are added in
this process, in the order of the coordinates, and returned to all workers. No worker sees the coordinates of another
one, and rows that workers hold stay there.
"""

import asyncio
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from itertools import compress
from typing import Any, Self

import torch
from torch import Tensor

from byzflow.actors.backend import Backend
from byzflow.actors.calls import task_group
from byzflow.actors.pool import ActorPool, Worker
from byzflow.actors.record_buffers import RecordBuffers
from byzflow.actors.tile import PackedVectors, Tile
from byzflow.aggregation.arrays.state_dicts import Records, is_record
from byzflow.common.arrays.numerics import is_finite
from byzflow.engine.extras import PerRow, get_declared_extras
from byzflow.engine.result import Aggregation
from byzflow.engine.run.execute import check_shardable
from byzflow.errors import ActorError, ExtraError, NeedsWholeRows, RowsError, SpecError, WorkerDied
from byzflow.layout import Layout, Leaf, Span
from byzflow.operators import Attack, Nonfinite, Operator
from byzflow.registry.spec import parse
from byzflow.rows import FLOAT_DTYPES, Rows

DTYPES = {str(dtype).removeprefix("torch."): dtype for dtype in FLOAT_DTYPES}
_FlaggedRows = tuple[list[int], Rows]
REPLICATED_FIELDS = ("many", "operator", "n", "weights", "distances", "rejected", "bound_exceeded", "state")
"""The parts of a result that must be equal on all tiles."""
WHOLE_ROWS = (
    "{} needs whole rows, and each worker has only some coordinates: remove spread=True, or use byzflow.aggregate. "
    "RobustServer(pool=...) runs it on one worker"
)


@dataclass(frozen=True)
class _TileLocation:
    """The worker of a tile, and the tile's coordinates."""

    worker: str
    backend: Backend
    number: int
    spans: tuple[Span, ...]
    leaf_mask: list[bool] | None = None
    """The leaves of the tile that `spans` describes; None for all."""

    async def invoke(self, method: str, *arguments: Any) -> Any:
        """Return the result of a method of the tile. Errors get a note with the name of the worker."""
        try:
            return await self.backend.invoke(self.number, method, arguments, {})
        except Exception as error:
            error.add_note(f"on worker {self.worker!r}")
            raise


def build_layout(places: Sequence[_TileLocation], shapes: Sequence[Any]) -> tuple[list[_TileLocation], Layout, int]:
    """Return the places with their spans, the layout of the rows, and n, from the shapes that the tiles report.

    Raises ActorError for an invalid shape, and RowsError for tiles that do not fit each other.
    """
    located: list[_TileLocation] = []
    start, dtype = 0, None
    for place, shape in zip(places, shapes, strict=True):
        match shape:
            case [int(n), [*leaves]] if n > 0 and all(map(_is_leaf_shape, leaves)):
                pass
            case _:
                raise ActorError(f"worker {place.worker!r} sent an invalid tile shape: {_describe(shape)}")
        if n != shapes[0][0]:
            raise RowsError(
                f"the tile on {place.worker!r} has {n} rows, the one on {places[0].worker!r} has {shapes[0][0]}"
            )
        spans = []
        for size, name in leaves:
            spans.append(Span(0, start, start + size))
            start += size
            dtype = DTYPES[name] if dtype is None else torch.promote_types(dtype, DTYPES[name])
        located.append(replace(place, spans=tuple(spans)))
    if not start or dtype is None:
        raise RowsError("the rows have no coordinates: there is nothing to aggregate")
    return located, Layout((Leaf(None, (start,), dtype, start),), torch.device("cpu")), shapes[0][0]


def sum_parts(places: Sequence[_TileLocation], parts: Sequence[Any]) -> Tensor:
    """Return the sum of the tiles' parts, which are flat float64 tensors. Raises ActorError for an invalid part."""
    shapes = Counter(part.shape for part in parts if isinstance(part, Tensor)).most_common(1)
    shape = shapes[0][0] if shapes else torch.Size()
    total = torch.zeros(shape, dtype=torch.float64, device="cpu")
    for place, part in zip(places, parts, strict=True):
        if not isinstance(part, Tensor) or part.dtype != torch.float64 or part.shape != shape:
            raise ActorError(
                f"worker {place.worker!r} sent an invalid part of a sum: {_describe(part)}, expected {tuple(shape)}"
            )
        total += part.detach()
        if not is_finite(total):
            raise ActorError(f"worker {place.worker!r} sent NaN, Inf or too large numbers as its part of a sum")
    return total


def join_results(places: Sequence[_TileLocation], parts: Sequence[Any], layout: Layout, rule: Operator) -> Aggregation:
    """Join the tiles' parts of a run into one result. Raises ActorError."""
    for place, part in zip(places, parts, strict=True):
        if not _is_tile_result(part, rule):
            raise ActorError(f"worker {place.worker!r} sent an invalid result of {rule}: {_describe(part)}")
        for name in REPLICATED_FIELDS:
            if not _is_close(part[name], parts[0][name]):
                raise ActorError(
                    f"workers {places[0].worker!r} and {place.worker!r} differ in {name!r} of one result of {rule}: "
                    f"{_describe(parts[0][name])} and {_describe(part[name])}; one of them is faulty"
                )
    first = parts[0]
    per_row_names = get_declared_extras(rule)
    state: dict[str, Any] = {
        k: PerRow(v) if k in per_row_names and isinstance(v, list) else v for k, v in first["state"].items()
    }
    for name, (many, present, _) in first["vectors"].items():
        packed = [part["vectors"].get(name, [None, None, []]) for part in parts]
        if any(entry[:2] != [many, present] for entry in packed):
            raise ActorError(f"workers differ in which vectors of {name!r} exist: {[entry[:2] for entry in packed]}")
        assembled = iter(_assemble_vectors(places, [entry[2] for entry in packed], sum(present), layout))
        values = [layout.restore(next(assembled)) if exists else None for exists in present]
        state[name] = PerRow(values) if many else values[0]
    vectors = _assemble_vectors(places, [part["value"] for part in parts], None if first["many"] else 1, layout)
    return Aggregation(
        value=layout.restore_all(vectors) if first["many"] else layout.restore(vectors[0]),
        operator=first["operator"],
        n=first["n"],
        weights=first["weights"],
        distances=first["distances"],
        rejected=tuple(first["rejected"]),
        bound_exceeded=first["bound_exceeded"],
        state=state,
    )


def _assemble_vectors(
    places: Sequence[_TileLocation], parts: Sequence[Sequence[Any]], count: int | None, layout: Layout
) -> list[list[Tensor]]:
    """Return `count` results of all coordinates, from the (count, b) leaves of each tile. None takes their own count.

    Memory is allocated only after all leaves were received, so a worker's claim about sizes costs nothing.
    """
    blocks: list[tuple[Span, Tensor]] = []
    for place, leaves in zip(places, parts, strict=True):
        if len(leaves) != len(place.spans):
            raise ActorError(f"worker {place.worker!r} sent {len(leaves)} leaves, expected {len(place.spans)}")
        for span, block in zip(place.spans, leaves, strict=True):
            size, dtype = span.stop - span.start, layout.leaves[span.leaf].dtype
            if not size:
                continue
            if count is None and isinstance(block, Tensor) and block.ndim == 2:
                count = len(block)
            is_valid = isinstance(block, Tensor) and block.shape == (count, size) and block.dtype in FLOAT_DTYPES
            if not is_valid or torch.promote_types(block.dtype, dtype) != dtype:
                raise ActorError(
                    f"worker {place.worker!r} sent an invalid result: {_describe(block)}, expected {dtype} of "
                    f"shape {(count, size)}"
                )
            blocks.append((span, block.detach()))
    vectors = layout.empty(count or 0)
    for span, block in blocks:
        for vector, values in zip(vectors, block, strict=True):
            vector[span.leaf][span.start : span.stop].copy_(values)
    return vectors


def _is_leaf_shape(leaf: Any) -> bool:
    match leaf:
        case [int(size), str(name)]:
            return size >= 0 and name in DTYPES
    return False


def _is_tile_result(part: Any, rule: Operator) -> bool:
    """Return whether this has the form of a result of `Tile.run`, with finite weights."""
    match part:
        case {
            "many": bool(),
            "value": [*_],
            "operator": str(),
            "n": int(),
            "weights": weights,
            "distances": distances,
            "rejected": [*rejected],
            "bound_exceeded": bool(),
            "state": dict(state),
            "vectors": dict(vectors),
        }:
            return (
                (weights is None or (_is_float64_tensor(weights) and is_finite(weights)))
                and (distances is None or (_is_float64_tensor(distances) and not bool(distances.isnan().any())))
                and all(isinstance(row, int) and row >= 0 for row in rejected)
                and state.keys() <= rule.accepts
                and vectors.keys() <= rule.vector_names
                and all(map(_is_packed_vectors, vectors.values()))
            )
    return False


def _is_float64_tensor(value: Any) -> bool:
    return isinstance(value, Tensor) and value.dtype == torch.float64 and not value.requires_grad


def _is_packed_vectors(value: Any) -> bool:
    """Return whether this is a flag for a list, a 0 or 1 for each vector, and the values."""
    match value:
        case [bool(many), [*present], [*_]]:
            return (many or len(present) == 1) and all(isinstance(flag, int) and flag in (0, 1) for flag in present)
    return False


def _is_close(one: Any, other: Any) -> bool:
    """Return whether two workers report the same. Numbers may differ by rounding."""
    if isinstance(one, Tensor) and isinstance(other, Tensor):
        if one.shape != other.shape or one.dtype != other.dtype:
            return False
        return torch.allclose(one.double(), other.double(), rtol=1e-6, atol=1e-9, equal_nan=True)
    if isinstance(one, Mapping) and isinstance(other, Mapping):
        return one.keys() == other.keys() and all(_is_close(one[key], other[key]) for key in one)
    if isinstance(one, list | tuple) and isinstance(other, list | tuple):
        return len(one) == len(other) and all(map(_is_close, one, other))
    if isinstance(one, float) and isinstance(other, float):
        return one == other or abs(one - other) <= 1e-6 * abs(one) or (one != one and other != other)
    plain = isinstance(one, bool | int | str | bytes)  # other objects may not support a comparison
    return type(one) is type(other) and (not plain or bool(one == other))


def _describe(value: Any) -> str:
    return f"{value.dtype} of shape {tuple(value.shape)}" if isinstance(value, Tensor) else f"{value!r:.80}"


MAX_UNSTACKED_ARRAYS = 1000
MAX_SUMS_PER_RUN = 10_000  # sums of one run; an operator needs a few for each of its stages


class HeldRows:
    """n updates that are sharded across a pool's workers, returned by `spread` or `hold`.

    The end of `with` removes them.
    """

    def __init__(self, pool: ActorPool, places: Sequence[_TileLocation], layout: Layout, n: int) -> None:
        self.pool, self.places, self.layout, self.n = pool, tuple(places), layout, n

    async def aggregate(
        self, operator: str | Operator, f: int | None = None, *, nonfinite: Nonfinite = "reject", **extras: Any
    ) -> Any:
        """Aggregate the rows, or attack them, as `byzflow.aggregate` and `byzflow.attack` do.

        Sums are added in another order, so some results differ in the last bits.

        Raises the same errors, and RowsError for an aggregator that needs whole rows. Raises WorkerDied, and ActorError
        for a tile that no longer exists. After any failure all tiles stop.
        """
        return (await self._run_operator(operator, f, nonfinite, False, extras)).value

    async def explain(
        self, operator: str | Operator, f: int | None = None, *, nonfinite: Nonfinite = "reject", **extras: Any
    ) -> Aggregation:
        """Return the result of `aggregate` with the audit: weights, rejected rows and the state for the next call."""
        return await self._run_operator(operator, f, nonfinite, True, extras)

    async def drop(self) -> None:
        """Remove the tiles from their workers. No error if a worker is gone."""
        await asyncio.gather(*(place.backend.drop(place.number) for place in self.places))

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *exc_info: object) -> None:
        await self.drop()

    async def _run_operator(
        self, operator: str | Operator, f: int | None, nonfinite: Nonfinite, audit: bool, extras: Mapping[str, Any]
    ) -> Aggregation:
        rule = _check_tileable(parse(operator, f=f), self.n)
        extras = {name: value for name, value in extras.items() if value is not None}
        vector_names = (rule.vector_names | {"own"}) & extras.keys()
        vectors = {name: self._read_vector_extra(name, extras.pop(name)) for name in vector_names}
        call = nonfinite, audit, extras
        async with self.pool.together([place.worker for place in self.places], str(rule)) as workers:
            by_name = {worker.name: worker for worker in workers}
            async with task_group() as group:
                runs = [
                    group.create_task(self._run_on_tile(place, by_name[place.worker], rule, vectors, *call))
                    for place in self.places
                ]
                await self._exchange_sums(runs)
        return join_results(self.places, [run.result() for run in runs], self.layout, rule)

    async def _run_on_tile(
        self, place: _TileLocation, worker: Worker, rule: Operator, vectors: Mapping[str, _FlaggedRows], *call: Any
    ) -> dict[str, Any]:
        """Return one tile's part of a run. `call` is `nonfinite`, `audit` and the extras that are no vectors."""
        if worker.backend is not place.backend:
            raise ActorError(f"the tile on worker {place.worker!r} was lost when it was replaced: hold it again")
        sliced = {name: _slice_vectors(present, rows, place.spans) for name, (present, rows) in vectors.items()}
        # the spec of a custom operator cannot be parsed elsewhere, so the object is sent where that is allowed
        spec = rule if place.backend.trusted else str(rule)
        selection = [] if place.leaf_mask is None else [place.leaf_mask]
        try:
            return await place.invoke("run", spec, *call, sliced, *selection)  # type: ignore[no-any-return]
        except WorkerDied as error:
            worker.died = True
            raise WorkerDied(f"{rule} ended, because worker {place.worker!r} died with its tile: {error}") from error
        except NeedsWholeRows:
            raise NeedsWholeRows(WHOLE_ROWS.format(rule)) from None

    async def _exchange_sums(self, runs: Sequence[asyncio.Task[dict[str, Any]]]) -> None:
        """Add up sums until the runs end. A run that fails cancels this."""
        total: Tensor | None = None
        for _ in range(MAX_SUMS_PER_RUN):
            try:
                parts = await asyncio.gather(*(place.invoke("turn", total) for place in self.places))
            except WorkerDied:
                await asyncio.wait(runs, return_when=asyncio.FIRST_EXCEPTION)  # its error says more
                raise
            finished = [k for k, part in enumerate(parts) if part is None]
            if finished:
                await asyncio.wait([runs[k] for k in finished])
                if len(finished) < len(runs):
                    waiting = next(place for place, part in zip(self.places, parts, strict=True) if part is not None)
                    raise ActorError(
                        f"worker {self.places[finished[0]].worker!r} has its result while worker {waiting.worker!r} "
                        "waits for a sum: another version on one of them?"
                    )
                return
            total = sum_parts(self.places, parts)
        raise ActorError(
            f"workers {[place.worker for place in self.places]} ask for more than {MAX_SUMS_PER_RUN} sums in one run"
        )

    def _read_vector_extra(self, name: str, value: Any) -> _FlaggedRows:
        """Return a flag for each vector that tells whether it exists, and the values of those that do."""
        empty_rows = Rows((), self.layout)
        many = isinstance(value, list | tuple) or name == "own"
        values = list(value) if many else [value]
        existing = empty_rows.vectors(name, [vector for vector in values if vector is not None])
        if name != "own" and not all(is_finite(leaf) for source in existing.sources for leaf in source):
            raise ExtraError(f"{name} holds NaN or Inf")  # so that a later NaN is a worker's fault
        return [int(vector is not None) for vector in values], existing


class _HeldRecords(HeldRows):
    """State dicts or lists of arrays, whose floating-point arrays are on workers."""

    def __init__(self, held: HeldRows, buffers: RecordBuffers) -> None:
        super().__init__(held.pool, held.places, held.layout, held.n)
        self._buffers = buffers

    async def _run_operator(
        self, operator: str | Operator, f: int | None, nonfinite: Nonfinite, audit: bool, extras: Mapping[str, Any]
    ) -> Aggregation:
        rule = parse(operator, f=f)
        if isinstance(rule, Attack):
            all_arrays = HeldRows(self.pool, self.places, self._buffers.get_attack_layout(), self.n)
            return await all_arrays._run_operator(rule, None, nonfinite, audit, extras)
        weights = self._select_leaves(self._buffers.get_weight_names(rule))
        if not weights.places:  # the records hold only buffers
            return Aggregation(self._buffers.restore(rule, {}, nonfinite), str(rule), self.n)
        result = await weights._run_operator(rule, None, nonfinite, audit, self._buffers.select_weights(rule, extras))
        return replace(result, value=self._buffers.restore(rule, result.value, nonfinite))

    def _select_leaves(self, names: set[Any]) -> HeldRows:
        """Return a view of the arrays with these names. Nothing is sent."""
        kept = [k for k, leaf in enumerate(self.layout.leaves) if leaf.name in names]
        new_index = {old: new for new, old in enumerate(kept)}
        places = []
        for place in self.places:
            mask = [span.leaf in new_index for span in place.spans]
            spans = tuple(Span(new_index[span.leaf], span.start, span.stop) for span in compress(place.spans, mask))
            if spans:
                places.append(replace(place, spans=spans, leaf_mask=None if all(mask) else mask))
        layout = replace(self.layout, leaves=tuple(self.layout.leaves[k] for k in kept))
        return HeldRows(self.pool, places, layout, self.n)


async def aggregate_over(
    pool: ActorPool,
    operator: str | Operator,
    rows: Any,
    f: int | None = None,
    *,
    nonfinite: Nonfinite = "reject",
    buffer_names: Sequence[str | int] | None = None,
    **extras: Any,
) -> Any:
    """Run an operator on the workers of a pool. Each worker gets some coordinates of all rows.

    The result is that of `HeldRows.aggregate`. On a single host `byzflow.aggregate` is faster. If a worker dies,
    the call is repeated once.
    """
    if not is_record(rows):
        rows = Rows.of(rows)
    n = rows.n if isinstance(rows, Rows) else len(rows)
    rule = _check_tileable(parse(operator, f=f), n)  # before anything is sent
    if buffer_names is not None and "buffer_names" in rule.accepts:  # a plugin's own argument
        extras["buffer_names"] = buffer_names
        buffer_names = None
    async with await spread(pool, rows, buffer_names=buffer_names) as held:
        with suppress(WorkerDied):  # it has been replaced, and an aggregation has no side effects
            return await held.aggregate(operator, f, nonfinite=nonfinite, **extras)
    async with await spread(pool, rows, buffer_names=buffer_names) as held:
        return await held.aggregate(operator, f, nonfinite=nonfinite, **extras)


async def spread(pool: ActorPool, rows: Any, *, buffer_names: Sequence[str | int] | None = None) -> HeldRows:
    """Shard n updates by coordinate, and send one shard (a `Tile`) to each worker. There are at most d tiles.

    The rows and `buffer_names` are as for `byzflow.aggregate`. Buffers are aggregated in this process.
    """
    if is_record(rows):
        buffers = RecordBuffers(rows, buffer_names)
        if buffers.is_needed:
            floating_arrays = Records(rows, ()).weights
            return _HeldRecords(await _spread_rows(pool, Rows.of(floating_arrays)), buffers)
    elif buffer_names is not None:
        raise SpecError("buffer_names needs updates that are lists or mappings of arrays")
    return await _spread_rows(pool, Rows.of(rows))


async def _spread_rows(pool: ActorPool, rows: Rows) -> HeldRows:
    layout = replace(rows.layout, total=None)
    tile_count = min(pool.size, layout.d)
    if not tile_count:
        raise RowsError("the rows have no coordinates: there is nothing to spread")
    send_unstacked = rows.n * len(layout.leaves) <= MAX_UNSTACKED_ARRAYS
    tiles = {}
    cuts = [layout.d * k // tile_count for k in range(tile_count + 1)]
    spans = [tuple(_iter_spans(layout, cuts[k], cuts[k + 1])) for k in range(tile_count)]
    for worker, tile_spans in zip(pool.workers, spans, strict=False):
        slices = [[source[span.leaf][span.start : span.stop] for source in rows.sources] for span in tile_spans]
        tiles[worker] = tuple(slices if send_unstacked else [torch.stack(leaf) for leaf in slices])
    numbers = await _create_tiles(pool, Tile, tiles)
    located = [_TileLocation(*location, tile_spans) for location, tile_spans in zip(numbers, spans, strict=True)]
    return HeldRows(pool, located, layout, rows.n)


async def hold(pool: ActorPool, tiles: Mapping[str, Sequence[Any]], kind: Any = Tile) -> HeldRows:
    """Let each worker load its own shard by calling `kind(*arguments)`, in coordinate order.

    `tiles` maps the names of workers to arguments. `kind` is `Tile`, a subclass, or the name of one. A subclass may
    compute or read its coordinates on the worker, so that no rows are sent. Each row is the vector of all tiles'
    coordinates in order. Raises RowsError if the tiles have different numbers of rows.
    """
    if not tiles:
        raise RowsError("no tiles: name a worker for at least one")
    numbers = await _create_tiles(pool, kind, tiles)
    held = HeldRows(pool, [_TileLocation(*location, ()) for location in numbers], Layout((), torch.device("cpu")), 0)
    try:
        shapes = await asyncio.gather(*(place.invoke("shape") for place in held.places))
        return HeldRows(pool, *build_layout(held.places, shapes))
    except BaseException:
        await held.drop()
        raise


def _check_tileable(operator: Operator, n: int) -> Operator:
    """Return the operator if it can run on tiles of n rows. Raises RowsError and NotEnoughSenders."""
    try:
        check_shardable(operator)
    except NeedsWholeRows:
        raise NeedsWholeRows(WHOLE_ROWS.format(operator)) from None
    if not isinstance(operator, Attack):
        operator.check(n)
    return operator


async def _create_tiles(
    pool: ActorPool, kind: Any, tiles: Mapping[str, Sequence[Any]]
) -> list[tuple[str, Backend, int]]:
    """Make an object on each worker, or on none. Dead workers are replaced, and get one more attempt."""
    label = f"a tile ({getattr(kind, '__name__', kind)})"
    created: list[tuple[str, Backend, int]] = []
    replaced: set[str] = set()

    async def create(worker: Worker) -> None:
        assert worker.backend is not None
        try:
            number, _ = await worker.backend.create(kind, tiles[worker.name], {})
        except WorkerDied as error:
            worker.died = True
            if worker.name in replaced:
                raise WorkerDied(f"worker {worker.name!r} died when it was given {label}: {error}") from error
            replaced.add(worker.name)
        else:
            created.append((worker.name, worker.backend, number))

    try:
        for names in tiles, replaced:
            async with pool.together(names, label) as workers, task_group() as group:
                for worker in workers:
                    group.create_task(create(worker))
    except BaseException:
        await asyncio.gather(*(backend.drop(number) for _, backend, number in created))
        raise
    order = list(tiles)
    return sorted(created, key=lambda entry: order.index(entry[0]))


def _iter_spans(layout: Layout, start: int, stop: int) -> Iterator[Span]:
    """Yield the spans of coordinates start to stop, numbered through all leaves."""
    offset = 0
    for k, leaf in enumerate(layout.leaves):
        a, b = max(start - offset, 0), min(stop - offset, leaf.numel)
        if a < b:
            yield Span(k, a, b)
        offset += leaf.numel


def _slice_vectors(present: list[int], vectors: Rows, spans: Sequence[Span]) -> PackedVectors:
    return present, [
        torch.stack([source[span.leaf][span.start : span.stop] for source in vectors.sources])
        if vectors.sources
        else torch.empty(0, span.stop - span.start, device="cpu")
        for span in spans
    ]
