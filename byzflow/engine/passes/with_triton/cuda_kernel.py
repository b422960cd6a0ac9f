"""The Triton kernels of `cuda.py`. They read the rows where they are, in their own dtype.

Each program works on a range of the coordinates, which are numbered through the leaves. The int64 `table` holds:

- the number of coordinates;
- for each program its first coordinate, the end of its range, and the place in the table of its first leaf;
- for each leaf its first coordinate, its end, and its address in each of the n rows.

Older Triton finds the names that a kernel uses only at the top of its module, and reads no types that are strings. So
this module is imported only where Triton is installed, and itself imports no `annotations`.
"""

# mypy: disable-error-code="untyped-decorator, no-untyped-def, assignment, var-annotated"

import triton
import triton.language as tl


@triton.jit
def load_range(table):
    """Return the first coordinate of this program, the end of its range, and the place of its first leaf."""
    entry = table + 1 + 3 * tl.program_id(0)
    return tl.load(entry), tl.load(entry + 1), tl.load(entry + 2)


@triton.jit
def widen(x, LIKE: tl.constexpr):
    """Return the values in float64, as `byzflow.rows.clamp_to_float64` does."""
    if tl.float64 == LIKE:
        x = tl.where(x > 1e140, 1e140, tl.where(x < -1e140, -1e140, x))
    else:
        x = x.to(tl.float32).to(tl.float64)
    return x


@triton.jit
def narrow(x, LIKE: tl.constexpr):
    """Return float64 values in this dtype: to half precision through float32, as torch does."""
    if tl.float64 != LIKE:
        x = x.to(tl.float32)
    return x.to(LIKE)


@triton.jit(do_not_specialize=["n", "judged"])
def gram(table, out, n, judged, LIKE: tl.constexpr, ROWS: tl.constexpr, COLUMNS: tl.constexpr):
    """Write (n + 2, n + 1) for each program: the inner products of the rows and the origin, and flags of NaN or Inf.

    Each block is relative to its row of median norm. Only the first `judged` rows may be that row, and get flags.
    """
    row = tl.arange(0, ROWS)
    position, stop, leaf = load_range(table)
    inner = tl.zeros((ROWS, ROWS), tl.float64)
    flags = tl.zeros((ROWS,), tl.int32)
    while position < stop:
        begin = tl.load(table + leaf)
        end = tl.minimum(tl.load(table + leaf + 1), stop)
        base = tl.load(table + leaf + 2 + row, mask=row < n, other=0).to(tl.pointer_type(LIKE))
        while position < end:
            column = position + tl.arange(0, COLUMNS)
            inside = (row < n)[:, None] & (column < end)[None, :]
            x = tl.load(base[:, None] + (column - begin)[None, :], mask=inside, other=0.0)
            if tl.float64 != LIKE:
                # the sum of one term hides the load from `dot`, which does not compile behind one of 16 bits
                x = tl.sum(x.to(tl.float32)[:, :, None], axis=2)
            bad = (tl.max(((x - x) != 0.0).to(tl.int32), axis=1) > 0) & (row < judged)  # NaN and Inf alone
            flags = flags | bad.to(tl.int32)
            y = tl.where(bad[:, None], 0.0, widen(x, LIKE))
            norms = tl.sum(y * y, axis=1)
            usable = (row < judged) & (bad.to(tl.int32) == 0)
            is_tie = (norms[None, :] == norms[:, None]) & (row[None, :] < row[:, None])
            below = ((norms[None, :] < norms[:, None]) | is_tie) & usable[None, :]
            middle = (tl.sum(usable.to(tl.int32), axis=0) - 1) // 2
            is_reference = usable & (tl.sum(below.to(tl.int32), axis=1) == middle)
            y = y - tl.sum(tl.where(is_reference[:, None], y, 0.0), axis=0)[None, :]
            inner = tl.dot(y, tl.trans(y), inner, out_dtype=tl.float64)
            position += COLUMNS
        position = end
        leaf += n + 2
    target = out + tl.program_id(0) * (n + 2) * (n + 1)
    is_point = row <= n
    tl.store(target + row[:, None] * (n + 1) + row[None, :], inner, mask=is_point[:, None] & is_point[None, :])
    tl.store(target + (n + 1) * (n + 1) + row, flags.to(tl.float64), mask=is_point)


@triton.jit
def find_median(values, skipped, N: tl.constexpr):
    """Return the median of each column, without the rows whose bit is set. Of two, it is the one nearer to 0."""
    votes, count = (), 0
    for i in tl.static_range(N):
        votes += (tl.where((skipped >> i) & 1 == 0, values[i], float("inf")),)
        count += 1 - ((skipped >> i) & 1)
    low = tl.full(values[0].shape, float("-inf"), tl.float32)
    high = low
    for i in tl.static_range(N):
        below = 0
        for j in tl.static_range(N):
            below += (votes[j] < votes[i]).to(tl.int32)
        low = tl.where(2 * below < count, tl.maximum(low, votes[i]), low)
        high = tl.where(2 * below <= count, tl.maximum(high, votes[i]), high)
    return tl.where(count > 0, tl.where(tl.abs(high) < tl.abs(low), high, low), 0.0)


@triton.jit
def add_in_float64(x, origin):
    """Return float32 plus float64 by one instruction of float64. A conversion would be a second one.

    The sign, exponent and digits of x, moved to their places in a float64, are exactly x / 2**896.
    """
    bits = (x.to(tl.int32, bitcast=True).to(tl.int64) << 29) & ~(7 << 60)
    bits = tl.where(x - x == 0.0, bits, bits | (7 << 60))  # NaN and Inf stay what they are
    return bits.to(tl.float64, bitcast=True) * 2.0**896 + origin


