"""The compiled passes: chooses the library for this processor, calls it, and splits coordinates between threads.

The libraries are plain C called through ctypes, which releases the interpreter's lock. There is one for each family of
processors; BYZFLOW_KERNELS names another than the best. Where there is none (no compiler when byzflow was installed)
or BYZFLOW_KERNELS=torch, the passes run on torch operations instead.
"""

from __future__ import annotations

import ctypes
import os
import platform
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from contextvars import ContextVar
from functools import cache, lru_cache
from pathlib import Path
from struct import pack
from threading import Lock
from typing import Any, NamedTuple, TypeVar

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from byzflow.common.system import processors
from byzflow.errors import ByzflowError
from byzflow.ranks import RankMean, network

CHOICE = "BYZFLOW_KERNELS"
FOLDER = Path(__file__).parent
X86 = ("avx512", "avx2", "sse2")
BLOCK = 64  # coordinates of a tile of most passes
SPAN = 256  # coordinates of a tile of the Gram, which have one reference
RUN = 16  # rows that kernels.c sorts at a time
SPLIT = 1 << 15  # coordinates of 8 rows below which a second part is not worth its start
PARTS = 16  # of a sum at most, and so many threads are of use
MAX_RANKED = 4096  # rows: beyond it comparator networks grow too long to build
ORDER = 3
"""The order in which these kernels add numbers. Ledgers hold it, because another order may change the last bit.

From 2 on, mixings are sums of differences, and summed ranks have no order. From 3 on, n x n work has one thread."""
FEW = 1 << 22  # products of a mixing below which it is not worth to look for equal weights
R = TypeVar("R")


class Library(NamedTuple):
    """The passes of one family of processors, each for float32 and float64."""

    family: str
    ranked: dict[torch.dtype, Callable[..., int]]
    gram: dict[torch.dtype, Callable[..., int]]
    norms: dict[torch.dtype, Callable[..., int]]
    combine: dict[torch.dtype, Callable[..., int]]
    grams: dict[torch.dtype, Callable[..., int]]
    squares: dict[torch.dtype, Callable[..., int]]
    combines: dict[torch.dtype, Callable[..., int]]


class _Program(ctypes.Structure):
    _fields_ = (
        ("mode", ctypes.c_int32),
        ("low", ctypes.c_int32),
        ("high", ctypes.c_int32),
        ("count", ctypes.c_int32),
        ("comparators", ctypes.c_int32),
        ("network", ctypes.c_void_p),
        ("factor", ctypes.c_double),
    )


def families() -> tuple[str, ...]:
    """Return the families whose kernels this processor can run, the fastest first."""
    machine = platform.machine().lower()
    if machine in ("x86_64", "amd64"):
        return X86[{"AVX512": 0, "AVX2": 1}.get(torch.backends.cpu.get_cpu_capability(), 2) :]
    return ("neon",) if machine in ("aarch64", "arm64") else ("generic",)


@cache
def library() -> Library | None:
    """Return the compiled kernels; None if torch runs instead. Raises ByzflowError for a wrong BYZFLOW_KERNELS."""
    choice, here = os.environ.get(CHOICE, "auto"), families()
    if choice == "torch":
        return None
    if choice not in ("auto", "c", *here):
        raise ByzflowError(
            f"{CHOICE} must be auto, torch, c or, on this processor, {' or '.join(here)}, got {choice!r}"
        )
    problem = ""
    for family in here if choice in ("auto", "c") else (choice,):
        try:
            return _loaded(family)
        except (OSError, AttributeError) as error:  # it is missing, or older than this file
            problem = problem or str(error)
    if choice == "auto":
        return None
    raise ByzflowError(f"{CHOICE}={choice}, but the kernels do not load: {problem}; install byzflow with a compiler")


