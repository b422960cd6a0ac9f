"""Runs the GPU's kernel on the CPU, by Triton's interpreter: `TRITON_INTERPRET=1 python -m tests.core.interpreted`.

The current GPU is another one than that of the rows, for which the CPU stands in.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any
from unittest import mock

import numpy as np
import torch

from byzflow.engine import cuda
from byzflow.ranks import ClampedMean, RankMean, make_median_rule

current = [torch.device("cuda:0")]


@contextmanager
def device(wanted: torch.device) -> Iterator[None]:
    """`torch.cuda.device` without a GPU."""
    current.append(wanted)
    yield
    current.pop()


class Launcher:
    """The kernel, which notes the GPU on which it is started."""

    def __init__(self, kernel: Any) -> None:
        self.kernel = kernel

    def __getitem__(self, grid: Any) -> Any:
        assert current[-1] == torch.device("cpu")  # where the rows are
        return self.kernel[grid]


def main() -> None:
    """Compare with torch: ties, rows that fill no block, the largest numbers, NaN and Inf."""
    launcher = Launcher(cuda.load_kernel())
    with mock.patch.object(torch.cuda, "device", device), mock.patch.object(cuda, "load_kernel", return_value=launcher):
        for dtype in cuda.DTYPES:
            for n, d in ((1, 3), (5, 700), (12, 1000)):
                x = torch.randn(n, d, generator=torch.Generator().manual_seed(n)).to(dtype)
                x[:, 0], x[0, 1], x[-1, 2] = 1, torch.finfo(dtype).max, torch.finfo(dtype).min
                f = (n - 1) // 3
                for rule in (make_median_rule(n), RankMean(f, n - f), ClampedMean(f, n - f)):
                    out = torch.empty(d, dtype=dtype)
                    assert not cuda.rank_columns(list(x), rule, out).any()
                    expected = rule(x.to(torch.promote_types(dtype, torch.float32))).to(dtype)
                    torch.testing.assert_close(out, expected, rtol=2 * torch.finfo(dtype).eps, atol=1e-12)
            x[3, 700], x[5, 0] = torch.nan, -torch.inf
            assert cuda.rank_columns(list(x), make_median_rule(n), out).nonzero().flatten().tolist() == [3, 5]


if __name__ == "__main__":
    with np.errstate(all="ignore"):
        main()
