"""Column rules on a GPU: one Triton kernel that sorts a block of columns without a copy of the rows.

Triton comes with torch's CUDA builds. Where it is missing, or for rows that it does not take, the same rule runs on
torch operations.
"""

from collections.abc import Sequence
from functools import cache
from typing import Any

import torch
from torch import Tensor

from byzflow.ranks import MeanPlusDeviation, NearestMean, RankMean

MAX_ROWS = 256  # a block of columns must fit into the registers
BLOCK_ELEMENTS = 8192
DTYPES = (torch.float16, torch.bfloat16, torch.float32, torch.float64)


@cache
def load_kernel() -> Any | None:
    """Return the compiled kernel; None without Triton."""
    try:
        from byzflow.engine.cuda_kernel import rank
    except ImportError:
        return None
    return rank


def can_run_kernel(rows: Sequence[Tensor], rule: RankMean) -> bool:
    is_uniform = all(row.dtype == rows[0].dtype and row.is_contiguous() for row in rows)
    is_supported = (
        len(rows) <= MAX_ROWS and not isinstance(rule, NearestMean | MeanPlusDeviation) and rows[0].dtype in DTYPES
    )
    return is_uniform and is_supported and rows[0].is_cuda and load_kernel() is not None


def rank_columns(rows: Sequence[Tensor], rule: RankMean, out: Tensor) -> Tensor:
    """Write the rule's result for flat contiguous rows to `out`, (d,). Return which rows hold NaN or Inf, (n,) bool."""
    import triton
    import triton.language as tl

    triton_dtypes = {
        torch.float16: tl.float16,
        torch.bfloat16: tl.bfloat16,
        torch.float32: tl.float32,
        torch.float64: tl.float64,
    }
    n, d, device = len(rows), rows[0].numel(), rows[0].device
    height = triton.next_power_of_2(n)
    columns = max(16, BLOCK_ELEMENTS // height)
    pointers = torch.tensor([row.data_ptr() for row in rows], dtype=torch.int64, device=device)
    bad = torch.zeros(n, dtype=torch.int32, device=device)
    launch = load_kernel()
    assert launch is not None
    with torch.cuda.device(device):  # Triton starts a kernel on the current GPU, which may be another one
        launch[(triton.cdiv(d, columns),)](
            pointers, out, bad, n, d, rule.low, rule.high,
            LIKE=triton_dtypes[out.dtype], CLAMP=rule.code == 2, ROWS=height, COLUMNS=columns,
        )  # fmt: skip
    return bad.bool()
