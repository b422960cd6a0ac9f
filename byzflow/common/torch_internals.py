"""All private names of torch that byzflow uses. Each stands in one of the tables, which are checked before training.

So where a function reads a name with a default, only this object lacks it, and not the installed torch.
"""

import sys
import threading
from collections import OrderedDict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress
from datetime import timedelta
from functools import partial
from itertools import compress
from operator import attrgetter
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils._python_dispatch import TorchDispatchMode

from byzflow.common.private_names import PrivateNames, check_private_names

MODEL_NAMES = (
    PrivateNames("torch", "_C _foreach_copy_ _log_softmax_backward_data"),
    PrivateNames("torch._utils", "_flatten_dense_tensors"),
    PrivateNames("torch:_C", "_storage_Use_Count"),
    PrivateNames("torch:UntypedStorage", "_cdata"),
    PrivateNames("torch.nn:Module", "_buffers _forward_hooks _forward_pre_hooks _metadata _modules _parameters"),
    PrivateNames("torch.nn:Module", "_non_persistent_buffers_set"),
    PrivateNames("torch.nn.modules.dropout", "_DropoutNd"),
    PrivateNames("torch.amp:GradScaler", "_growth_tracker _scale _step_supports_amp_scaling"),
    PrivateNames("torch.cuda", "_lazy_seed_tracker", is_optional=True),
)
DISTRIBUTED_NAMES = (
    PrivateNames("torch:Tensor", "_backward_hooks _post_accumulate_grad_hooks _version"),
    PrivateNames("torch:_C._functions.TanhBackward0", "_raw_saved_result"),
    PrivateNames("torch.autograd:Variable._execution_engine", "queue_callback"),
    PrivateNames("torch.nn.modules.batchnorm", "_NormBase"),
    PrivateNames(
        "torch.nn.parallel:DistributedDataParallel",
        "_delay_all_reduce_params _in_backward_optimizers _join_config _use_python_reducer",
    ),
    PrivateNames("torch.nn.parallel:DistributedDataParallel", "_distributed_broadcast_coalesced"),
    PrivateNames("torch.nn.parallel:DistributedDataParallel", "_passing_sync_batchnorm_handle"),
    PrivateNames("torch.distributed.distributed_c10d", "_get_default_store", is_optional=True),
    PrivateNames("torch.distributed.distributed_c10d", "_timeout", is_optional=True, in_functions=True),
    PrivateNames("torch.distributed.distributed_c10d:ProcessGroup", "_get_backend", is_optional=True),
    PrivateNames("torch.distributed.distributed_c10d:ProcessGroupGloo", "_set_default_timeout", is_optional=True),
    PrivateNames("torch.multiprocessing", "_prctl_pr_set_pdeathsig"),
    PrivateNames("torch.utils.data._utils.signal_handling", "_error_if_any_worker_fails _set_SIGCHLD_handler"),
    PrivateNames("torch.utils.data.dataloader:_MultiProcessingDataLoaderIter", "_workers_done_event"),
    PrivateNames("torch:_C", "_current_graph_task_id _dispatch_get_all_op_names _dispatch_keyset_full_after"),
    PrivateNames("torch.distributed._functional_collectives", "_c10d_functional", is_optional=True, in_functions=True),
    PrivateNames("torch._dynamo:OptimizedModule", "_orig_mod", is_optional=True),
    PrivateNames(
        "torch.distributed.algorithms._checkpoint.checkpoint_wrapper:ActivationWrapper",
        "_checkpoint_wrapped_module",
        is_optional=True,
    ),
    PrivateNames("torch.distributed._composable.replicate:_ReplicateState", "_ddp lazy_init", is_optional=True),
    PrivateNames("torch.distributed._composable.fsdp", "FSDPModule", is_optional=True),
    PrivateNames("torch.distributed.fsdp:FullyShardedDataParallel", "_handle flat_param", is_optional=True),
    PrivateNames(
        "torch.distributed.fsdp._init_utils", "_ignored_params _inter_node_pg", is_optional=True, in_functions=True
    ),
    PrivateNames("torch.distributed.tensor:DTensor", "_local_tensor", is_optional=True),
    PrivateNames("torch.distributed.tensor.parallel.ddp", "_st_info", is_optional=True, in_functions=True),
)
REPLAY_NAMES = (
    PrivateNames("torch.utils._python_dispatch", "TorchDispatchMode"),
    PrivateNames("torch._ops:OpOverload", "_schema"),
    PrivateNames("torch:_C", "_current_autograd_node"),
    PrivateNames("torch.autograd", "_get_sequence_nr"),
    PrivateNames("torch:_C._functions.TanhBackward0", "_sequence_nr"),
    PrivateNames(
        "torch.nn:Module",
        "_backward_hooks _backward_pre_hooks _compiled_call_impl _forward_hooks_always_called",
    ),
    PrivateNames("torch.utils._python_dispatch:TorchDispatchMode", "_should_skip_dynamo", since=(2, 13)),
    PrivateNames("torch.distributed.fsdp._flat_param:FlatParameter", "_fqns _shapes", is_optional=True),
)
PRIVATE_NAMES = MODEL_NAMES + DISTRIBUTED_NAMES + REPLAY_NAMES

