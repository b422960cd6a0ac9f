"""Registers the device type "second" as torch's PrivateUse1. That lasts for the life of the process.

A tensor of the device is an alias of host memory. Each operation checks its arguments as CUDA does, and then runs the
CPU's kernel on aliases. This cannot show speed, memory, CUDA's rounding, races between streams, or code for "cuda".
"""

import warnings
from contextlib import contextmanager

import torch
from torch import Tensor
from torch.utils.backend_registration import _setup_privateuseone_for_python_backend

from tests.second_device import SIMULATED_DEVICE, recurrent, work
from tests.second_device.streams import DeviceModule
from tests.second_device.work import count_work

__all__ = ["SECOND", "alias_on_host", "count_work", "is_on_device", "refuse_float64"]

_setup_privateuseone_for_python_backend(SIMULATED_DEVICE, DeviceModule())
SECOND, CPU = torch.device(SIMULATED_DEVICE, 0), torch.device("cpu")

aten = torch.ops.aten
CPU_KERNELS = torch._C.DispatchKeySet(torch._C.DispatchKey.CPU)
# The shape of their result depends on the values, or they return a value or an error to the host.
SYNCHRONOUS_OPERATIONS = {
    *("_local_scalar_dense", "equal", "nonzero", "masked_select", "bincount", "repeat_interleave", "histc"),
    *("_unique", "_unique2", "unique_dim", "unique_consecutive", "_linalg_eigh", "_linalg_svd", "linalg_eig"),
}
INDEXING = {"index", "index_put_", "_index_put_impl_"}
METADATA_ONLY = [aten.as_strided.default, aten.view.default, aten._reshape_alias.default, aten.unfold.default]
METADATA_ONLY += [aten.set_.source_Storage_storage_offset, aten.set_.source_Tensor, aten.set_.source_Storage]
_get_storage_size, _resize_storage = torch.UntypedStorage.nbytes, torch.UntypedStorage.resize_
_refused_dtypes = set()


@contextmanager
def refuse_float64():
    """Refuse tensors of float64 within the block, as Apple's MPS does."""
    _refused_dtypes.add(torch.float64)
    try:
        yield
    finally:
        _refused_dtypes.clear()


def is_on_device(value):
    return isinstance(value, Tensor) and value.device.type == SIMULATED_DEVICE


def _set_memory(tensor, source, device):
    memory = source.untyped_storage()
    storage = torch._C._construct_storage_from_data_pointer(memory.data_ptr(), device, _get_storage_size(memory))
    storage.base = memory  # the new storage does not own its bytes
    geometry = source.storage_offset(), source.shape, source.stride()
    aten.set_.source_Storage_storage_offset.redispatch(CPU_KERNELS, tensor, storage, *geometry)
    return tensor


def alias_on_host(value):
    """Return a tensor of the CPU with the same memory. Other values stay as they are."""
    if not is_on_device(value):
        return value
    if not value.numel():
        return torch.empty(value.shape, dtype=value.dtype, device=CPU)
    return _set_memory(torch.empty(0, dtype=value.dtype, device=CPU), value, CPU)


def _alias_on_device(value):
    if not isinstance(value, Tensor):
        return value
    getattr(torch, SIMULATED_DEVICE).start()
    if value.dtype in _refused_dtypes:
        raise TypeError(f"Cannot convert a tensor to {value.dtype}: the device {SIMULATED_DEVICE} does not support it")
    return _set_memory(torch._C._acc.create_empty_tensor((0,), value.dtype), value, SECOND)


def _check_arguments(operation, arguments, indices):
    for argument in arguments:
        if isinstance(argument, torch.Generator):
            raise RuntimeError(
                f"{operation}: expected a '{SIMULATED_DEVICE}' device type for generator but found 'cpu'"
            )
        is_host_array = isinstance(argument, Tensor) and not is_on_device(argument) and argument.ndim > 0
        if is_host_array and id(argument) not in map(id, indices):
            raise RuntimeError(f"{operation}: expected all tensors to be on the same device, found {SECOND} and cpu")


