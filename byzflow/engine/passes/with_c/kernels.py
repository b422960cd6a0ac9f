"""The compiled passes: choose the library for this processor, call it, and split coordinates between threads.

The libraries are plain C called through ctypes, which releases the interpreter's lock. There is one for each family of
processors; BYZFLOW_KERNELS names another than the best. Where there is none (no compiler when byzflow was installed)
or BYZFLOW_KERNELS=torch, the passes run on torch operations instead.
"""

import ctypes
import os
import platform
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from contextvars import ContextVar
from functools import cache, lru_cache, reduce
from pathlib import Path
from struct import pack
from threading import Lock
from typing import Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from byzflow.common import torch_internals
from byzflow.common.system import count_processors
from byzflow.engine.passes.with_c.row_table import KINDS, RowTable, get_kernel_dtype
from byzflow.errors import ByzflowError
from byzflow.ranks import RankMean, build_sorting_network

KERNELS_ENV_VAR = "BYZFLOW_KERNELS"
FOLDER = Path(__file__).parents[2]
X86_FAMILIES = ("avx512", "avx2", "sse2")
TILE_WIDTH = 64  # coordinates of a tile of most passes
GRAM_TILE_WIDTH = 256  # coordinates of a tile of the Gram, which have one reference
SORTED_RUN_ROWS = 16  # rows that kernels.c sorts at a time
MIN_SPLIT_COORDINATES = 1 << 15  # coordinates of 8 rows below which a second thread is not worth its start
MAX_SUM_PARTS = 16
MIN_GRAM_PART_COORDINATES = 1 << 13  # the n x n result of a part costs as much as several hundred coordinates
MAX_RANKED_ROWS = 4096  # rows: beyond it comparator networks grow too long to build
SUM_ORDER = 6
"""The order in which these kernels add numbers. Ledgers hold it, because another order may change the last bit.

From 2 on, mixings are sums of differences, and summed ranks have no order. From 3 on, n x n work has one thread.
From 4 on, the arrays of a row are summed in one call, also those of 16 bits, and some n x n work is compiled.
From 5 on, Triton has another kernel for the Gram matrix of a few rows.
From 6 on, a GPU clips and sums several arrays in one tile. It keeps no earlier order for that.
From 6 on, the large sites may also decide alone how the norms grow with the declared sizes."""
MIN_SPARSE_PRODUCTS = 1 << 22  # products of a mixing below which a search for equal weights does not pay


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
    components: Callable[..., int]
    filters: Callable[..., int]
    weiszfeld: Callable[..., int]
    measure: dict[torch.dtype, Callable[..., int]]
    clamp: dict[torch.dtype, Callable[..., int]]
    array_norms: dict[torch.dtype, Callable[..., int]]
    pick: dict[torch.dtype, Callable[..., int]]
    clipped_sum: dict[torch.dtype, Callable[..., int]]
    candidate: dict[torch.dtype, Callable[..., int]]
    add_terms: dict[torch.dtype, Callable[..., int]]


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


def list_kernel_families() -> tuple[str, ...]:
    """Return the families whose kernels this processor can run, the fastest first."""
    machine = platform.machine().lower()
    if machine in ("x86_64", "amd64"):
        return X86_FAMILIES[{"AVX512": 0, "AVX2": 1}.get(torch.backends.cpu.get_cpu_capability(), 2) :]
    return ("neon",) if machine in ("aarch64", "arm64") else ("generic",)


@cache
def load_library() -> Library | None:
    """Return the compiled kernels; None if torch runs instead. Raises ByzflowError for a wrong BYZFLOW_KERNELS."""
    choice, supported = os.environ.get(KERNELS_ENV_VAR, "auto"), list_kernel_families()
    if choice == "torch":
        return None
    if choice not in ("auto", "c", *supported):
        choices = " or ".join(supported)
        raise ByzflowError(f"{KERNELS_ENV_VAR} must be auto, torch, c or, on this processor, {choices}, got {choice!r}")
    problem = ""
    for family in supported if choice in ("auto", "c") else (choice,):
        try:
            return _load_kernel_library(family)
        except (OSError, AttributeError) as error:  # it is missing, or older than this file
            problem = problem or str(error)
    if choice == "auto":
        return None
    raise ByzflowError(
        f"{KERNELS_ENV_VAR}={choice}, but the kernels do not load: {problem}; install byzflow with a compiler"
    )