BLOCKING_COLLECTIVES = ("_distributed_broadcast_coalesced", "monitored_barrier")
"""Functions of torch that wait for other ranks without a call of `wait`."""
CHECKPOINT_PREFIX = "_checkpoint_wrapped_module."
"""It is in the names of the arrays inside `checkpoint_wrapper`, but not in the keys of their state dict."""
TRAINER_ATTRIBUTE = "_trainer"
"""The attribute in which a LightningModule holds its Trainer.

It is here because the core trains such modules too. `byzflow_lightning.internals` checks the name.
"""
disable_compiler: Any = torch.compiler.disable  # torch does not annotate it


def check_torch(*, distributed: bool = False) -> None:
    """Raise ByzflowError if torch lacks a name that training needs, in one process or over ranks."""
    check_private_names(MODEL_NAMES + DISTRIBUTED_NAMES if distributed else MODEL_NAMES)


# Modules


def shares_memory(tensor: Tensor) -> bool:
    """Return whether another tensor uses the same storage, as a live module's parameter does with its state dict."""
    storage = tensor.untyped_storage()
    return bool(torch._C._storage_Use_Count(storage._cdata) > 2)  # one is the tensor, and one `storage`


def get_own_parameters(module: nn.Module) -> Mapping[str, Tensor | None]:
    """Return the module's own table, without those of its children. It is many times faster than `named_parameters`."""
    return module._parameters


def get_own_buffers(module: nn.Module) -> Mapping[str, Tensor | None]:
    """Return the module's own table, with the buffers that are None."""
    return module._buffers


def get_children(module: nn.Module) -> Mapping[str, nn.Module | None]:
    """Return the children by name. `named_children` would skip one that stands twice."""
    return module._modules


def list_unpersistent_buffers(module: nn.Module) -> list[Tensor | None]:
    """Return the buffers of all submodules that were registered with `persistent=False`."""
    return [part._buffers.get(name) for part in module.modules() for name in part._non_persistent_buffers_set]


def iter_buffer_tables(modules: list[nn.Module]) -> Iterator[Any]:
    return map(attrgetter("_buffers"), modules)


def iter_child_tables(modules: list[nn.Module]) -> Iterator[Any]:
    return map(attrgetter("_modules"), modules)


def has_hooks(module: nn.Module) -> bool:
    return has_forward_hooks(module) or bool(module._backward_hooks or module._backward_pre_hooks)


def has_forward_hooks(module: nn.Module) -> bool:
    return bool(module._forward_hooks or module._forward_pre_hooks)


def is_dropout(module: nn.Module) -> bool:
    return isinstance(module, nn.modules.dropout._DropoutNd)


def is_batch_or_instance_norm(module: nn.Module) -> bool:
    return isinstance(module, nn.modules.batchnorm._NormBase)


def unwrap_compiled_module(module: nn.Module) -> nn.Module:
    return getattr(module, "_orig_mod", module)


def get_compiled_attribute(module: nn.Module) -> str | None:
    """Return the attribute through which a compiled module is called, or None for another module."""
    if "_orig_mod" in module._modules:
        return "forward"
    return None if vars(module).get("_compiled_call_impl") is None else "_compiled_call_impl"


def remove_compiled_names(path: str) -> str:
    """Return the name that a submodule had before `torch.compile`."""
    return ".".join(part for part in path.split(".") if part != "_orig_mod")


def skip_compiled_code() -> AbstractContextManager[Any]:
    """Return a context in which compiled functions run their Python code, and nothing is compiled."""
    stance: AbstractContextManager[Any] = torch.compiler.set_stance("force_eager")
    return stance


