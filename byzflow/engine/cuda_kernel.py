"""The Triton kernel of `byzflow.engine.cuda`.

Older Triton finds the names that a kernel uses only at the top of its module, and reads no types that are strings. So
this module is imported only where Triton is installed, and itself imports no `annotations`.
"""

import triton
import triton.language as tl


@triton.jit  # type: ignore[untyped-decorator]
def rank(  # type: ignore[no-untyped-def]
    pointers,
    out,
    bad,
    n,
    d,
    low,
    high,
    LIKE: tl.constexpr,
    CLAMP: tl.constexpr,
    ROWS: tl.constexpr,
    COLUMNS: tl.constexpr,
):
    row = tl.arange(0, ROWS)
    column = tl.program_id(0).to(tl.int64) * COLUMNS + tl.arange(0, COLUMNS)
    base = tl.load(pointers + row, mask=row < n, other=0).to(out.dtype)
    inside = (row < n)[None, :] & (column < d)[:, None]
    x = tl.load(base[None, :] + column[:, None], mask=inside, other=0.0)
    x = x.to(tl.float64) if tl.float64 == LIKE else x.to(tl.float32)
    nonfinite = (x - x) != 0.0  # true for NaN and Inf alone
    tl.atomic_or(bad + row, tl.max(nonfinite.to(tl.int32), axis=0), mask=row < n)
    # not inf, because older sorts make it NaN
    largest = 1.7976931348623157e308 if tl.float64 == LIKE else 3.4028234663852886e38
    x = tl.where(nonfinite | (row >= n)[None, :], largest, x)
    x = tl.sort(x, dim=1).to(tl.float64)
    in_range = (row >= low) & (row < high)
    total = tl.sum(tl.where(in_range[None, :], x, 0.0), axis=1)
    if CLAMP:
        first = tl.sum(tl.where((row == low)[None, :], x, 0.0), axis=1)
        last = tl.sum(tl.where((row == high - 1)[None, :], x, 0.0), axis=1)
        total = (total + low * first + (n - high) * last) / n
    else:
        total = total / (high - low)
    if tl.float64 != LIKE:  # to half precision through float32, as torch does; older Triton has no other way
        total = total.to(tl.float32)
    tl.store(out + column, total.to(LIKE), mask=column < d)
