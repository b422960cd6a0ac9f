"""Count the work of the default rules on a GPU, without one: `python -m benchmarks.speed.device_work`.

The rows are on the second device of the tests. Triton's interpreter runs the kernels, and counts each load and store.
An operation of torch counts all its arguments and results, so `x @ x.T` reads x twice. Views are no operations.
"""

from collections.abc import Callable
from contextlib import nullcontext
from functools import partial

import torch

import byzflow
from tests.second_device.device import SECOND, count_work
from tests.second_device.work import Work

ROWS, ARRAYS, F = 10, 50, 2
RANKS, BUCKETS = 8, 20


def count_call(spec: str, array_size: int = 256, offset: float = 0.0) -> tuple[Work, int]:
    """Return the work of the default rules on float32 rows around `offset`, and the bytes of these rows."""
    x = offset + torch.randn(ROWS, ARRAYS, array_size, generator=torch.Generator().manual_seed(0))
    rows = [{f"layer{k}": array.to(SECOND) for k, array in enumerate(row)} for row in x]
    byzflow.aggregate(spec, [row["layer0"] for row in rows], f=F)  # the first call checks the kernels
    with count_work() as work:
        byzflow.aggregate(spec, rows, f=F)
    return work, x.nbytes


def count_server_round(arrays: int, array_size: int = 256, trained: int | None = None) -> tuple[Work, int]:
    """Return the work of a server's second round, and the bytes of the models. They change their first arrays."""
    generator = torch.Generator().manual_seed(0)
    x = torch.randn(arrays, array_size, generator=generator).repeat(ROWS + 1, 1, 1)
    x[1:, :trained] += torch.randn(x[1:, :trained].shape, generator=generator) / 100
    start, *models = [{f"layer{k}.weight": array.to(SECOND) for k, array in enumerate(model)} for model in x]
    return _count_second_call(partial(byzflow.RobustServer().aggregate, dict(enumerate(models)), start=start)), x[
        1:
    ].nbytes


def count_rank_step(bucket_size: int = 1024) -> tuple[Work, int]:
    """Return the work of the rule of `RobustDDP` on one rank's shards of all gradients, and their bytes."""
    x = torch.randn(RANKS, BUCKETS, bucket_size, generator=torch.Generator().manual_seed(0))
    shards = [{str(k): bucket.to(SECOND) for k, bucket in enumerate(row)} for row in x]
    return _count_second_call(partial(byzflow.parse("monitored_mean(detect_bias=true)", f=1), shards)), x.nbytes


def _count_second_call(call: Callable[[], object]) -> Work:
    call()  # the first call checks the kernels
    with count_work() as work:
        call()
    return work


def main() -> None:
    from tests.triton_kernels.interpreter import interpret_kernels

    cases = {
        f'`"auto"` at a server, {ROWS} senders, 50 arrays': partial(count_server_round, 50),
        "the same with 300 arrays": partial(count_server_round, 300),
        f'`"auto"` in DDP, {RANKS} ranks, {BUCKETS} buckets': count_rank_step,
    }
    print("| rule | kernels | waits of the host | operations | bytes read and written, over those of the updates |")
    print("|---|---|---|---|---|")
    for name, count in cases.items():
        for kernels, context in (("Triton", interpret_kernels), ("torch", nullcontext)):
            with context():
                work, row_bytes = count()
            counts = f"{work.waits.total()} | {work.operations.total()} | {work.bytes / row_bytes:.0f}"
            print(f"| {name} | {kernels} | {counts} |", flush=True)


if __name__ == "__main__":
    main()