def _loaded(family: str) -> Library:
    found = ctypes.CDLL(str(FOLDER / f"_kernels_{family}.so"))
    p, i, z = ctypes.c_void_p, ctypes.c_int, ctypes.c_ssize_t

    def function(name: str, *arguments: Any) -> dict[torch.dtype, Callable[..., int]]:
        both = {torch.float32: found[f"byzflow_{name}_f32"], torch.float64: found[f"byzflow_{name}_f64"]}
        for each in both.values():
            each.argtypes = arguments
        return dict(both)

    return Library(
        family,
        function("pass", p, i, z, p, p, i, p, p, p),
        function("gram", p, i, i, z, p, p),
        function("norms", p, i, z, p, p),
        function("combine", p, i, z, p, p, i, p),
        function("grams", p, z, i, z, p),
        function("squares", p, z, i, z, i, p),
        function("combines", p, z, i, z, p, i, p),
    )


def family() -> str:
    """Return the family of the CPU's kernels; "torch" if no kernels are compiled."""
    found = library()
    return "torch" if found is None else found.family


def active() -> str:
    """Return one line for `byzflow doctor`: the kernels that run, and the reason."""
    if os.environ.get(CHOICE) == "torch":
        return f"torch, because {CHOICE}=torch"
    if library() is None:
        return "torch: no compiled kernels, install byzflow where there is a C compiler"
    return f"C, {family()}"


def _pointers(tensors: Sequence[Tensor], offset: int) -> bytes:
    """Return an array of pointers to one coordinate of each tensor."""
    places = [*map(Tensor.data_ptr, tensors)]
    if offset:
        shift = offset * tensors[0].element_size()
        places = [place + shift for place in places]
    return pack(f"{len(places)}P", *places)


def _zeros(shape: int | tuple[int, int], dtype: type[np.generic]) -> Tensor:
    """Return a small tensor of zeros, sooner than `torch.zeros` does."""
    return torch.from_numpy(np.zeros(shape, dtype))


def _numbers(array: NDArray[np.float64]) -> ctypes.c_double:
    """Return the first number of an array, and with it the array's memory; faster than `array.ctypes`."""
    return ctypes.c_double.from_buffer(np.ascontiguousarray(array, dtype=np.float64).data)


_order = ContextVar("_order", default=ORDER)


@contextmanager
def as_recorded(order: int) -> Iterator[None]:
    """Add numbers in the block in this order, which a ledger holds."""
    before = _order.set(order)
    try:
        yield
    finally:
        _order.reset(before)


def on_one_thread(function: Callable[..., R], *tensors: Tensor) -> R:
    """Call a matrix function of torch. MKL gets one thread for it, because its last bits depend on their number."""
    limit = _thread_limit()
    if limit is None or _order.get() < 3:
        return function(*tensors)
    torch.get_num_threads()  # torch sets the limit of a new thread at its first call
    before = limit(1)
    try:
        return function(*tensors)
    finally:
        limit(before)


@cache
def _thread_limit() -> Callable[[int], int] | None:
    """Return MKL's setter for the calling thread, if torch has it. `torch.set_num_threads` would change others, too."""
    try:
        return ctypes.CDLL(torch._C.__file__).MKL_Set_Num_Threads_Local
    except (OSError, AttributeError):
        return None


def _shares(weights: NDArray[np.float64], d: int) -> NDArray[Any] | None:
    """Return weights (m, n) as m + 1 lists: one for all lines, and one for each line with its differences from that.

    Each list ends with a weight of 0. None if most weights would be in the lists, or if the time does not matter. Lines
    of `nnm` leave out a few of many rows, and `arc` gives each line one row.
    """
    m, n = weights.shape
    if _order.get() == 1 or m * n * d < FEW:
        return None
    most = weights.max(0)
    common = np.where(2 * (weights == most).sum(0) > m, most, 0.0)
    lists = np.vstack([common, weights - common])
    line, row = lists.nonzero()
    if 2 * len(line) > m * n:
        return None
    found = np.zeros(len(line) + m + 1, dtype=[("row", np.int64), ("weight", np.float64)])
    place = np.arange(len(line)) + line
    found["row"][place], found["weight"][place] = row, lists[line, row]
    return found


