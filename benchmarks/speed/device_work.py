"""Count the work of a call on a GPU, without one: `python -m benchmarks.speed.device_work [SPEC ...]`.

The rows are on the second device of the tests. Triton's interpreter runs the kernels, and counts each load and store.
An operation of torch counts all its arguments and results, so `x @ x.T` reads x twice. Views are no operations.
"""

from __future__ import annotations

import sys
from contextlib import nullcontext

import torch

import byzflow
from tests.second_device.device import SECOND, count_work
from tests.second_device.work import Work

ROWS, ARRAYS, F = 10, 50, 2


def count_call(spec: str, array_size: int = 256, offset: float = 0.0) -> tuple[Work, int]:
    """Return the work of a call on float32 rows around `offset`, and the bytes of these rows."""
    x = offset + torch.randn(ROWS, ARRAYS, array_size, generator=torch.Generator().manual_seed(0))
    rows = [{f"layer{k}": array.to(SECOND) for k, array in enumerate(row)} for row in x]
    byzflow.aggregate(spec, [row["layer0"] for row in rows], f=F)  # the first call checks the kernels
    with count_work() as work:
        byzflow.aggregate(spec, rows, f=F)
    return work, x.nbytes


def main() -> None:
    from tests.triton_kernels.interpreter import interpret_kernels

    print(f"{ROWS} rows of {ARRAYS} arrays of float32, f = {F}\n")
    print("| aggregator | rows | kernels | waits | operations | bytes over those of the rows |")
    print("|---|---|---|---|---|---|")
    for spec in sys.argv[1:] or ["arc | caf"]:
        for kind, offset in (("gradients", 0.0), ("models, far from the origin", 1000.0)):
            for kernels, context in (("Triton", interpret_kernels), ("torch", nullcontext)):
                with context():
                    work, row_bytes = count_call(spec, offset=offset)
                counts = f"{work.waits.total()} | {work.operations.total()} | {work.bytes / row_bytes:.1f}"
                name = spec.replace("|", "\\|")
                print(f"| `{name}` | {kind} | {kernels} | {counts} |", flush=True)


if __name__ == "__main__":
    main()
