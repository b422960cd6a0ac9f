"""The two passes over the rows: one sums the Gram over tiles of coordinates, one combines or ranks them.

Both read each coordinate once, hold one tile at a time and never stack the rows. On the CPU compiled kernels run
them where they lie (`byzflow.engine.kernels`); elsewhere, and for rules that are not made of ranks, torch does.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import TypeVar

import torch
from torch import Tensor

from byzflow.engine import cuda, kernels
from byzflow.errors import ContractError
from byzflow.layout import CPU, Flat, Layout, Span
from byzflow.ranks import RankMean
from byzflow.rows import TILE_ELEMENTS, AnyRows, Mixed, Rows, Shifted, saturated

R = TypeVar("R")


def width(rows: AnyRows, more: int = 0) -> int:
    """Return the number of coordinates in a tile of these rows and `more` vectors."""
    elements = TILE_ELEMENTS if rows.layout.device.type == "cpu" else TILE_ELEMENTS << 6
    return max(64, elements // max(1, rows.width + more))


def nonfinite(tile: Tensor) -> Tensor:
    """Return which rows of a tile hold NaN or Inf, (n,) bool."""
    return ~torch.isfinite(tile.amax(1)) | ~torch.isfinite(tile.amin(1))


def gram_pass(rows: AnyRows, vectors: Sequence[AnyRows]) -> tuple[Tensor, Tensor]:
    """Return the inner products of all points, (p, p) float64 on the CPU, and which rows hold NaN or Inf, (n,) bool.

    The points are the n rows, the extra vectors and the origin. Each tile is relative to its row of median norm. If
    that row is malicious, its norm is still that of an honest one.
    """
    n, device = rows.n, rows.layout.device
    if isinstance(rows, Shifted) and not vectors:
        inner, bad = gram_pass(rows.rows, [rows.origin])
        return inner[:-1, :-1], bad  # the points' mutual differences are the same: only the origin lies elsewhere
    more = sum(each.n for each in vectors)
    lib = _library(rows.layout)
    if lib is not None:
        return _compiled_gram(lib, rows, vectors)
    inner = torch.zeros((n + more + 1,) * 2, dtype=torch.float64, device=device)
    bad = torch.zeros(n, dtype=torch.bool, device=device)
    for span in rows.layout.spans(width(rows, more)):
        tile = rows.tile(span)
        bad_here = nonfinite(tile)
        bad |= bad_here
        tile = saturated(tile).masked_fill_(bad_here[:, None], 0)  # 0 * inf is NaN: gone before any product
        extra = [saturated(each.tile(span)) for each in vectors]
        points = torch.cat([tile, *extra, tile.new_zeros(1, tile.shape[1])])
        points -= _reference(tile, bad_here)
        inner.addmm_(points, points.T)
    inner = inner.cpu()  # a GPU is waited for here alone
    return (inner + inner.T) / 2, bad.cpu()  # exactly symmetric, so that equal distances tie exactly


def _reference(tile: Tensor, bad: Tensor) -> Tensor:
    """Return the row of median norm, (1, b). Rows with NaN or Inf do not count; without other rows it is 0."""
    norms = torch.linalg.vector_norm(tile, dim=1).masked_fill(bad, torch.inf)
    place = ((~bad).sum() - 1).clamp(min=0) // 2
    return tile.index_select(0, norms.argsort().index_select(0, place.view(1)))


def norm_pass(rows: AnyRows) -> tuple[Tensor, Tensor]:
    """Return the same as `gram_pass` with only the diagonal, relative to the origin, and without extra vectors."""
    squares = torch.zeros(rows.n, dtype=torch.float64, device=rows.layout.device)
    bad = torch.zeros(rows.n, dtype=torch.bool, device=rows.layout.device)
    lib = _library(rows.layout)
    if lib is not None:
        for _, tensors in _pieces([rows], rows.layout):
            part, found = kernels.norms(lib, tensors)
            squares += part
            bad |= found
    else:
        for span in rows.layout.spans(width(rows)):
            tile = rows.tile(span)
            bad |= nonfinite(tile)
            squares += saturated(tile).square().sum(1)
    return torch.diag(torch.cat([squares.masked_fill(bad, 0), squares.new_zeros(1)])).cpu(), bad.cpu()


def column_pass(
    rows: AnyRows, columns: Callable[[Tensor], Tensor], count: int = 1, rule: RankMean | None = None
) -> tuple[list[Flat], Tensor]:
    """Run a coordinate-wise operator on each tile. Return `count` answers, and which rows hold NaN or Inf, (n,) bool.

    If there are such rows, the answers are wrong, and the caller runs it again without them. `rule` is the same
    operator as `columns`, as data for the compiled kernels.
    """
    lib = _library(rows.layout)
    if lib is not None and rule is not None and rows.n <= kernels.MAX_RANKED:
        return _compiled_pass(lib, rows, rule)
    bad = torch.zeros(rows.n, dtype=torch.bool, device=rows.layout.device)
    answers = rows.layout.empty(count)
    for span in rows.layout.spans(width(rows)):
        if rule is not None and isinstance(rows, Rows) and rows.layout.device.type == "cuda":
            lie = [source[span.leaf][span.start : span.stop] for source in rows.sources]
            if cuda.serves(lie, rule):
                bad |= cuda.run(lie, rule, answers[0][span.leaf][span.start : span.stop])
                continue
        tile = rows.tile(span)
        bad |= nonfinite(tile)
        found = columns(tile)
        if not isinstance(found, Tensor):  # such as torch's (values, indices) of a median
            raise ContractError(
                f"columns(x) must return a tensor with a value for each column, got {type(found).__name__}"
            )
        if found.numel() != count * tile.shape[1]:
            raise ContractError(
                f"columns(x) must return {tile.shape[1]} values, one a column, got {tuple(found.shape)}"
            )
        for answer, values in zip(answers, found.view(count, -1), strict=True):
            answer[span.leaf][span.start : span.stop].copy_(values)
    return answers, bad.cpu()


def combine_pass(rows: AnyRows) -> list[Flat]:
    """Return each row as an answer. For `Mixed` rows, this computes the combinations."""
    lib = _library(rows.layout)
    answers = rows.layout.empty(rows.n)
    if lib is not None and isinstance(rows, Mixed) and (_compiled_combine(lib, rows, answers) or rows.n == 1):
        return answers
    # or else a kept row is not finite: 0 * inf is NaN there, and here it touches only the rows it has a share in
    for span in rows.layout.spans(width(rows)):
        for answer, values in zip(answers, rows.tile(span), strict=True):
            answer[span.leaf][span.start : span.stop].copy_(values)
    return answers


def _library(layout: Layout) -> kernels.Library | None:
    return kernels.library() if layout.device == CPU else None


def _pieces(parts: Sequence[AnyRows], layout: Layout) -> Iterator[tuple[Span, list[Tensor]]]:
    """Yield all coordinates of all rows of the parts, as flat contiguous tensors of one dtype that the kernels take.

    A leaf is read in place if possible. Leaves in half precision, with strides, or computed ones come tile by tile.
    The other parts are cut to fit.
    """
    dtype = torch.float64 if torch.float64 in [part.dtype for part in parts] else torch.float32
    for k, leaf in enumerate(layout.leaves):
        lie = [lying(part, k, dtype) for part in parts]
        if None not in lie:
            if leaf.numel:
                yield Span(k, 0, leaf.numel), [row for there in lie if there for row in there]
            continue
        copied = sum(part.width for part, there in zip(parts, lie, strict=True) if there is None)
        wide = max(64, TILE_ELEMENTS // copied)
        for start in range(0, leaf.numel, wide):
            span = Span(k, start, min(start + wide, leaf.numel))
            pieces: list[Tensor] = []
            for part, there in zip(parts, lie, strict=True):
                pieces += part.tile(span).to(dtype) if there is None else [row[start : span.stop] for row in there]
            yield span, pieces


def lying(part: AnyRows, k: int, dtype: torch.dtype) -> list[Tensor] | None:
    """Return leaf k of each row if the kernels can read it in place; None otherwise."""
    if not isinstance(part, Rows):
        return None
    leaves = [leaves[k] for leaves in part.sources if leaves[k].dtype == dtype and leaves[k].is_contiguous()]
    return leaves if len(leaves) == part.n else None


def _compiled_pass(lib: kernels.Library, rows: AnyRows, rule: RankMean) -> tuple[list[Flat], Tensor]:
    parts, weights = (rows.parts, rows.lines) if isinstance(rows, Mixed) else ([rows], None)
    answers = rows.layout.empty(1)
    if not parts:
        answers = [[leaf.zero_() for leaf in answer] for answer in answers]
    bad = torch.zeros(rows.n, dtype=torch.bool)
    for span, tensors in _pieces(parts, rows.layout) if parts else ():
        found = _filled(answers, span, tensors, lambda given, out: kernels.run(lib, given, weights, rule, out[0]))
        if weights is None:
            bad |= found  # in place: small tensors that stay would leave a hole in the heap for each tile
        del tensors  # before the next tile is made
    return answers, bad


def _compiled_combine(lib: kernels.Library, rows: Mixed, answers: list[Flat]) -> bool:
    """Write the combinations to `answers`, and return whether all of them are finite."""
    if not rows.parts:
        for answer in answers:
            for leaf in answer:
                leaf.zero_()
        return True
    finite = True
    for span, tensors in _pieces(rows.parts, rows.layout):
        finite &= _filled(answers, span, tensors, lambda given, out: kernels.combine(lib, given, rows.lines, out))
    return finite


def _filled(
    answers: list[Flat], span: Span, tensors: list[Tensor], fill: Callable[[list[Tensor], list[Tensor]], R]
) -> R:
    """Call `fill` with the tensors, and with the memory of this span in the answers.

    Answers of another dtype get their values from a copy.
    """
    dtype, places = tensors[0].dtype, [answer[span.leaf] for answer in answers]
    if span.stop - span.start < places[0].numel():
        places = [place[span.start : span.stop] for place in places]
    out = places if places[0].dtype == dtype else [torch.empty(len(place), dtype=dtype) for place in places]
    found = fill(tensors, out)
    for target, values in zip(places, out, strict=True) if out is not places else ():
        target.copy_(values)
    return found


def _compiled_gram(lib: kernels.Library, rows: AnyRows, vectors: Sequence[AnyRows]) -> tuple[Tensor, Tensor]:
    found = kernels.added(kernels.gram(lib, tensors, rows.n) for _, tensors in _pieces([rows, *vectors], rows.layout))
    points = rows.n + sum(each.n for each in vectors) + 1
    return found or (torch.zeros(points, points, dtype=torch.float64), torch.zeros(rows.n, dtype=torch.bool))