def filter_hooks(module: nn.Module, is_kept: Callable[[Any], bool]) -> None:
    """Give a module new tables with some of its hooks. The old tables stay as they are, also if hooks are added."""
    attributes = vars(module)
    for name in ("_forward_hooks", "_forward_pre_hooks", "_backward_hooks", "_backward_pre_hooks"):
        attributes[name] = OrderedDict(pair for pair in attributes[name].items() if is_kept(pair[1]))
    attributes["_forward_hooks_always_called"] = module._forward_hooks_always_called.copy()


def get_layer_versions(mapping: Mapping[Any, Any]) -> Any:
    """Return the versions of the layers in a state dict, or None for another mapping."""
    return getattr(mapping, "_metadata", None)


def set_layer_versions(state_dict: Any, versions: Any) -> None:
    state_dict._metadata = versions


# Tensors, autograd and optimizers


def get_extension_file() -> str:
    """Return the path of torch's compiled module, through which the libraries that it links are found."""
    return torch._C.__file__


def count_writes(tensor: Tensor) -> int:
    """Return how often a tensor has been changed in place."""
    return tensor._version


def flatten_tensors(tensors: list[Tensor]) -> Tensor:
    """Return the elements of all tensors in one vector, by one call, as DDP does."""
    flat: Tensor = torch._utils._flatten_dense_tensors(tensors)  # type: ignore[no-untyped-call]
    return flat


def copy_tensors(targets: Sequence[Tensor], sources: Sequence[Tensor]) -> None:
    """Copy each source to its target. On CUDA one kernel copies many, also to another dtype."""
    dtypes = list(map(attrgetter("dtype"), targets))
    for dtype in dict.fromkeys(dtypes):  # on CUDA, torch up to 2.10 writes all targets in the first one's dtype
        is_chosen = [other is dtype for other in dtypes]
        torch._foreach_copy_(list(compress(targets, is_chosen)), list(compress(sources, is_chosen)))


def backpropagate_log_softmax(output_grad: Tensor, output: Tensor, dim: int) -> Tensor:
    """Return the gradient of the input of `log_softmax`, with the same bits as autograd."""
    return torch._log_softmax_backward_data(output_grad, output, dim, output.dtype)


def call_after_backward(callback: Callable[[], None]) -> None:
    """Call a function at the end of the running backward pass, after those that are queued already."""
    torch.autograd.Variable._execution_engine.queue_callback(callback)


def register_first_hook(tensor: Any, hook: Callable[[Tensor], None]) -> Any:
    """Register a hook for a tensor's gradient that runs before its present ones. Return the handle."""
    handle = tensor.register_hook(torch.utils.hooks.unserializable_hook(hook))  # type: ignore[no-untyped-call]
    hooks = tensor._backward_hooks
    for key in list(hooks)[:-1]:
        hooks[key] = hooks.pop(key)  # autograd ignores `move_to_end`
    return handle


def has_tensor_hooks(parameter: Any) -> bool:
    """Return whether a parameter has hooks that may change its gradient before DDP reads it."""
    return bool(parameter._backward_hooks or parameter._post_accumulate_grad_hooks)


def list_gradient_hooks(parameter: Any) -> list[dict[int, Any]]:
    """Return the tables of the hooks that get a parameter's gradient: its own, and those of the node that adds it."""
    if not parameter.requires_grad:
        return []
    with torch.enable_grad():
        handle = torch.autograd.graph.get_gradient_edge(parameter).node.register_hook(lambda *_: None)
    handle.remove()  # only a handle leads to the table of a node
    tables = parameter._backward_hooks, parameter._post_accumulate_grad_hooks, handle.hooks_dict_ref()
    return list(filter(None, tables))


class DispatchMode(TorchDispatchMode):
    """The base of a context whose `__torch_dispatch__` runs each operation, below autograd and autocast."""

    def __init__(self) -> None:
        super().__init__()  # type: ignore[no-untyped-call]

    def __exit__(self, *error: Any) -> None:
        super().__exit__(*error)  # type: ignore[no-untyped-call]

    @classmethod
    def _should_skip_dynamo(cls) -> bool:
        """Save torch's guard against compilation around each operation. Use the mode within `skip_compiled_code`."""
        return False


def read_operator_schema(operator: Any) -> tuple[str, list[str], list[str]]:
    """Return the name of an operator, the names of its arguments, and of those that it writes to."""
    schema = operator._schema
    written = [argument.name for argument in schema.arguments if argument.alias_info and argument.alias_info.is_write]
    return schema.name.partition("::")[2], [argument.name for argument in schema.arguments], written