def _done(code: int) -> int:
    if code < 0:
        raise MemoryError("no memory for a tile of the rows")
    return code


@lru_cache(maxsize=256)
def _program(rule: RankMean, m: int, in_order: bool) -> tuple[_Program, object]:
    """Return a rule for m rows as the kernel takes it, and the arrays that it points to.

    Values whose mean is taken need not be sorted.
    """
    comparators = network(m, *rule.ranks(m), run=RUN, total=rule.code == RankMean.code and not in_order)
    steps = (len(comparators), comparators.ctypes.data)
    return _Program(rule.code, rule.low, rule.high, rule.count, *steps, rule.factor), comparators


def run(
    lib: Library, rows: Sequence[Tensor], weights: NDArray[np.float64] | None, rule: RankMean, out: Tensor
) -> Tensor:
    """Run a rule on the columns of flat contiguous rows of one dtype, and write the result to `out`.

    With `weights`, (m, n), the columns are those of the m combinations of the rows. Returns which rows hold NaN or Inf,
    (n,) bool.
    """
    n, m = len(rows), len(rows) if weights is None else len(weights)
    lines = None if weights is None else _numbers(weights)
    mixing = None if lines is None else ctypes.byref(lines)
    program, _ = _program(rule, m, _order.get() == 1)
    shares = None if weights is None else _shares(weights, rows[0].numel())
    lists = None if shares is None else shares.ctypes.data
    function, target, size = lib.ranked[out.dtype], out.data_ptr(), out.element_size()

    def part(start: int, stop: int) -> Tensor:
        bad = _zeros(n, np.bool_)
        place = target + start * size
        _done(
            function(
                _pointers(rows, start), n, stop - start, mixing, lists, m, ctypes.byref(program), place, bad.data_ptr()
            )
        )
        return bad

    return either(in_parts(part, rows[0].numel(), BLOCK, n))


def gram(lib: Library, rows: Sequence[Tensor], judged: int) -> tuple[Tensor, Tensor]:
    """Return the inner products of n flat contiguous rows and the origin, (n + 1, n + 1).

    The second result tells which of the first `judged` rows hold NaN or Inf.
    """
    n, function = len(rows), lib.gram[rows[0].dtype]

    def part(start: int, stop: int) -> tuple[Tensor, Tensor]:
        inner, bad = _zeros((n + 1, n + 1), np.float64), _zeros(judged, np.bool_)
        _done(function(_pointers(rows, start), n, judged, stop - start, inner.data_ptr(), bad.data_ptr()))
        return inner, bad

    found = added(in_parts(part, rows[0].numel(), SPAN, n, sums=True))  # else the cut would change the references
    assert found is not None
    return found


def combine(lib: Library, rows: Sequence[Tensor], weights: NDArray[np.float64], out: Sequence[Tensor]) -> bool:
    """Write the m combinations of the rows to `out`, for weights (m, n). Return whether all results are finite.

    Rows of weight 0 are skipped if that saves time. Otherwise NaN in such a row makes all results NaN.
    """
    n, m, function = len(rows), len(out), lib.combine[rows[0].dtype]
    lines, shares = _numbers(weights), _shares(weights, rows[0].numel())
    lists = None if shares is None else shares.ctypes.data

    def part(start: int, stop: int) -> bool:
        places = _pointers(out, start)
        return not _done(function(_pointers(rows, start), n, stop - start, ctypes.byref(lines), lists, m, places))

    return all(in_parts(part, rows[0].numel(), BLOCK, n + m))


def norms(lib: Library, rows: Sequence[Tensor]) -> tuple[Tensor, Tensor]:
    """Return the squared norms of flat contiguous rows, (n,), and which of them hold NaN or Inf, (n,) bool."""
    n, function = len(rows), lib.norms[rows[0].dtype]

    def part(start: int, stop: int) -> tuple[Tensor, Tensor]:
        squares, bad = _zeros(n, np.float64), _zeros(n, np.bool_)
        function(_pointers(rows, start), n, stop - start, squares.data_ptr(), bad.data_ptr())
        return squares, bad

    found = added(in_parts(part, rows[0].numel(), BLOCK, n, sums=True))
    assert found is not None
    return found


