"""Lets byzflow start its kernels for rows on the second device. Triton's interpreter runs them on the host's memory."""

import os
import sys
from contextlib import contextmanager
from unittest import mock

import numpy as np
import torch

from byzflow.engine.passes.with_triton import cuda
from tests.second_device import SIMULATED_DEVICE, work
from tests.second_device.device import SECOND, alias_on_host, is_on_device
from tests.triton_kernels import FOLDER


@contextmanager
def interpret_kernels():
    """Turn the kernels on, none of them checked yet. Each start counts as an operation, with its loads and stores."""
    os.environ["TRITON_INTERPRET"] = "1"
    sys.path.append(str(FOLDER))
    from triton.runtime.interpreter import GridExecutor, InterpreterBuilder, ReduceOps

    start, load, store = (
        GridExecutor.__call__,
        InterpreterBuilder.create_masked_load,
        InterpreterBuilder.create_masked_store,
    )
    current_devices, sizes = [], []

    @contextmanager
    def select_device(device):
        current_devices.append(device)
        try:
            yield
        finally:
            current_devices.pop()

    def start_on_host(executor, *args, **kwargs):
        assert current_devices == [SECOND]
        assert all(is_on_device(arg) and arg.is_contiguous() for arg in args if isinstance(arg, torch.Tensor))
        sizes.clear()
        with np.errstate(all="ignore"):
            start(executor, *map(alias_on_host, args), **kwargs)
        work.record_operation(f"triton {executor.fn.__name__}", [torch.empty(sum(sizes), dtype=torch.uint8)])

    def count_bytes(pointers, mask):
        sizes.append(int(mask.data.sum()) * pointers.get_element_ty().primitive_bitwidth // 8)

    def count_load(builder, pointers, mask, *args):
        count_bytes(pointers, mask)
        return load(builder, pointers, mask, *args)

    def count_store(builder, pointers, value, mask, *args):
        count_bytes(pointers, mask)
        return store(builder, pointers, value, mask, *args)

    def reduce_bits(reduction, inputs):
        """Take the place of a loop over single elements, with which one `tl.sort` would take a minute."""
        operation = {"_xor_combine": np.bitwise_xor, "_or_combine": np.bitwise_or}[reduction.combine_fn.fn.__name__]
        values = operation.reduce(inputs[0].handle.data, axis=reduction.axis, keepdims=reduction.keep_dims)
        return [reduction.to_tensor(values, inputs[0].dtype)]

    with (
        mock.patch.object(ReduceOps, "generic_reduce", reduce_bits),
        mock.patch.multiple(cuda, DEVICE_TYPES=(SIMULATED_DEVICE,), status=cuda.KernelStatus()),
        mock.patch.object(torch.cuda, "device", select_device),
        mock.patch.object(GridExecutor, "__call__", start_on_host),
        mock.patch.multiple(InterpreterBuilder, create_masked_load=count_load, create_masked_store=count_store),
    ):
        yield
