"""The program's hooks on the gradients of parameters. In DDP, they get a rank's own gradient, and not the aggregate.

They may log or clip it. One that steps with it, or sends it to the other ranks, goes around the aggregator.
"""

import weakref
from collections import defaultdict
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from byzflow.aggregation.validation.batches import list_tensors
from byzflow.common import torch_internals
from byzflow.errors import SpecError
from byzflow_lightning.reducer.buffers.buffer_copies import is_dense
from byzflow_lightning.reducer.equal_gradients import CHECK_EVERY, CHECKS_IN_A_ROW
from byzflow_lightning.reducer.gathers import gather_on_host
from byzflow_lightning.reducer.program_collectives import FUNCTIONAL_PREFIXES
from byzflow_lightning.reducer.replicas.checksum import compute_checksum

FIRST_PASSES = 16  # all are watched if there are hooks, since one may act only in the last pass of an accumulation
SENDS_GRADIENT = (
    "a gradient hook of {} sends a tensor of the gradient's size, by which a faulty rank could reach the model: "
    "remove that collective, and read the aggregate from .grad after backward()"
)
CHANGES_PARAMETER = (
    "a gradient hook of {} changes a parameter before the ranks' gradients are aggregated, so a faulty rank would "
    "reach the model: step after backward() instead"
)


class HookWatch:
    """Watches the hooks of one replica in a few backward passes. In all others, they run untouched."""

    def __init__(self, parameters: Mapping[str, Tensor], f: int, group: dist.ProcessGroup) -> None:
        self._parameters = parameters
        self._f = f
        self._group = group
        self._passes = 0
        self._is_watching = False  # on all ranks alike
        self._wrapped: list[tuple[dict[int, Any], int, partial[Any]]] = []  # a table of hooks, a key, and its wrapper
        self._storages: dict[int, list[Tensor]] = defaultdict(list)  # the parameters, by the address of their memory
        self._sent_sizes: dict[str, set[int]] = {}  # by the parameter whose hooks have run
        self._writers: set[str] = set()  # the parameters whose hooks have written to any parameter
        self._changes: list[tuple[str, Tensor]] = []  # a parameter, and whether its hook has changed one

    def end_backward(self) -> None:
        """Raise SpecError if the hooks of more than 2f ranks go around the aggregator. Every rank must call this."""
        has_hooks = self._is_watching and self._judge_pass()
        self._is_watching = self._passes % CHECK_EVERY < CHECKS_IN_A_ROW or (has_hooks and self._passes < FIRST_PASSES)
        self._passes += 1
        if self._is_watching:
            self._wrap_hooks()

    def _wrap_hooks(self) -> None:
        for name, parameter in self._parameters.items():
            if is_dense(parameter):
                self._storages[parameter.untyped_storage().data_ptr()].append(parameter)
            for table in torch_internals.list_gradient_hooks(parameter):
                for key, hook in list(table.items()):
                    original = hook.args[2] if isinstance(hook, _WatchedHook) else hook  # as of an earlier training
                    if not _is_own_hook(original):
                        call_hook = torch_internals.disable_compiler(_call_hook)  # a compiled step may call `backward`
                        table[key] = _WatchedHook(call_hook, weakref.ref(self), name, original)
                        self._wrapped.append((table, key, table[key]))

    def _run_hook(self, name: str, hook: Callable[..., Any], *args: Any) -> Any:
        """Only values show a change: `.data` and fused optimizers count no version, and own kernels bypass torch."""
        operations = _Operations(self._storages, self._sent_sizes.setdefault(name, set()))
        operations.keep_checksum(self._parameters[name])
        with torch_internals.skip_compiled_code(), operations:
            result = hook(*args)
        if operations.writes_parameter:
            self._writers.add(name)
        for parameter, checksum in operations.checksums.items():
            self._changes.append((name, (_compute_checksum(parameter) != checksum).any()))
        return result

    def _judge_pass(self) -> bool:
        """Give the program its hooks back, and judge what they did. Return whether any rank has hooks."""
        for table, key, wrapper in self._wrapped:
            if table.get(key) is wrapper:  # else the program has removed it
                table[key] = wrapper.args[2]
        changers = []
        if self._changes:
            names, flags = zip(*self._changes, strict=True)
            changers = [name for name, flag in zip(names, torch.stack(flags).tolist(), strict=True) if flag]
        writers = [*changers, *self._writers]
        senders = self._list_senders()
        own = torch.tensor(
            list(map(bool, (self._wrapped, senders, writers, changers))), dtype=torch.uint8, device="cpu"
        )
        for collection in (self._wrapped, self._storages, self._sent_sizes, self._writers, self._changes):
            collection.clear()
        claims = gather_on_host(own, self._group, next(iter(self._parameters.values())).device)
        num_hooked, num_senders, num_writers, num_changers = claims.count_nonzero(0).tolist()
        if num_senders > 2 * self._f:
            raise SpecError(SENDS_GRADIENT.format(next(iter(senders), "a parameter")))
        if num_writers > 2 * self._f and num_changers > self._f:  # a faulty rank's step may change nothing, as of NaN
            raise SpecError(CHANGES_PARAMETER.format(next(iter(writers), "a parameter")))
        return bool(num_hooked)

    def _list_senders(self) -> list[str]:
        """Return the parameters whose hooks have sent a tensor of their gradient's size, or a bucket of gradients."""
        sizes = {name: self._parameters[name].numel() for name in self._sent_sizes}
        messages = [(name, sent) for name in sizes for sent in self._sent_sizes[name]]
        # A norm or a histogram has one size for all parameters, which may happen to be that of a small one.
        summaries = {0, 1} | {sent for name, sent in messages if sent < sizes[name]}
        # A bucket joins the hooked gradients, or holds any other. Statistics may be larger than a hooked bias.
        buckets = range(max(sizes.values(), default=0), sum(sizes.values()) + 1)
        largest = max((p.numel() for p in self._parameters.values() if p.requires_grad), default=0)
        senders = []
        for name, sent in messages:
            if sent in summaries:
                continue
            is_bucket = sent in buckets or sent >= largest
            if sent == sizes[name] or is_bucket:
                senders.append(name)
        return senders