def _list_leaves(values):
    """Arguments and results of operations nest only lists and tuples. torch's pytree takes much longer for them."""
    leaves = []
    for value in values:
        leaves += _list_leaves(value) if isinstance(value, list | tuple) else [value]
    return leaves


def _map_leaves(function, value):
    if isinstance(value, list | tuple):
        return type(value)([_map_leaves(function, part) for part in value])
    return function(value)


def _run_on_host(operation, *args, **kwargs):
    name = operation._schema.name.removeprefix("aten::")
    arguments = _list_leaves([*args, *kwargs.values()])
    indices = [index for index in args[1] if index is not None] if name in INDEXING else []
    _check_arguments(operation, arguments, indices)
    has_slow_index = any(index.dtype == torch.bool or not is_on_device(index) for index in indices)
    if name in SYNCHRONOUS_OPERATIONS or (has_slow_index and name != "index"):  # `index` has converted them, and waited
        work.wait_for_device()

    tensors = {id(argument): argument for argument in arguments if is_on_device(argument)}
    aliases = {key: alias_on_host(tensor) for key, tensor in tensors.items()}
    if operation._schema.is_mutable and work.get_current_queue().is_blocked:  # the kernel never runs
        aliases = {key: alias.clone() for key, alias in aliases.items()}
    args, values = _map_leaves(lambda leaf: aliases.get(id(leaf), leaf), [args, list(kwargs.values())])
    kwargs = dict(zip(kwargs, values, strict=True))
    if kwargs.get("device") is not None:
        kwargs["device"] = CPU
    if name == "remainder" and "out" in kwargs and not isinstance(args[1], Tensor):  # torch has unwrapped the number
        operation = torch.ops.aten.remainder.Scalar_out
    result = operation(*args, **kwargs)

    for key, alias in aliases.items():
        if alias.shape != tensors[key].shape:  # an `out` that the kernel has resized
            _set_memory(tensors[key], alias, SECOND)
    originals = {id(alias): tensors[key] for key, alias in aliases.items()}
    outputs = [leaf for leaf in _list_leaves([result]) if isinstance(leaf, Tensor) and id(leaf) not in originals]
    work.record_operation(name, [*filter(is_on_device, arguments), *outputs])
    return _map_leaves(lambda leaf: originals[id(leaf)] if id(leaf) in originals else _alias_on_device(leaf), result)


def _copy_tensor(source, target, non_blocking=False):
    if not target.numel():
        return target
    work.record_operation("copy", [tensor for tensor in (source, target) if is_on_device(tensor)])
    if work.get_current_queue().is_blocked and (non_blocking or source.device == target.device):
        return target
    if non_blocking and not is_on_device(target):
        work.start_copy(alias_on_host(source), target)
        return target
    if not non_blocking and source.device != target.device:
        work.wait_for_device()
    alias_on_host(target).copy_(alias_on_host(source))
    return target


def _convert_tensor(source, non_blocking=False, **options):
    """Run `Tensor.to`. torch would pin the target of a non-blocking copy to the host, which it cannot do here."""
    if non_blocking and options.get("device") == CPU:
        target = torch.empty(source.shape, dtype=options.get("dtype") or source.dtype, device=CPU)
        return _copy_tensor(source, target, non_blocking=True)
    kernel = torch._C.DispatchKey.CompositeExplicitAutograd
    return aten._to_copy.default._op_dk(kernel, source, non_blocking=non_blocking, **options)


def _clear_if_blocked(tensor):
    """No kernel will fill this tensor. The host computes with it all the same, and a wrong index would raise."""
    return tensor.zero_() if work.get_current_queue().is_blocked else tensor


def _allocate_empty(size, dtype=None, memory_format=None, **placement):
    return _alias_on_device(_clear_if_blocked(torch.empty(size, dtype=dtype, memory_format=memory_format, device=CPU)))


