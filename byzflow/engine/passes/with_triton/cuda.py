"""Start the Triton kernels of `cuda_kernel.py`: the Gram matrix, weighted sums, and means of ranks.

Triton comes with torch's CUDA builds for Linux. Each variant of a kernel is compared with torch on a small input before
its first use. After any error or difference there is one warning, and torch does the work from then on. It also does
without Triton, with BYZFLOW_KERNELS=torch, and for rows that the kernels do not take.
"""

import os
from collections.abc import Callable, Hashable, Sequence
from dataclasses import dataclass, field
from importlib import import_module
from importlib.util import find_spec
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.torch_version import TorchVersion

from byzflow.common.arrays.flat_arrays import check_storage
from byzflow.engine.passes.with_c.kernels import KERNELS_ENV_VAR, get_sum_order
from byzflow.engine.passes.with_torch.tiling import group_leaves
from byzflow.errors import KernelFallback, format_error, warn_caller
from byzflow.layout import CPU, create_on_cpu, send_to_device, supports_float64
from byzflow.ranks import ClampedMean, RankMean
from byzflow.rows import AnyRows, Lines, Rows

DEVICE_TYPES = ("cuda",)
# An older Triton may have no matrix product in float64.
MIN_GRAM_VERSION = "3.7"
MAX_RANKED_ROWS = 256  # a block of columns must fit into the registers
# The inner products have the same constraint.
MAX_GRAM_POINTS = 64
MAX_SMALL_GRAM_ROWS = 10  # a triangle of their inner products must fit into the registers of one thread
SMALL_GRAM_COLUMNS = 128  # one for each thread
MAX_COMBINATIONS = 65_535  # the second axis of a grid
MAX_PROGRAMS = 1024  # several for each processor of a large GPU
# This keeps a program's partial results small beside its input.
MIN_PROGRAM_COLUMNS = 1024
RANK_BLOCK_ELEMENTS = 2048
GRAM_BLOCK_ELEMENTS = 2048
SAMPLE_LEAF_SIZES = (3, MIN_PROGRAM_COLUMNS + 37)  # two programs, a change of leaves, and blocks that are not full
COMPILER_OPTIONS = {"enable_fp_fusion": True}  # off by default from Triton 3.10 on, which doubles the instructions
Leaves = Sequence[Sequence[Tensor]]
"""For each leaf, its flat contiguous tensor in each row. All have one dtype."""


@dataclass
class KernelStatus:
    """The results of the checks of the kernels in this process."""

    checked: set[Hashable] = field(default_factory=set)
    """The variants that agreed with torch."""
    failure: str = ""
    """Why the kernels are off; "" while they work."""


status = KernelStatus()


def find_obstacle(device: torch.device) -> str:
    """Return why no kernel runs on this device; "" if they do, as far as is known."""
    if device.type not in DEVICE_TYPES:
        return f"there are no kernels for {device.type}"
    if os.environ.get(KERNELS_ENV_VAR) == "torch":
        return f"{KERNELS_ENV_VAR}=torch"
    return status.failure or ("" if status.checked or find_spec("triton") else "Triton is not installed")


@create_on_cpu
def describe_device_kernels(device: torch.device) -> str:
    """Return one line for `byzflow doctor`: the code that runs on a device, and the reason. It checks each kernel."""
    if not supports_float64(device):
        return f"those of the CPU, because {device.type} has no float64"
    rows = Rows.of(torch.ones(3, 1, device=device))
    out = torch.empty(1, 1, device=device)
    sum_inner_products([rows], rows.n)
    combine_rows([rows], [0], np.ones((1, rows.n)), out)
    rank_columns(rows, [0], RankMean(1, 2), out)
    obstacle = find_obstacle(device)
    return name_kernels(device) + (f", because {obstacle}" if obstacle else "")


def name_kernels(device: torch.device) -> str:
    """Return the code that runs on a device, as far as is known. Other code rounds differently."""
    if find_obstacle(device):
        return "torch"
    version = _get_triton_version()
    return f"Triton {version}" + (", and torch for the Gram matrix" if version < MIN_GRAM_VERSION else "")


def _get_triton_version() -> TorchVersion:
    return TorchVersion(import_module("triton").__version__)  # a str that compares as a version


def sum_inner_products(parts: Sequence[AnyRows], judged: int) -> Tensor | None:
    """Return (p + 1, p) for the rows of all parts and the origin; None if torch has to do it.

    These are the inner products, and a line that is above 0 for those of the first `judged` rows that hold NaN or Inf.
    """
    n, total = sum(part.n for part in parts), None
    for numbers in group_leaves(parts[0].layout).values() if n < MAX_GRAM_POINTS else ():
        if not any(parts[0].layout.leaves[k].numel for k in numbers):
            continue
        leaves = _collect_leaves(parts, numbers)
        variant = ("small", n) if leaves and _fits_small_gram(leaves) else _round_up(n + 1)
        sums = _run_checked("gram", variant, leaves, _check_gram, _launch_gram, judged)
        if sums is None:
            return None
        total = sums if total is None else total.add_(sums)
    return total