def get_last_node_number() -> int:
    """Return the number of the node of autograd that this thread has created last."""
    autograd: Any = torch.autograd
    return int(autograd._get_sequence_nr()) - 1


def get_running_node_number() -> int:
    """Return the number of the node whose backward pass runs, or -2 if there is none."""
    node = torch._C._current_autograd_node()
    return -2 if node is None else node._sequence_nr()


def is_in_backward() -> bool:
    """Return whether autograd runs the caller, which may then use `call_after_backward`."""
    return torch._C._current_graph_task_id() != -1


def list_graph_nodes(*outputs: Tensor) -> list[Any]:
    """Return each node of autograd behind these tensors once, the nearest first."""
    nodes: list[Any] = list(dict.fromkeys(output.grad_fn for output in outputs if output.grad_fn is not None))
    seen = set(nodes)
    for node in nodes:
        for parent, _ in node.next_functions:
            if parent is not None and parent not in seen:
                seen.add(parent)
                nodes.append(parent)
    return nodes


def list_graph_leaves(*outputs: Tensor) -> list[Tensor]:
    """Return the tensors into which a backward pass accumulates, apart from outputs that are leaves themselves."""
    return [node.variable for node in list_graph_nodes(*outputs) if hasattr(node, "variable")]


def free_saved_tensors(node: Any) -> None:
    """Free the tensors that a node of autograd has saved for its backward pass, which then cannot run."""
    prefix = "_raw_saved_result".removesuffix("result")  # the table checks this one name of many
    for name in dir(node):
        if name.startswith(prefix):
            with suppress(RuntimeError):  # it is freed already, is None, or has other hooks
                saved = getattr(node, name)
                for tensor in saved if isinstance(saved, tuple) else [saved]:
                    with suppress(RuntimeError):
                        tensor.register_hooks(lambda _: None, lambda _: None)


@contextmanager
def keep_queued_seeds(backend: Any) -> Iterator[None]:
    """Restore after the block the seeds that wait for the start of a backend, such as `torch.cuda`."""
    tracker = getattr(backend, "_lazy_seed_tracker", None)
    queued = {} if tracker is None else dict(vars(tracker))
    try:
        yield
    finally:
        if tracker is not None:
            vars(tracker).update(queued)
            if backend.is_initialized():  # the block has started it
                backend.seed_all()
                for set_seed, _ in filter(None, tracker.get_calls()):
                    set_seed()


def get_scaler_state(scaler: Any) -> list[Tensor | None]:
    """Return the scale of a GradScaler and its count of good steps. A scaler that is not torch's may have neither."""
    return [getattr(scaler, name, None) for name in ("_scale", "_growth_tracker")]


def unscales_gradients(optimizer: torch.optim.Optimizer) -> bool:
    """Return whether an optimizer divides by the loss scale within its step, as fused ones do."""
    return bool(getattr(optimizer, "_step_supports_amp_scaling", False))


def has_optimizer_in_backward(parameter: Tensor) -> bool:
    return hasattr(parameter, "_in_backward_optimizers")


# DDP and FSDP


def get_default_store() -> Any:
    return torch.distributed.distributed_c10d._get_default_store()


def get_group_timeout(group: Any, device: torch.device) -> timedelta:
    """Return how long a collective operation of a group waits for a rank."""
    try:
        timeout: timedelta = group._get_backend(device).options._timeout
    except RuntimeError, AttributeError:  # a backend that is written in Python has no options
        return torch.distributed.constants.default_pg_timeout
    return timeout


def set_backend_timeout(backend: Any, timeout: timedelta) -> None:
    backend._set_default_timeout(timeout)


def find_composable_ddp(module: nn.Module) -> Any:
    """Return the DistributedDataParallel behind a module that `replicate` has changed, else None."""
    composable = sys.modules.get("torch.distributed._composable.replicate")
    if composable is None or not isinstance(module, composable.DDP):
        return None
    state = composable.replicate.state(module)
    if not state.has_initialized:  # as its first forward pass would
        state.lazy_init()
    return state._ddp


@contextmanager
def allow_sync_batch_norm_on_cpu() -> Iterator[None]:
    """Skip DDP's check that a model with SyncBatchNorm is on a GPU."""
    ddp: Any = nn.parallel.DistributedDataParallel
    check = ddp._passing_sync_batchnorm_handle
    ddp._passing_sync_batchnorm_handle = lambda *_: None
    try:
        yield
    finally:
        ddp._passing_sync_batchnorm_handle = check