def _allocate_empty_strided(size, stride, dtype=None, **placement):
    return _alias_on_device(_clear_if_blocked(torch.empty_strided(size, stride, dtype=dtype, device=CPU)))


def _resize_tensor(tensor, size, memory_format=None):
    if tensor.shape == tuple(size):
        return tensor
    needed_bytes = (tensor.storage_offset() + torch.Size(size).numel()) * tensor.itemsize
    if needed_bytes <= _get_storage_size(tensor.untyped_storage()):
        alias = _set_memory(torch.empty(0, dtype=tensor.dtype, device=CPU), tensor, CPU)
    else:
        alias = alias_on_host(tensor).clone()
    return _set_memory(tensor, alias.resize_(size), SECOND)


def _convolve_backward(output_grad, inputs, weight, *options):
    return _run_on_host(aten.convolution_backward.default, output_grad, inputs, weight, [len(weight)], *options)


def _resize_any_storage(storage, size):
    """FSDP frees the storage of a parameter and takes it again. On the device, only the reported size changes."""
    if storage.device != SECOND:
        return _resize_storage(storage, size)
    storage.is_freed = size == 0
    return storage


def _report_storage_size(storage):
    return 0 if getattr(storage, "is_freed", False) else _get_storage_size(storage)


def _view_as_bytes(storage):
    return torch.empty(0, dtype=torch.uint8, device=storage.device).set_(storage)


def _copy_storage(storage, device):
    """Copy a storage by way of a tensor, because the device has no allocator."""
    return _view_as_bytes(storage).to(device, copy=True).untyped_storage()


def _replace_storage_copy(name, get_target):
    """Let `deepcopy`, `torch.save` and `torch.load` copy from and to the device."""
    original = getattr(torch.UntypedStorage, name)

    def copy_to_target(storage, **options):
        target = torch.device(get_target(storage, **options))
        is_involved = SIMULATED_DEVICE in (storage.device.type, target.type)
        return _copy_storage(storage, target) if is_involved else original(storage, **options)

    setattr(torch.UntypedStorage, name, copy_to_target)


_fallback = torch.library.Library("_", "IMPL")
_fallback.fallback(_run_on_host, "PrivateUse1")
_kernels = torch.library.Library("aten", "IMPL")
for _operation, _kernel in {
    "empty.memory_format": _allocate_empty,
    "empty_strided": _allocate_empty_strided,
    "_copy_from": _copy_tensor,
    "_to_copy": _convert_tensor,
    "resize_": _resize_tensor,
    "convolution_overrideable": lambda *args: _run_on_host(aten.convolution.default, *args),
    "convolution_backward_overrideable": _convolve_backward,
    "record_stream": lambda tensor, stream: None,
    **{
        view: lambda *args, view=view, **kwargs: view.redispatch(CPU_KERNELS, *args, **kwargs) for view in METADATA_ONLY
    },
}.items():
    _kernels.impl(_operation, _kernel, "PrivateUse1")
with warnings.catch_warnings(action="ignore"):  # `module.to(device)` keeps its parameter objects, as with CUDA
    _kernels.impl(
        "_has_compatible_shallow_copy_type", lambda *_: True, "CompositeImplicitAutograd", allow_override=True
    )

recurrent.register_lstm_kernels(_kernels)
_replace_storage_copy("clone", lambda storage: storage.device)
_replace_storage_copy("cpu", lambda storage: CPU)
_replace_storage_copy("to", lambda storage, device, **options: device)
torch.UntypedStorage.resize_ = _resize_any_storage
torch.UntypedStorage.size = torch.UntypedStorage.nbytes = _report_storage_size
Tensor.record_stream = lambda tensor, stream: None  # the streams here are no torch.Stream
Tensor.pin_memory = lambda tensor, device=None: tensor.clone()
torch.accelerator.synchronize = lambda device=None: work.wait_for_device()