def combine_rows(parts: Sequence[AnyRows], numbers: Sequence[int], weights: Lines, out: Tensor) -> bool:
    """Write the combinations of these leaves to `out`, (m, d), for weights (m, n). False if torch has to do it."""
    leaves = _collect_leaves(parts, numbers) if parts and 0 < len(weights) <= MAX_COMBINATIONS else []
    return _run_checked("combine", None, leaves, _check_combine, _launch_combine, weights, out) is not None


def rank_columns(rows: AnyRows, numbers: Sequence[int], rule: RankMean, out: Tensor) -> Tensor | None:
    """Write the rule's result for these leaves to `out`, and return which rows hold NaN or Inf, (n,) bool.

    Returns None if torch has to do it.
    """
    is_supported = rows.n <= MAX_RANKED_ROWS and type(rule) in (RankMean, ClampedMean)
    leaves = _collect_leaves([rows], numbers) if is_supported else []
    return _run_checked("rank", (_round_up(rows.n), rule.code), leaves, _check_rank, _launch_rank, rule, out)


def _collect_leaves(parts: Sequence[AnyRows], numbers: Sequence[int]) -> Leaves:
    """Return these leaves without the empty ones; [] if a kernel cannot read them."""
    layout, stored = parts[0].layout, [part for part in parts if isinstance(part, Rows)]
    if len(stored) < len(parts) or find_obstacle(layout.device):
        return []
    sources, dtype = [source for part in stored for source in part.sources], layout.leaves[numbers[0]].dtype
    leaves = [[source[k] for source in sources] for k in numbers if layout.leaves[k].numel]
    check_storage(row for leaf in leaves for row in leaf)
    is_readable = all(row.dtype == dtype and row.is_contiguous() for leaf in leaves for row in leaf)
    return leaves if sources and is_readable else []


def _run_checked(
    name: str, variant: Hashable, leaves: Leaves, check: Callable[..., bool], launch: Callable[..., Tensor], *args: Any
) -> Tensor | None:
    """Return `launch(leaves, *args)`, after `check` if this variant is new. None without leaves, or after a failure."""
    if not leaves:
        return None
    first = leaves[0][0]
    key = (name, variant, first.dtype, first.device)
    try:
        if name == "gram" and _get_triton_version() < MIN_GRAM_VERSION:
            return None
        if key in status.checked or check(*_make_sample(len(leaves[0]), first), *args):
            status.checked.add(key)
            return launch(leaves, *args)
        problem = "differs from torch on a small input"
    except torch.cuda.OutOfMemoryError:  # no fault of the kernel, and the caller may free memory
        raise
    except Exception as error:  # no C compiler, an old GPU, another version of Triton
        problem = f"failed with {format_error(error)}"
    status.failure = f"the Triton kernel {name!r} {problem}"
    advice = f"byzflow continues with torch, which is slower; set {KERNELS_ENV_VAR}=torch to start with it"
    warn_caller(KernelFallback(f"{status.failure}: {advice}"))
    return None


def _round_up(count: int) -> int:
    """Return the next power of two."""
    return 1 << (count - 1).bit_length()