class _WatchedHook(partial[Any]):
    """It takes the place of the program's hook, and has the arguments of `_call_hook`."""


def _call_hook(watch_ref: weakref.ref[HookWatch], name: str, hook: Callable[..., Any], *args: Any) -> Any:
    watch = watch_ref()  # the parameter may outlive its training
    return hook(*args) if watch is None else watch._run_hook(name, hook, *args)


class _Operations(torch_internals.DispatchMode):  # type: ignore[no-untyped-call]
    """Notes the sizes that one call of a hook sends, and the checksums of the parameters before it writes to them."""

    def __init__(self, storages: Mapping[int, list[Tensor]], sent_sizes: set[int]) -> None:
        super().__init__()
        self._storages = storages
        self._sent_sizes = sent_sizes
        self.checksums: dict[Tensor, Tensor] = {}
        self.writes_parameter = False

    def keep_checksum(self, parameter: Tensor) -> None:
        if is_dense(parameter) and parameter not in self.checksums:
            self.checksums[parameter] = _compute_checksum(parameter)

    def __torch_dispatch__(self, operator: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        name, argument_names, written = torch_internals.read_operator_schema(operator)
        arguments = dict(zip(argument_names, args, strict=False)) | kwargs
        if "c10d" in operator.namespace and name.lstrip("_").startswith(FUNCTIONAL_PREFIXES):
            inputs = [value for key, value in arguments.items() if not key.startswith("out")]
            self._sent_sizes.add(sum(tensor.numel() for tensor in list_tensors(inputs)))
        for tensor in list_tensors([arguments.get(key) for key in written]):
            if is_dense(tensor):
                for parameter in self._storages.get(tensor.untyped_storage().data_ptr(), ()):
                    self.writes_parameter = True
                    self.keep_checksum(parameter)
        return operator(*args, **kwargs)


def _compute_checksum(parameter: Tensor) -> Tensor:
    return compute_checksum([parameter.detach()], parameter.device)


def _is_own_hook(hook: Any) -> bool:
    function = hook.func if isinstance(hook, partial) else hook
    return str(getattr(function, "__module__", "")).startswith("byzflow_lightning.")