def nonfinite(lib: Library, rows: Sequence[Tensor], addresses: Tensor) -> Tensor:
    """Return which of many flat contiguous rows hold NaN or Inf, (n,) bool. `addresses`, (n,), has their places."""
    function, d = lib.norms[rows[0].dtype], rows[0].numel()
    squares, bad = torch.zeros(len(rows), dtype=torch.float64), torch.zeros(len(rows), dtype=torch.bool)

    def part(start: int, stop: int) -> None:
        places = (each[start:].data_ptr() for each in (addresses, squares, bad))
        function(next(places), stop - start, d, *places)

    in_parts(part, len(rows), 1, d)
    return bad


def added(parts: Iterable[tuple[Tensor, Tensor]]) -> tuple[Tensor, Tensor] | None:
    """Return the sum of the first tensors, and which rows hold NaN or Inf in any part; None without parts."""
    total = None
    for sums, bad in parts:
        if total is None:
            total = sums, bad
            continue
        total[0].add_(sums)
        total[1].logical_or_(bad)
    return total


def each(
    function: Mapping[torch.dtype, Callable[..., int]],
    rows: Sequence[Tensor],
    places: Tensor,
    *arguments: Any,
    out: Tensor,
) -> Tensor:
    """Run a kernel on many problems, with a share of them in each thread. Fill `out`, (problems, ...), and return it.

    `places`, (problems, n), has the addresses of each problem's rows. These are finite, flat and contiguous, and of one
    dtype. A tensor among the arguments has one entry for each problem.
    """
    d, n = rows[0].numel(), places.shape[1]

    def part(start: int, stop: int) -> None:
        given = [each[start:].data_ptr() if isinstance(each, Tensor) else each for each in arguments]
        _done(function[rows[0].dtype](places[start:].data_ptr(), stop - start, n, d, *given, out[start:].data_ptr()))

    in_parts(part, len(places), 1, n * d)
    return out


def either(found: Sequence[Tensor]) -> Tensor:
    whole = found[0]
    for more in found[1:]:
        whole |= more
    return whole


_pool: tuple[int, ThreadPoolExecutor] | None = None
_starting = Lock()


def in_parts(work: Callable[[int, int], R], d: int, step: int, n: int = 8, sums: bool = False) -> list[R]:
    """Call work(start, stop) on parts of the d coordinates of n rows, on torch's number of threads. Return the results.

    Each part but the last is a multiple of `step`. With `sums`, the parts are the same for any number of threads. So
    the sum of the results has the same bits.
    """
    global _pool
    worth = n * d // (8 * SPLIT)
    if worth < 2:
        return [work(0, d)]
    threads = torch.get_num_threads()
    count = max(1, min(PARTS, worth // 8) if sums else min(threads, worth))
    share = -(-d // (count * step)) * step
    spans = [(start, min(d, start + share)) for start in range(0, d, share)]
    threads = min(threads, len(spans))
    if threads < 2:
        return [work(*span) for span in spans]
    with _starting:
        if _pool is None or _pool[0] != os.getpid():  # threads do not survive a fork
            _pool = (os.getpid(), ThreadPoolExecutor(processors(), thread_name_prefix="byzflow"))
    found: dict[int, R] = {}
    todo = iter(range(len(spans)))

    def some() -> None:
        for i in todo:  # shared: whoever is free takes the next one
            found[i] = work(*spans[i])

    helpers = [_pool[1].submit(some) for _ in range(threads - 1)]
    some()
    for helper in helpers:
        if not helper.cancel():  # one that has not begun has nothing left to do
            helper.result()
    return [found[i] for i in range(len(spans))]
