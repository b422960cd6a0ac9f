"""Record the outermost calls of a model's modules in one training step.

The modules get a wrapper of `forward` only while that step runs. A hook would miss direct calls of `forward`, and would
switch off the fast path of a frozen TransformerEncoderLayer, which rounds differently.
"""

from collections.abc import Callable, Iterator
from contextlib import nullcontext, suppress
from operator import getitem
from typing import Any, NamedTuple

import msgspec
import torch
from torch import Tensor, nn

from byzflow.common import torch_internals
from byzflow_lightning.reducer.replay.inputs import Inputs, Layout, Node, describe_tensor, undo_expansion


class Call(msgspec.Struct, array_like=True):
    """A call as other ranks receive it. `root` holds the arguments, the keywords, and the module's buffers."""

    name: str
    root: Node
    layouts: list[Layout]
    default_dtype: str
    autocast_dtype: str  # or "None"
    has_gradients: bool


class OwnCall(NamedTuple):
    call: Call
    tensors: list[Tensor]
    objects: dict[str, Any]


class CallRecorder:
    """Records while `is_on`. `wrapper` is the module that each step calls, such as the DDP around `model`.

    Attributes
    ----------
    refused : the names of modules that cannot be replayed. The calls within them are recorded instead.
    """

    def __init__(self, wrapper: nn.Module, model: nn.Module, device: torch.device) -> None:
        self.is_on = False
        self.is_in_call = False
        self.refused: set[str] = set()
        if wrapper is model:  # torch has looked up its `forward` before a hook can replace it
            self.refused.add("")
        self.device_type = device.type
        self._model = model
        self._forwards: dict[tuple[str, int], _RecordingForward] = {}  # reused, so that torch.compile knows them
        self._installed: list[_RecordingForward] = []
        self._recorded: list[_RecordingForward] = []
        self._hooks = [
            wrapper.register_forward_pre_hook(UncompiledHook(self._begin_step)),
            wrapper.register_forward_hook(UncompiledHook(self._end_step), always_call=True),
        ]

    def pop_calls(self) -> dict[str, OwnCall]:
        """Return the calls of the last step by module name, and forget them."""
        self._end_step()
        calls = {forward.name: forward.pop_call() for forward in self._recorded}
        self._recorded = []
        return {name: call for name, call in calls.items() if call is not None}

    def release(self) -> None:
        self.pop_calls()
        for hook in self._hooks:
            hook.remove()

    def _begin_step(self, *_: Any) -> None:
        if not (self.is_on and torch.is_grad_enabled()):
            return
        self.pop_calls()
        for name, module in self._iter_modules("", self._model):
            if (name, id(module)) not in self._forwards:
                self._forwards[name, id(module)] = _RecordingForward(self, name, module)
            forward = self._forwards[name, id(module)]
            if forward.install():
                self._installed.append(forward)
        self._recorded = list(self._installed)

    def _end_step(self, *_: Any) -> None:
        while self._installed:
            self._installed.pop().uninstall()

    def _iter_modules(self, name: str, module: nn.Module) -> Iterator[tuple[str, nn.Module]]:
        """Yield the modules with parameters whose call may be the outermost one."""
        if isinstance(module, torch.jit.ScriptModule) or next(module.parameters(), None) is None:
            return
        is_lightning = any(base.__name__ == "LightningModule" for base in type(module).__mro__)
        if not is_lightning and name not in self.refused:
            yield name, module
            if module is self._model:
                return
        if torch_internals.get_compiled_attribute(module) is None:  # else a wrapper would change the compiled code
            for child_name, child in module.named_children():
                yield from self._iter_modules(f"{name}.{child_name}".lstrip("."), child)


class UncompiledHook:
    """A forward hook that calls a function outside of compiled code. In a pickle or copy, it does nothing."""

    def __init__(self, function: Callable[..., None]) -> None:
        self._function = torch_internals.disable_compiler(function)

    def __call__(self, *arguments: Any) -> None:
        self._function(*arguments)

    def __reduce__(self) -> tuple[Any, ...]:
        return getattr, (nullcontext(), "__exit__")


class _RecordingForward:
    """Stands in for the `forward` of one module, and keeps a call of it: one with gradients, if there is any."""

    def __init__(self, recorder: CallRecorder, name: str, module: nn.Module) -> None:
        self.name = name
        self._recorder = recorder
        self._module = module
        self._attribute = torch_internals.get_compiled_attribute(module) or "forward"
        self._is_installed = False
        self._call: OwnCall | None = None
        self._compiled_call: tuple[Any, ...] | None = None
        self._keep_uncompiled = torch_internals.disable_compiler(self._keep_call)

    def install(self) -> bool:
        """Return False for a module that has a wrapper under another name."""
        attributes = vars(self._module)
        self._previous = attributes.get(self._attribute)
        if isinstance(self._previous, _RecordingForward):
            return False
        self.__wrapped__ = getattr(self._module, self._attribute)
        attributes[self._attribute] = self
        self._is_installed = True
        return True

    def uninstall(self) -> None:
        self._is_installed = False
        attributes = vars(self._module)
        if attributes.get(self._attribute) is self:
            del attributes[self._attribute]
            if self._previous is not None:
                attributes[self._attribute] = self._previous

    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        recorder = self._recorder
        if recorder.is_in_call or not self._is_installed:
            return self.__wrapped__(*args, **kwargs)
        dtype = None
        if torch.is_autocast_enabled(recorder.device_type):
            dtype = torch.get_autocast_dtype(recorder.device_type)
        modes = (torch.get_default_dtype(), dtype, torch.is_grad_enabled())
        if torch.compiler.is_compiling():  # anything more would split the graph
            if torch.is_grad_enabled() or self._compiled_call is None:
                self._compiled_call = (args, dict(kwargs), modes)
        else:
            self._keep_uncompiled(args, kwargs, modes)
        recorder.is_in_call = True
        try:
            return self.__wrapped__(*args, **kwargs)
        finally:
            recorder.is_in_call = False

    def _keep_call(self, args: Any, kwargs: Any, modes: tuple[Any, Any, bool]) -> None:
        default_dtype, autocast_dtype, has_gradients = modes
        if self._call is not None:
            adds_backward = has_gradients and not self._call.call.has_gradients
            if not adds_backward:
                return
        with suppress(Exception):  # the user's objects may raise anything, and the step must go on
            inputs = Inputs((args, kwargs, dict(self._module.named_buffers())))
            layouts = list(map(describe_tensor, inputs.tensors))
            call = Call(self.name, inputs.root, layouts, str(default_dtype), str(autocast_dtype), has_gradients)
            self._call = OwnCall(call, list(map(_keep_tensor, inputs.tensors)), inputs.objects)

    def pop_call(self) -> OwnCall | None:
        if self._compiled_call is not None:
            self._keep_call(*self._compiled_call)
        call = self._call
        self._call = self._compiled_call = None
        return call

    def __reduce__(self) -> tuple[Any, ...]:
        """Become the plain method in a copy that the step makes."""
        if self._previous is not None:
            return getitem, ([self._previous], 0)
        return getattr, (self._module, self._attribute)


def _keep_tensor(tensor: Tensor) -> Tensor:
    """The step may still change a tensor. Any floats serve for a replay, but an index must stay within its range."""
    stored = undo_expansion(tensor.detach())
    return stored if tensor.is_floating_point() else stored.clone()