def set_signal_at_death_of_parent(number: int) -> None:
    """Let this process get a signal when its parent ends. It does nothing outside of Linux."""
    multiprocessing: Any = torch.multiprocessing
    multiprocessing._prctl_pr_set_pdeathsig(number)


def install_worker_check() -> None:
    """Install the handler of SIGCHLD that torch installs with the first worker of a DataLoader."""
    torch.utils.data._utils.signal_handling._set_SIGCHLD_handler()


def raise_if_worker_died() -> None:
    """Raise RuntimeError for the first DataLoader with a dead worker that torch has not reported yet."""
    signal_handling: Any = torch.utils.data._utils.signal_handling
    signal_handling._error_if_any_worker_fails()


class _WorkersDoneEvent(threading.Event):
    """The main process's side of a multiprocessing Event that only it sets, and for which nobody waits."""

    def __init__(self, shared_event: Any) -> None:
        super().__init__()
        self._shared_event = shared_event

    def set(self) -> None:
        self._shared_event._flag.release()
        super().set()


def avoid_worker_lock(iterator: Any) -> None:
    """Let a DataLoader's iterator close without the lock that workers take for each batch: a killed one keeps it."""
    if type(iterator).__module__.partition(".")[0] not in ("torch", "torchdata"):
        return  # another class might pass the event to new workers
    event = getattr(iterator, "_workers_done_event", None)
    if event is not None and not isinstance(event, _WorkersDoneEvent):
        iterator._workers_done_event = _WorkersDoneEvent(event)


def call_before_functional_collectives(prefixes: tuple[str, ...], callback: Callable[[], None]) -> Any:
    """Call a function before each functional collective with such a name, as long as the returned library lives.

    These operators call their process group from C++, also in compiled code.
    """
    extension: Any = torch._C
    later_keys = extension._dispatch_keyset_full_after(extension.DispatchKey.BackendSelect)

    def call_and_redispatch(operator: Any, keys: Any, *args: Any, **kwargs: Any) -> Any:
        if not keys.has(extension.DispatchKey.Meta):  # else a compiler only traces it
            callback()
        return operator.redispatch(keys & later_keys, *args, **kwargs)

    library_class: Any = torch.library.Library
    library = library_class("_c10d_functional", "IMPL")
    for full_name in extension._dispatch_get_all_op_names():
        namespace, _, name = full_name.partition("::")
        if namespace == "_c10d_functional" and name.startswith(prefixes):
            packet, _, overload = name.partition(".")
            operator = getattr(getattr(torch.ops._c10d_functional, packet), overload or "default")
            kernel = partial(disable_compiler(call_and_redispatch), operator)
            library.impl(name, kernel, "BackendSelect", with_keyset=True)
    return library


def is_within_join(ddp: Any) -> bool:
    return bool(ddp._join_config.enable)


def delays_all_reduce(ddp: Any) -> bool:
    return bool(getattr(ddp, "_delay_all_reduce_params", None))


def uses_python_reducer(ddp: Any) -> bool:
    return bool(getattr(ddp, "_use_python_reducer", False))


def is_split_over_ranks(parameter: Tensor) -> bool:
    """Return whether a parameter is a DTensor, or the local part of one that was prepared for DDP."""
    return hasattr(parameter, "device_mesh") or hasattr(parameter, "_st_info")


def get_local_part(tensor: Tensor) -> Tensor:
    """Return the memory of a DTensor on this rank, unseen by autograd. Other tensors are returned as they are."""
    return getattr(tensor, "_local_tensor", tensor)


def list_flat_parameters(fsdp_modules: list[Any]) -> list[Tensor]:
    """Return the flat parameters of modules of FSDP1."""
    return [module._handle.flat_param for module in fsdp_modules if module._handle is not None]


def list_flattened_shapes(fsdp_modules: list[Any]) -> list[tuple[str, torch.Size]]:
    """Return the shapes of the parameters that FSDP1 has flattened, each with its name within its module."""
    flat_parameters: list[Any] = list_flat_parameters(fsdp_modules)
    return [pair for flat in flat_parameters for pair in zip(flat._fqns, flat._shapes, strict=True)]


def list_ignored_parameters(fsdp_modules: list[Any]) -> list[Tensor]:
    return [parameter for module in fsdp_modules for parameter in module._ignored_params]


def get_replica_group(fsdp_module: Any) -> Any:
    """Return the ranks that hold the same shard as this one, in FSDP1's hybrid sharding."""
    return fsdp_module._inter_node_pg