def _load_kernel_library(family: str) -> Library:
    dll = ctypes.CDLL(str(FOLDER / f"_kernels_{family}.so"))
    p, i, z = ctypes.c_void_p, ctypes.c_int, ctypes.c_ssize_t

    def bind_kernel(name: str, *arguments: Any) -> dict[torch.dtype, Callable[..., int]]:
        by_dtype = {torch.float32: dll[f"byzflow_{name}_f32"], torch.float64: dll[f"byzflow_{name}_f64"]}
        for kernel in by_dtype.values():
            kernel.argtypes = arguments
        return dict(by_dtype)

    components, weiszfeld = dll["byzflow_components"], dll["byzflow_weiszfeld"]
    components.argtypes = (p, z, z, z, p, p, ctypes.c_double, p)
    filters = dll["byzflow_filters"]
    filters.argtypes = (p, z, z, z, ctypes.c_double, ctypes.c_double, ctypes.c_double, p)
    weiszfeld.argtypes = (p, z, i, i, p, p, i, p, p)
    table = (p, p, p, i, z, z)  # addresses, lengths, kinds, n, start, stop
    return Library(
        family,
        bind_kernel("pass", *table, p, p, i, p, p, i, p),
        bind_kernel("gram", *table, i, p, p),
        bind_kernel("norms", *table, p, p),
        bind_kernel("combine", *table, p, p, i, p, i),
        bind_kernel("grams", p, p, z, i, z, p),
        bind_kernel("squares", p, p, z, i, z, i, p),
        bind_kernel("combines", p, p, z, i, z, p, i, p),
        components,
        filters,
        weiszfeld,
        bind_kernel("measure", *table, i, p, p, p),
        bind_kernel("clamp", *table, i, p, p, p, i, p),
        bind_kernel("array_norms", *table, i, p),
        bind_kernel("pick", p, p, i, i, p, p, z, p),
        bind_kernel("clipped_sum", *table, i, p, p, i, p),
        bind_kernel("candidate", *table, i, p, ctypes.c_double, p, p, p, i),
        bind_kernel("add_terms", *table, i, p, p),
    )


def get_kernel_family() -> str:
    """Return the family of the CPU's kernels; "torch" if no kernels are compiled."""
    lib = load_library()
    return "torch" if lib is None else lib.family


def describe_kernels() -> str:
    """Return one line for `byzflow doctor`: the kernels that run, and the reason."""
    if os.environ.get(KERNELS_ENV_VAR) == "torch":
        return f"torch, because {KERNELS_ENV_VAR}=torch"
    if load_library() is None:
        return "torch: no compiled kernels, install byzflow where there is a C compiler"
    return f"C, {get_kernel_family()}"


def _make_zeros(shape: int | tuple[int, int], dtype: type[np.generic]) -> Tensor:
    """Return a small tensor of zeros, faster than `torch.zeros` does."""
    return torch.from_numpy(np.zeros(shape, dtype))


def _as_c_doubles(array: NDArray[np.float64]) -> ctypes.c_double:
    """Return the first number of an array, and with it the array's memory; faster than `array.ctypes`."""
    return ctypes.c_double.from_buffer(np.ascontiguousarray(array, dtype=np.float64).data)


_order = ContextVar("_order", default=SUM_ORDER)


@contextmanager
def use_sum_order(order: int) -> Iterator[None]:
    """Add numbers in this order within the block, as a ledger recorded it."""
    token = _order.set(order)
    try:
        yield
    finally:
        _order.reset(token)


def get_sum_order() -> int:
    """Return the order in which numbers are added now: `SUM_ORDER`, or an earlier one while a ledger is checked."""
    return _order.get()


def call_on_one_thread[R](function: Callable[..., R], *tensors: Tensor) -> R:
    """Call a matrix function of torch. MKL gets one thread for it, because its last bits depend on their number."""
    set_limit = _find_mkl_thread_setter()
    if set_limit is None or _order.get() < 3:
        return function(*tensors)
    torch.get_num_threads()  # torch sets the limit of a new thread at its first call
    old_limit = set_limit(1)
    try:
        return function(*tensors)
    finally:
        set_limit(old_limit)


@cache
def _find_mkl_thread_setter() -> Callable[[int], int] | None:
    """Return MKL's setter for the calling thread, if torch has it. `torch.set_num_threads` would change others, too."""
    try:
        return ctypes.CDLL(torch_internals.get_extension_file()).MKL_Set_Num_Threads_Local
    except OSError, AttributeError:
        return None


def _encode_sparse_weights(weights: NDArray[np.float64], d: int) -> NDArray[Any] | None:
    """Return weights (m, n) as m + 1 lists: one for all lines, and one for each line with its differences from that.

    Each list ends with a weight of 0. None if most weights would be in the lists, or if the time does not matter. Lines
    of `nnm` leave out a few of many rows, and `arc` gives each line one row.
    """
    m, n = weights.shape
    if _order.get() == 1 or m * n * d < MIN_SPARSE_PRODUCTS:
        return None
    largest = weights.max(0)
    common = np.where(2 * (weights == largest).sum(0) > m, largest, 0.0)
    lists = np.vstack([common, weights - common])
    line, row = lists.nonzero()
    if 2 * len(line) > m * n:
        return None
    entries = np.zeros(len(line) + m + 1, dtype=[("row", np.int64), ("weight", np.float64)])
    position = np.arange(len(line)) + line
    entries["row"][position], entries["weight"][position] = row, lists[line, row]
    return entries


