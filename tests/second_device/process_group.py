"""Registers the backend "strict": gloo behind the checks of NCCL, for tensors of the second device.

After `hide_lost_peers`, it also fails as NCCL does: an operation that a rank never joins raises no error, and blocks
the stream instead of the host.
"""

import os
import time
from contextlib import suppress
from functools import partial
from unittest import mock

import torch
import torch.distributed as dist
from torch import Tensor
from torch.utils import _pytree as pytree

from byzflow.common.torch_internals import call_after_backward, is_in_backward
from tests.second_device import SIMULATED_DEVICE, work
from tests.second_device.device import SECOND, alias_on_host, is_on_device

BACKEND = "strict"
POLL_S = 0.001
_loss_file = None  # in which a lost rank tells how many operations it has joined
_joined_operations = 0


def hide_lost_peers(loss_file):
    global _loss_file
    _loss_file = loss_file
    work.completes_work_unasked = True


def announce_loss():
    """Tell the other simulated devices that this one joins no further operation. No timeout could show that."""
    draft = _loss_file.with_suffix(".draft")
    draft.write_text(str(_joined_operations))
    draft.replace(_loss_file)


def _join_operation(start):
    """Return whether an operation has ended. Otherwise it never does."""
    global _joined_operations
    if work.get_current_queue().is_blocked:
        return False
    _joined_operations += 1
    with suppress(RuntimeError):  # of gloo, for a peer that has ended
        message = start()
        while not message.is_completed():
            if _loss_file.exists() and int(_loss_file.read_text()) < _joined_operations:
                return False
            time.sleep(POLL_S)
        message.wait()
        return True
    return False


def _block_stream(name, options):
    is_bucket = name == "allreduce" and is_in_backward() and all(getattr(part, "asyncOp", True) for part in options)
    if is_bucket:  # DDP lets the stream wait only at the end of the backward pass
        call_after_backward(work.block_stream)
    else:
        work.block_stream()
    if name == "barrier":  # NCCL's waits for the stream
        work.wait_for_ever()


def _check_message(name, tensor):
    if not is_on_device(tensor):
        raise RuntimeError(f"{name}: No backend type associated with device type {tensor.device.type}")
    if not tensor.is_contiguous():
        raise ValueError(f"{name}: tensors must be contiguous, got strides {tensor.stride()}")
    if tensor.dtype == torch.int16:
        raise TypeError(f"{name}: NCCL does not support {tensor.dtype}")


def _delegate_to_gloo(name):
    def run_collective(group, *args, **options):
        tensors = [leaf for leaf in pytree.tree_leaves(args) if isinstance(leaf, Tensor)]
        for tensor in tensors:
            _check_message(name, tensor)
        work.record_message(name)
        start = partial(getattr(group.gloo, name), *pytree.tree_map(alias_on_host, args), *options.values())
        if _loss_file is None:
            start().wait()
        elif not _join_operation(start):
            _block_stream(name, [*args, *options.values()])
        future = torch.futures.Future()
        future.set_result(tensors[:1])
        return torch._C._distributed_c10d._create_work_from_future(future)

    return run_collective


def _all_reduce(group, tensors, opts):
    """NCCL also averages integers, and rounds towards zero. Lightning asks for that of each backend but gloo."""
    averages_integers = opts.reduceOp == dist.ReduceOp.AVG and not tensors[0].is_floating_point()
    if averages_integers:
        opts.reduceOp = dist.ReduceOp.SUM
    result = _delegate_to_gloo("allreduce")(group, tensors, opts)
    if averages_integers:
        alias_on_host(tensors[0]).div_(group.size(), rounding_mode="trunc")
    return result


def _all_gather_many(group, outputs, inputs, *options):
    """DTensor gathers its shards by this."""
    return [group._allgather_base(*pair, *options) for pair in zip(outputs, inputs, strict=True)][-1]


def _refuse_message_to_one_rank(group, *args, **options):
    raise RuntimeError(f"gloo has no send and no recv for tensors of {SIMULATED_DEVICE}")


def report_backend_as_gloo():
    """Let a named group tell within the block that it is gloo, as on Windows or with several ranks on one GPU."""
    return mock.patch.object(dist, "get_backend", lambda group=None: BACKEND if group is None else "gloo")


class StrictGroup(dist.ProcessGroup):
    _device_types = (SECOND,)  # torch sends pickled objects from this device

    def __init__(self, store, rank, size, timeout):
        super().__init__(rank, size)
        self.gloo = dist.ProcessGroupGloo(store, rank, size, timeout)
        self.given_name = ""

    def getBackendName(self):
        return BACKEND

    def getGroupName(self):
        return self.given_name

    def setGroupName(self, name):
        self.given_name = name

    send = recv = _refuse_message_to_one_rank
    allreduce = _all_reduce
    all_gather_single_coalesced = allgather_into_tensor_coalesced = _all_gather_many
    allgather = _delegate_to_gloo("allgather")
    barrier = _delegate_to_gloo("barrier")
    broadcast = _delegate_to_gloo("broadcast")
    gather = _delegate_to_gloo("gather")
    reduce = _delegate_to_gloo("reduce")
    scatter = _delegate_to_gloo("scatter")
    all_gather_single = _allgather_base = _delegate_to_gloo("_allgather_base")
    all_to_all_single = alltoall_base = _delegate_to_gloo("alltoall_base")
    reduce_scatter_single = _reduce_scatter_base = _delegate_to_gloo("_reduce_scatter_base")


# Since 2.16, torch would attach its flight recorder, which needs a backend in C++.
os.environ["TORCH_FR_BUFFER_SIZE"] = "0"
dist.Backend.register_backend(BACKEND, StrictGroup, devices=[SIMULATED_DEVICE])
