"""Run the received calls on this rank, forward and backward."""

import math
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from typing import Any

import torch
from torch import Tensor, nn

from byzflow.common import torch_internals
from byzflow.errors import format_error, sanitize_line
from byzflow_lightning.reducer.messages import DTYPES
from byzflow_lightning.reducer.replay.calls import Call, OwnCall
from byzflow_lightning.reducer.replay.comparison import Record
from byzflow_lightning.reducer.replay.inputs import Inputs, rebuild_value, unpack_tensors
from byzflow_lightning.reducer.replay.operations import OperationTrace
from byzflow_lightning.reducer.replay.side_effects import NotReplayable, isolate_module

# Like a loss scale, this lets the gradient of a mean survive its cast to float16.
GRADIENT_NORM = 256.0


class Replay:
    """One rank's calls with the bytes of their tensors, and this rank's own calls, which lend their objects.

    Attributes
    ----------
    errors : why calls have failed on this rank, by module name.
    """

    def __init__(
        self, model: nn.Module, calls: Sequence[tuple[Call, Tensor]], own_calls: Mapping[str, OwnCall], seed: int
    ) -> None:
        self.errors: dict[str, str] = {}
        self._model = model
        self._calls = calls
        self._objects = {name: own.objects for name, own in own_calls.items()}
        self._seed = seed

    def run(self, device: torch.device, compares_all: bool, measures_sensitivity: bool = False) -> Record:
        """Run all calls without any communication. The operations before an error are recorded too."""
        parameter_ids = {id(p) for p in self._model.parameters() if p.requires_grad}
        trace = OperationTrace(device, parameter_ids, compares_all, measures_sensitivity)
        for call, buffer in self._calls:
            try:
                self._run_call(call, buffer, trace)
            except NotReplayable as reason:
                self.errors[call.name] = str(reason)
            except Exception as error:
                if call.name in self._objects:  # else this rank's step has failed, and so it lacks objects
                    self.errors[call.name] = sanitize_line(f"it raised {format_error(error)}")
        return Record(trace)

    def _run_call(self, call: Call, buffer: Tensor, trace: OperationTrace) -> None:
        module = self._model.get_submodule(call.name)
        objects = self._objects.get(call.name, {})
        tensors = unpack_tensors(call.layouts, buffer)
        autocast_dtype = DTYPES.get(call.autocast_dtype)
        device_type = buffer.device.type
        with isolate_module(module, objects.values(), self._seed, buffer.device) as leaves, torch.enable_grad():
            for index, layout in enumerate(call.layouts):
                if layout.requires_grad:
                    leaves.append(tensors[index].requires_grad_())
                    tensors[index] = tensors[index].clone()  # a leaf could not be changed in place
            args, kwargs, buffers = rebuild_value(call.root, tensors, objects)
            _replace_buffers(module, buffers)
            trace.begin_call(call.name, module, tensors)
            # A cache would keep casts of the stand-ins until the training's own autocast ends.
            autocast = torch.autocast(device_type, autocast_dtype, autocast_dtype is not None, cache_enabled=False)
            with ExitStack() as stack, trace:
                # Lightning sets the default dtype for the step alone, with a precision such as "bf16-true".
                stack.callback(torch.set_default_dtype, torch.get_default_dtype())
                torch.set_default_dtype(DTYPES[call.default_dtype])
                with autocast, torch.set_grad_enabled(call.has_gradients):
                    outputs = Inputs(module(*args, **kwargs)).tensors
                trace.is_backward = True
                with torch.autocast(device_type, enabled=False):
                    _run_backward([output for output in outputs if output.requires_grad], leaves)


def _replace_buffers(module: nn.Module, buffers: dict[str, Tensor]) -> None:
    """Use the sender's buffers, because those of the ranks differ until DDP broadcasts them."""
    for path, layer in module.named_modules():
        table: Any = torch_internals.get_own_buffers(layer)
        for name, own in table.items():
            sent = buffers.get(f"{path}.{name}".lstrip("."))
            if own is not None and sent is not None and own.shape == sent.shape:
                table[name] = sent


def _run_backward(outputs: list[Tensor], leaves: list[Tensor]) -> None:
    """Backpropagate random gradients. Each leaf's gradient is freed at once, so no second whole one exists."""
    if not (outputs and leaves):
        return
    for leaf in leaves:
        register: Any = leaf.register_post_accumulate_grad_hook  # torch does not annotate it
        register(_free_gradient)
    gradients = [torch.randn_like(output).mul_(GRADIENT_NORM / math.sqrt(max(1, output.numel()))) for output in outputs]
    # `inputs` keeps the pass from the training's own tensors, but a reentrant activation checkpoint refuses it.
    reached = [output for output in outputs if output.is_leaf] + torch_internals.list_graph_leaves(*outputs)
    has_other_leaves = not set(map(id, leaves)).issuperset(map(id, reached))
    torch.autograd.backward(outputs, gradients, inputs=leaves if has_other_leaves else None)


def _free_gradient(leaf: Tensor) -> None:
    leaf.grad = None
