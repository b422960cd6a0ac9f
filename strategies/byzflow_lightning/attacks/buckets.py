"""Access to a rank's whole gradient after the backward pass has computed it, and before DDP reduces it."""

from collections.abc import Callable
from functools import partial
from typing import Any

import torch
from torch import Tensor
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import allreduce_hook
from torch.nn.parallel import DistributedDataParallel

from byzflow.errors import SpecError
from byzflow_lightning.reducer.exchange.overlap import make_future
from byzflow_lightning.reducer.exchange.replica import ReduceBucket, view_gradients
from byzflow_lightning.reducer.program_collectives import hide_collectives
from byzflow_lightning.reducer.robust_reducer import RobustReducer

ChangeGradient = Callable[[dict[Tensor, Tensor]], None]
"""Gets the accumulated gradient of each parameter, with its loss scale, and may change it in place."""


class HeldBuckets:
    """Communication hook for DDP that holds all buckets back until the last one is full, and then reduces them."""

    def __init__(self, change_gradient: ChangeGradient, reduce_bucket: ReduceBucket) -> None:
        self._change_gradient = change_gradient
        self._reduce_bucket = reduce_bucket
        self._held: list[tuple[Any, torch.futures.Future[Tensor]]] = []

    @hide_collectives
    def __call__(self, bucket: Any) -> torch.futures.Future[Tensor]:
        result = make_future(bucket.buffer().device)
        self._held.append((bucket, result))
        if not bucket.is_last():
            return result
        held, self._held = self._held, []
        gradients: dict[Tensor, Tensor] = {}
        for full, _ in held:
            gradients |= view_gradients(full)
        self._change_gradient(gradients)
        reductions = [self._reduce_bucket(full) for full, _ in held]  # a robust one ends with the last bucket
        for (_, future), reduction in zip(held, reductions, strict=True):
            future.set_result(reduction.wait())
        return result


def intercept_gradients(ddp: DistributedDataParallel, reducer: RobustReducer | None, change: ChangeGradient) -> None:
    """Call `change` before each reduction, by the reducer or else by the mean. Every rank must call this."""
    if reducer is not None:
        reducer._wrap_reduction(partial(HeldBuckets, change))
        return
    hook = HeldBuckets(change, partial(allreduce_hook, ddp.process_group))
    try:  # without annotations: torch reads them, and not as strings
        ddp.register_comm_hook(None, lambda _, bucket: hook(bucket))
    except RuntimeError:
        raise SpecError("AttackedDDP needs DDP's communication hook, and the model has one: remove that") from None