def check_status(code: int) -> int:
    """Return the result of a kernel. Raises MemoryError if it had no memory."""
    if code < 0:
        raise MemoryError("no memory for a tile of the rows")
    return code


@lru_cache(maxsize=256)
def compile_rule(rule: RankMean, m: int, keep_sorted: bool) -> tuple[_Program, object]:
    """Return a rule for m rows as the kernel takes it, and the array that it points to. A mean needs no order."""
    unordered = rule.code == RankMean.code and not keep_sorted
    comparators = build_sorting_network(m, *rule.ranks(m), run_length=SORTED_RUN_ROWS, unordered=unordered)
    steps = (len(comparators), comparators.ctypes.data)
    return _Program(rule.code, rule.low, rule.high, rule.count, *steps, rule.factor), comparators


def rank_columns(
    lib: Library,
    rows: RowTable,
    weights: NDArray[np.float64] | None,
    rule: RankMean,
    out: bytes,
    out_kind: int,
    is_shifted: bool = False,
) -> Tensor:
    """Run a rule on the columns of the rows, and write the result to the addresses `out`, one for each span.

    With `weights`, (m, n), the columns are those of the m combinations of the rows. With `is_shifted`, they are those
    of the other rows minus the last one. Returns which of these rows hold NaN or Inf; no combination is checked.
    """
    n, function = len(rows.kinds), lib.ranked[rows.dtype]
    m = n - is_shifted if weights is None else len(weights)
    lines = None if weights is None else _as_c_doubles(weights)
    mixing = None if lines is None else ctypes.byref(lines)
    program, _ = compile_rule(rule, m, _order.get() == 1)
    shares = None if weights is None else _encode_sparse_weights(weights, rows.d)
    work = (mixing, None if shares is None else shares.ctypes.data, m, ctypes.byref(program), out, out_kind)

    def run_part(start: int, stop: int) -> Tensor:
        bad = _make_zeros(m, np.bool_)
        check_status(function(rows.addresses, rows.lengths, rows.kinds, n, start, stop, *work, bad.data_ptr()))
        return bad

    return reduce(Tensor.logical_or_, run_in_parts(run_part, rows.d, TILE_WIDTH, n))


def compute_gram(lib: Library, rows: RowTable, checked_rows: int) -> tuple[Tensor, Tensor]:
    """Return the inner products of n rows and the origin, (n + 1, n + 1), and the non-finite checked rows."""
    n, function = len(rows.kinds), lib.gram[rows.dtype]

    def run_part(start: int, stop: int) -> tuple[Tensor, Tensor]:
        inner, bad = torch.from_numpy(np.empty((n + 1, n + 1))), _make_zeros(checked_rows, np.bool_)
        results = (checked_rows, inner.data_ptr(), bad.data_ptr())
        check_status(function(rows.addresses, rows.lengths, rows.kinds, n, start, stop, *results))
        return inner, bad

    total = sum_partial_results(run_gram_parts(run_part, rows))
    assert total is not None
    return total