@triton.jit(do_not_specialize=["judged"])
def small_gram(table, out, judged, LIKE: tl.constexpr, N: tl.constexpr, COLUMNS: tl.constexpr):
    """Write the same as `gram` for a few rows of at most 32 bits, with few instructions of float64.

    Each thread sums one triangle of the products. A column is relative to its median, which is found in float32.
    """
    position, stop, leaf = load_range(table)
    sums = (tl.zeros((COLUMNS,), tl.float64),) * ((N + 1) * (N + 2) // 2)
    flags = 0  # a bit for each row
    while position < stop:
        begin = tl.load(table + leaf)
        end = tl.minimum(tl.load(table + leaf + 1), stop)
        bases = ()
        for i in tl.static_range(N):
            bases += (tl.load(table + leaf + 2 + i).to(tl.pointer_type(LIKE)),)
        while position < end:
            column = position + tl.arange(0, COLUMNS)
            values = [tl.load(base + (column - begin), mask=column < end, other=0.0).to(tl.float32) for base in bases]
            nonfinite = 0
            for i in tl.static_range(N):
                nonfinite |= (values[i] - values[i] != 0.0).to(tl.int32) << i
            bad = tl.reduce_or(nonfinite, axis=0) & ((1 << judged) - 1)
            flags |= bad
            origin = (-find_median(values, bad | (-1 << judged), N)).to(tl.float64)
            points = ()
            for i in tl.static_range(N):
                points += (add_in_float64(tl.where((bad >> i) & 1 == 0, values[i], 0.0), origin),)
            points += (origin,)
            new_sums = ()
            for i in tl.static_range(N + 1):
                for j in tl.static_range(i + 1):
                    new_sums += (sums[i * (i + 1) // 2 + j] + points[i] * points[j],)
            sums = new_sums
            position += COLUMNS
        position = end
        leaf += N + 2
    target = out + tl.program_id(0) * (N + 2) * (N + 1)
    for i in tl.static_range(N + 1):
        tl.store(target + (N + 1) * (N + 1) + i, ((flags >> i) & 1).to(tl.float64))
        for j in tl.static_range(i + 1):
            total = tl.sum(sums[i * (i + 1) // 2 + j], axis=0)
            tl.store(target + i * (N + 1) + j, total)
            tl.store(target + j * (N + 1) + i, total)


@triton.jit(do_not_specialize=["n"])
def combine(table, out, weights, n, LIKE: tl.constexpr, COLUMNS: tl.constexpr):
    """Write the combinations with weights (m, n) to out, (m, d). They are summed in float64, without weights of 0."""
    line = tl.program_id(1).to(tl.int64)
    target = out + line * tl.load(table)
    position, stop, leaf = load_range(table)
    while position < stop:
        begin = tl.load(table + leaf)
        end = tl.minimum(tl.load(table + leaf + 1), stop)
        while position < end:
            column = position + tl.arange(0, COLUMNS)
            total = tl.zeros((COLUMNS,), tl.float64)
            row = n * 0
            while row < n:
                weight = tl.load(weights + line * n + row)
                if weight != 0.0:
                    base = tl.load(table + leaf + 2 + row).to(tl.pointer_type(LIKE))
                    total += weight * widen(tl.load(base + (column - begin), mask=column < end, other=0.0), LIKE)
                row += 1
            tl.store(target + column, narrow(total, LIKE), mask=column < end)
            position += COLUMNS
        position = end
        leaf += n + 2


@triton.jit(do_not_specialize=["n", "low", "high"])
def rank(
    table, out, bad, n, low, high, LIKE: tl.constexpr, CLAMP: tl.constexpr, ROWS: tl.constexpr, COLUMNS: tl.constexpr
):
    """Write the mean of ranks low to high - 1 of each column to out, and flags of NaN or Inf to bad, (programs, n)."""
    row = tl.arange(0, ROWS)
    position, stop, leaf = load_range(table)
    flags = tl.zeros((ROWS,), tl.int32)
    # not inf, because older sorts make it NaN
    largest: tl.constexpr = 1.7976931348623157e308 if tl.float64 == LIKE else 3.4028234663852886e38
    while position < stop:
        begin = tl.load(table + leaf)
        end = tl.minimum(tl.load(table + leaf + 1), stop)
        base = tl.load(table + leaf + 2 + row, mask=row < n, other=0).to(tl.pointer_type(LIKE))
        while position < end:
            column = position + tl.arange(0, COLUMNS)
            inside = (row < n)[None, :] & (column < end)[:, None]
            x = tl.load(base[None, :] + (column - begin)[:, None], mask=inside, other=0.0)
            if tl.float64 != LIKE:
                x = x.to(tl.float32)
            nonfinite = (x - x) != 0.0  # true for NaN and Inf alone
            flags = flags | tl.max(nonfinite.to(tl.int32), axis=0)
            y = tl.sort(tl.where(nonfinite | (row >= n)[None, :], largest, x), dim=1).to(tl.float64)
            total = tl.sum(tl.where(((row >= low) & (row < high))[None, :], y, 0.0), axis=1)
            if CLAMP:
                first = tl.sum(tl.where((row == low)[None, :], y, 0.0), axis=1)
                last = tl.sum(tl.where((row == high - 1)[None, :], y, 0.0), axis=1)
                total = (total + low * first + (n - high) * last) / n
            else:
                total = total / (high - low)
            tl.store(out + column, narrow(total, LIKE), mask=column < end)
            position += COLUMNS
        position = end
        leaf += n + 2
    tl.store(bad + tl.program_id(0) * n + row, flags, mask=row < n)