def _build_table(leaves: Leaves) -> tuple[Tensor, int]:
    """Return the table that `cuda_kernel.py` describes, on the device, and the number of programs."""
    bounds = np.cumsum([0, *(leaf[0].numel() for leaf in leaves)], dtype=np.int64)
    d = int(bounds[-1])
    width = -(-d // (MAX_PROGRAMS * MIN_PROGRAM_COLUMNS)) * MIN_PROGRAM_COLUMNS
    starts = np.arange(0, d, width, dtype=np.int64)
    places = 1 + 3 * len(starts) + (bounds.searchsorted(starts, "right") - 1) * (len(leaves[0]) + 2)
    programs = np.column_stack([starts, np.minimum(starts + width, d), places])
    addresses = np.array([[row.data_ptr() for row in leaf] for leaf in leaves], dtype=np.int64)
    entries = np.column_stack([bounds[:-1], bounds[1:], addresses])
    table = np.concatenate([bounds[-1:], programs.ravel(), entries.ravel()])
    return send_to_device(torch.from_numpy(table), leaves[0][0].device), len(starts)


def start_kernel(name: str, grid: tuple[int, ...], like: Tensor, *args: Any, **constants: Any) -> None:
    """Start a kernel for rows with the dtype and the device of `like`."""
    kernel = getattr(import_module("byzflow.engine.passes.with_triton.cuda_kernel"), name)
    dtype = getattr(import_module("triton.language"), str(like.dtype).removeprefix("torch."))
    with torch.cuda.device(like.device):  # Triton starts a kernel on the current GPU, which may be another one
        kernel[grid](*args, LIKE=dtype, **constants, **COMPILER_OPTIONS)


def _fits_small_gram(leaves: Leaves) -> bool:
    return len(leaves[0]) <= MAX_SMALL_GRAM_ROWS and leaves[0][0].dtype != torch.float64 and get_sum_order() >= 5


def _launch_gram(leaves: Leaves, judged: int) -> Tensor:
    (table, programs), n, like = _build_table(leaves), len(leaves[0]), leaves[0][0]
    sums = like.new_empty((programs, n + 2, n + 1), dtype=torch.float64)
    if _fits_small_gram(leaves):
        start_kernel("small_gram", (programs,), like, table, sums, judged, N=n, COLUMNS=SMALL_GRAM_COLUMNS)
    else:
        height = max(16, _round_up(n + 1))  # the least that `tl.dot` takes
        block = {"ROWS": height, "COLUMNS": GRAM_BLOCK_ELEMENTS // height}
        start_kernel("gram", (programs,), like, table, sums, n, judged, **block)
    return sums.sum(0)  # atomic sums would have no fixed order


def _launch_combine(leaves: Leaves, weights: Lines, out: Tensor) -> Tensor:
    (table, programs), like = _build_table(leaves), leaves[0][0]
    lines = send_to_device(torch.from_numpy(np.array(weights, dtype=np.float64, order="C")), like.device)
    grid = (programs, len(weights))
    start_kernel("combine", grid, like, table, out, lines, len(leaves[0]), COLUMNS=MIN_PROGRAM_COLUMNS)
    return out


def _launch_rank(leaves: Leaves, rule: RankMean, out: Tensor) -> Tensor:
    (table, programs), n, like = _build_table(leaves), len(leaves[0]), leaves[0][0]
    height, flags = max(2, _round_up(n)), like.new_empty((programs, n), dtype=torch.int32)
    block = {"ROWS": height, "COLUMNS": min(MIN_PROGRAM_COLUMNS, RANK_BLOCK_ELEMENTS // height)}
    is_clamped = isinstance(rule, ClampedMean)
    start_kernel("rank", (programs,), like, table, out, flags, n, rule.low, rule.high, CLAMP=is_clamped, **block)
    return flags.any(0)


def _make_sample(n: int, like: Tensor) -> tuple[Tensor, Leaves]:
    """Return n small rows in float64 on the CPU, (n, d), and as leaves like this tensor. The first row ends in NaN."""
    generator = torch.Generator().manual_seed(0)
    x = (3 + torch.randn(n, sum(SAMPLE_LEAF_SIZES), generator=generator, dtype=torch.float64, device=CPU)).to(
        like.dtype
    )
    x[0, -1] = torch.nan
    return x.double(), [leaf.unbind() for leaf in x.to(like.device).split_with_sizes(SAMPLE_LEAF_SIZES, 1)]


def _are_close(actual: Tensor, expected: Tensor) -> bool:
    """Return whether a result is the expected one, but for its rounding. The column with NaN does not count."""
    tolerance = max(2 * torch.finfo(actual.dtype).eps, 1e-12)
    return torch.allclose(actual.cpu().double()[..., :-1], expected[..., :-1], rtol=tolerance, atol=1e-12)


def _check_gram(x: Tensor, leaves: Leaves, judged: int) -> bool:
    sums = _launch_gram(leaves, judged).cpu()
    inner, flags = sums[1:-1, 1:], sums[-1]  # without the row with NaN
    products = inner[:-1, :-1] - inner[:-1, -1:] - inner[-1:, :-1] + inner[-1, -1]
    return bool(flags[0] > 0) and not flags[1:].any() and torch.allclose(products, x[1:] @ x[1:].T, rtol=1e-11, atol=0)


def _check_combine(x: Tensor, leaves: Leaves, *_: object) -> bool:
    weights = np.linspace(0, 1, 2 * len(x)).reshape(2, -1) / len(x)
    out = _launch_combine(leaves, weights, leaves[0][0].new_empty(2, x.shape[1]))
    return _are_close(out, torch.from_numpy(weights) @ x) and bool(out[0, -1].isfinite())  # NaN has no weight there


def _check_rank(x: Tensor, leaves: Leaves, rule: RankMean, *_: object) -> bool:
    out = leaves[0][0].new_empty(x.shape[1])
    return _launch_rank(leaves, rule, out).cpu().nonzero().tolist() == [[0]] and _are_close(out, rule(x))