def run_gram_parts[R](work: Callable[[int, int], R], rows: RowTable) -> list[R]:
    """Call work(start, stop) on the parts of a Gram. They begin at a tile: another cut would change the references."""
    max_parts = max(2, rows.d // MIN_GRAM_PART_COORDINATES) if _order.get() >= 4 else MAX_SUM_PARTS
    return run_in_parts(work, rows.d, GRAM_TILE_WIDTH, len(rows.kinds), min(max_parts, MAX_SUM_PARTS))


def combine_rows(lib: Library, rows: RowTable, weights: NDArray[np.float64], out: bytes, out_kind: int) -> bool:
    """Write the m combinations of the rows to the addresses `out`, (spans, m), for weights (m, n).

    Returns whether all results are finite. Rows of weight 0 are skipped if that saves time. Otherwise NaN in such a row
    makes all results NaN.
    """
    (m, n), function = weights.shape, lib.combine[rows.dtype]
    lines, shares = _as_c_doubles(weights), _encode_sparse_weights(weights, rows.d)
    work = (ctypes.byref(lines), None if shares is None else shares.ctypes.data, m, out, out_kind)

    def run_part(start: int, stop: int) -> bool:
        return not check_status(function(rows.addresses, rows.lengths, rows.kinds, n, start, stop, *work))

    return all(run_in_parts(run_part, rows.d, TILE_WIDTH, n + m))


def compute_squared_norms(lib: Library, rows: RowTable) -> tuple[Tensor, Tensor]:
    """Return the squared norms of the rows, (n,), and which of them hold NaN or Inf, (n,) bool."""
    n, function = len(rows.kinds), lib.norms[rows.dtype]

    def run_part(start: int, stop: int) -> tuple[Tensor, Tensor]:
        squares, bad = _make_zeros(n, np.float64), _make_zeros(n, np.bool_)
        function(rows.addresses, rows.lengths, rows.kinds, n, start, stop, squares.data_ptr(), bad.data_ptr())
        return squares, bad

    total = sum_partial_results(run_in_parts(run_part, rows.d, TILE_WIDTH, n, MAX_SUM_PARTS))
    assert total is not None
    return total


def find_nonfinite_rows(lib: Library, rows: Sequence[Tensor], addresses: Tensor) -> Tensor:
    """Return which of many flat contiguous rows hold NaN or Inf, (n,) bool. `addresses`, (n,), points to them."""
    function, d = lib.norms[get_kernel_dtype(rows[0].dtype)], rows[0].numel()
    squares, bad = torch.zeros(len(rows), dtype=torch.float64), torch.zeros(len(rows), dtype=torch.bool)
    kinds = bytes([KINDS[rows[0].dtype]]) * len(rows)

    def run_part(start: int, stop: int) -> None:
        pointers = (tensor[start:].data_ptr() for tensor in (addresses, squares, bad))
        function(next(pointers), pack("n", d), kinds, stop - start, 0, d, *pointers)

    run_in_parts(run_part, len(rows), 1, d)
    return bad


def sum_partial_results(parts: Iterable[tuple[Tensor, Tensor]]) -> tuple[Tensor, Tensor] | None:
    """Return the sum of the first tensors, and which rows hold NaN or Inf in any part; None without parts."""
    total = None
    for sums, bad in parts:
        if total is None:
            total = sums, bad
            continue
        total[0].add_(sums)
        total[1].logical_or_(bad)
    return total


def run_on_problems(
    kernels: Mapping[torch.dtype, Callable[..., int]],
    rows: Sequence[Tensor],
    addresses: Tensor,
    *arguments: Any,
    out: Tensor,
) -> Tensor:
    """Run a kernel on many problems, with a share of them in each thread. Fill `out`, (problems, ...), and return it.

    `addresses`, (problems, n), points to each problem's rows. These are finite, flat and contiguous, and of one dtype.
    A tensor among the arguments has one entry for each problem.
    """
    d, n, kernel = rows[0].numel(), addresses.shape[1], kernels[get_kernel_dtype(rows[0].dtype)]
    kinds = bytes([KINDS[rows[0].dtype]]) * n

    def run_part(start: int, stop: int) -> None:
        values = [value[start:].data_ptr() if isinstance(value, Tensor) else value for value in arguments]
        check_status(kernel(addresses[start:].data_ptr(), kinds, stop - start, n, d, *values, out[start:].data_ptr()))

    run_in_parts(run_part, len(addresses), 1, n * d)
    return out


_pool: tuple[int, ThreadPoolExecutor] | None = None
_pool_lock = Lock()


def run_in_parts[R](work: Callable[[int, int], R], d: int, step: int, n: int = 8, sum_parts: int = 0) -> list[R]:
    """Call work(start, stop) on parts of the d coordinates of n rows, on torch's number of threads. Return the results.

    Each part but the last is a multiple of `step`. With `sum_parts`, there are at most so many parts, and they are the
    same for any number of threads. So the sum of the results has the same bits.
    """
    global _pool
    useful_parts = n * d // (8 * MIN_SPLIT_COORDINATES)
    if useful_parts < 2:
        return [work(0, d)]
    threads = torch.get_num_threads()
    count = max(1, min(sum_parts, useful_parts // 8) if sum_parts else min(threads, useful_parts))
    part_size = -(-d // (count * step)) * step
    spans = [(start, min(d, start + part_size)) for start in range(0, d, part_size)]
    threads = min(threads, len(spans))
    if threads < 2:
        return [work(*span) for span in spans]
    with _pool_lock:
        if _pool is None or _pool[0] != os.getpid():  # threads do not survive a fork
            _pool = (os.getpid(), ThreadPoolExecutor(count_processors(), thread_name_prefix="byzflow"))
    results: dict[int, R] = {}
    todo = iter(range(len(spans)))

    def run_pending() -> None:
        for i in todo:  # shared: a free thread takes the next part
            results[i] = work(*spans[i])

    futures = [_pool[1].submit(run_pending) for _ in range(threads - 1)]
    run_pending()
    for future in futures:
        if not future.cancel():  # one that has not begun has nothing left to do
            future.result()
    return [results[i] for i in range(len(spans))]
