"""Registers the backend "strict": gloo behind the checks of NCCL, for tensors of the second device."""

import os
from unittest import mock

import torch
import torch.distributed as dist
from torch import Tensor
from torch.utils import _pytree as pytree

from tests.second_device import SIMULATED_DEVICE, work
from tests.second_device.device import SECOND, alias_on_host, is_on_device

BACKEND = "strict"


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
        getattr(group.gloo, name)(*pytree.tree_map(alias_on_host, args), *options.values()).wait()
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
