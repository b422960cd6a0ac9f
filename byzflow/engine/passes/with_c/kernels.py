"""The compiled passes: choose the library for this processor, call it, and split coordinates between threads.

The libraries are plain C called through ctypes, which releases the interpreter's lock. There is one for each family of
processors; BYZFLOW_KERNELS names another than the best. Where there is none (no compiler when byzflow was installed)
or BYZFLOW_KERNELS=torch, the passes run on torch operations instead.
"""

import ctypes
import os
import platform
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from contextvars import ContextVar
from functools import cache, lru_cache
from pathlib import Path
from threading import Lock
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from byzflow.common import torch_internals
from byzflow.common.system import count_processors
from byzflow.engine.passes.with_c.row_table import RowTable
from byzflow.errors import ByzflowError
from byzflow.ranks import RankMean, build_sorting_network

KERNELS_ENV_VAR = "BYZFLOW_KERNELS"
FOLDER = Path(__file__).parent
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
Kernel = dict[torch.dtype, Callable[..., int]]
Arrays = list[NDArray[Any]]
_point_to = (ctypes.c_char * 0).from_buffer  # it keeps the array alive, and is faster than `array.ctypes`


class Library:
    """The kernels of one family of processors. Those that read rows exist for float32 and for float64."""

    def __init__(self, family: str) -> None:
        dll = ctypes.CDLL(str(FOLDER / f"_kernels_{family}.so"))
        p, i, z, double = ctypes.c_void_p, ctypes.c_int, ctypes.c_ssize_t, ctypes.c_double

        def bind(name: str, *arguments: Any, result: Any = i) -> Callable[..., int]:
            function = dll[f"byzflow_{name}"]
            function.argtypes = arguments
            function.restype = result
            return function

        def bind_both(name: str, *arguments: Any, result: Any = i) -> Kernel:
            suffixes = {torch.float32: "f32", torch.float64: "f64"}
            return {dtype: bind(f"{name}_{suffix}", *arguments, result=result) for dtype, suffix in suffixes.items()}

        table = (p, p, p, i, z, z)  # addresses, lengths, kinds, n, start, stop
        self.family = family
        self.ranked = bind_both("pass", *table, p, p, i, p, p, i, p)
        self.gram = bind_both("gram", *table, i, p, p)
        self.norms = bind_both("norms", *table, p, p, result=None)
        self.combine = bind_both("combine", *table, p, p, i, p, i)
        self.grams = bind_both("grams", p, p, z, i, z, p)
        self.squares = bind_both("squares", p, p, z, i, z, i, p)
        self.combines = bind_both("combines", p, p, z, i, z, p, i, p)
        self.measure = bind_both("measure", *table, i, p, p, p)
        self.clamp = bind_both("clamp", *table, i, p, p, p, i, p)
        self.array_norms = bind_both("array_norms", *table, i, p)
        self.pick = bind_both("pick", p, p, i, i, p, p, z, p)
        self.clipped_sum = bind_both("clipped_sum", *table, i, p, p, i, p)
        self.candidate = bind_both("candidate", *table, i, p, double, p, p, p, i)
        self.add_terms = bind_both("add_terms", *table, i, p, p)
        self.components = bind("components", p, z, z, z, p, p, double, p)
        self.filters = bind("filters", p, z, z, z, double, double, double, p)
        self.weiszfeld = bind("weiszfeld", p, z, i, i, p, p, i, p, p, result=None)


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


class Clamping(ctypes.Structure):
    """A `ClampedSum` as the kernel takes it."""

    _fields_ = (
        ("scales", ctypes.c_void_p),
        ("weights", ctypes.c_void_p),
        ("margin", ctypes.c_double),
        ("slack", ctypes.c_double),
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
            return Library(family)
        except (OSError, AttributeError) as error:  # it is missing, or older than this file
            problem = problem or str(error)
    if choice == "auto":
        return None
    raise ByzflowError(
        f"{KERNELS_ENV_VAR}={choice}, but the kernels do not load: {problem}; install byzflow with a compiler"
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


def bind_table(
    kernel: Kernel, rows: RowTable, *arguments: object, outputs: Sequence[tuple[Any, type]] = ()
) -> Callable[[int, int], Arrays]:
    """Return the work for `run_in_parts`. Each part returns its last arguments, whose shape and dtype are `outputs`."""
    function, source = kernel[rows.dtype], (rows.addresses, rows.lengths, rows.kinds, len(rows.kinds))

    def run_part(start: int, stop: int) -> Arrays:
        results: Arrays = [np.zeros(shape, dtype) for shape, dtype in outputs]
        check_status(function(*source, start, stop, *arguments, *map(_point_to, results)) or 0)
        return results

    return run_part


def sum_partial_results(parts: Iterable[Arrays]) -> Arrays:
    """Return the sums of the parts' arrays, in their order; [] without parts. The sum of bools is their "or"."""
    totals: Arrays = []
    for part in parts:
        if not totals:
            totals = part
            continue
        with np.errstate(invalid="ignore"):  # the caller refuses a vector with Inf
            for total, array in zip(totals, part, strict=True):
                total += array
    return totals


def _encode_weights(weights: NDArray[np.float64], d: int) -> tuple[object, object]:
    """Return weights (m, n) as the two arguments of a kernel: dense, and sparse if that pays."""
    entries = _encode_sparse_weights(weights, d)
    return _point_to(np.ascontiguousarray(weights, np.float64)), None if entries is None else _point_to(entries)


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
) -> NDArray[np.bool_]:
    """Run a rule on the columns of the rows, and write the result to the addresses `out`, one for each span.

    With `weights`, (m, n), the columns are those of the m combinations of the rows. With `is_shifted`, they are those
    of the other rows minus the last one. Returns which of these rows hold NaN or Inf; no combination is checked.
    """
    n = len(rows.kinds)
    m = n - is_shifted if weights is None else len(weights)
    mixing = (None, None) if weights is None else _encode_weights(weights, rows.d)
    program, _ = compile_rule(rule, m, _order.get() == 1)
    work = bind_table(lib.ranked, rows, *mixing, m, ctypes.byref(program), out, out_kind, outputs=[(m, bool)])
    return sum_partial_results(run_in_parts(work, rows.d, TILE_WIDTH, n))[0]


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
    work = (*_encode_weights(weights, rows.d), m, out, out_kind)

    def run_part(start: int, stop: int) -> bool:
        return not check_status(function(rows.addresses, rows.lengths, rows.kinds, n, start, stop, *work))

    return all(run_in_parts(run_part, rows.d, TILE_WIDTH, n + m))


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
