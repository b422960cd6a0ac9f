"""The replay of a sharded model: all ranks multiply the same seeded matrices, in the shapes of its weights."""

import math
from typing import Any

import torch
from torch import Tensor, nn

from byzflow.common import torch_internals
from byzflow.errors import format_error, sanitize_line
from byzflow_lightning.reducer.fsdp import find_fsdp_modules, list_whole_shapes
from byzflow_lightning.reducer.replay.calls import UncompiledHook
from byzflow_lightning.reducer.replay.comparison import Record
from byzflow_lightning.reducer.replay.operations import OperationTrace

BATCH_SHAPE = (4, 64)  # sequences and their length
MAX_SIDE = 4096
MAX_SHAPES = 8
HALF_DTYPES = {torch.bfloat16, torch.float16}


class PrecisionRecorder:
    """Notes the dtypes in which the modules of FSDP compute, while `is_on`. Only a forward pass shows autocast."""

    def __init__(self, model: nn.Module, device: torch.device) -> None:
        self.is_on = False
        self._device_type = device.type
        self._stored_dtype = next(p.dtype for p in model.parameters() if p.is_floating_point())
        self._dtypes: set[torch.dtype] = set()
        self._fsdp1_modules = find_fsdp_modules(model, "FullyShardedDataParallel")
        modules = [*self._fsdp1_modules, *find_fsdp_modules(model, "FSDPModule")]
        hook = UncompiledHook(self._note_dtypes)  # it must run before FSDP2 frees the cast parameters
        self._hooks = [module.register_forward_hook(hook, prepend=True) for module in modules]

    def _note_dtypes(self, module: Any, args: Any, output: Any) -> None:
        if not (self.is_on and torch.is_grad_enabled()):
            return
        if torch.is_autocast_enabled(self._device_type):
            self._dtypes.add(torch.get_autocast_dtype(self._device_type))
            return
        self._dtypes.update(tensor.dtype for tensor in (output, *module.parameters()) if isinstance(tensor, Tensor))
        if module in self._fsdp1_modules:
            self._dtypes.add(module.mixed_precision.param_dtype)

    def pop_dtypes(self) -> list[torch.dtype]:
        """Return the half precisions since the last call, or else the dtype of the parameters."""
        dtypes = sorted(self._dtypes & HALF_DTYPES, key=str)
        self._dtypes = set()
        return dtypes or [self._stored_dtype]

    def release(self) -> None:
        for hook in self._hooks:
            hook.remove()


class SeededProducts:
    """Has the interface of a `Replay`, and runs none of the user's code."""

    def __init__(self, model: nn.Module, dtypes: list[torch.dtype], seed: int) -> None:
        self.errors: dict[str, str] = {}
        self._dtypes = dtypes
        self._seed = seed
        layers: dict[tuple[int, int], str] = {}  # the first one of each shape
        for name, shape in list_whole_shapes(model):
            if len(shape) >= 2:
                sides = min(shape[0], MAX_SIDE), min(math.prod(shape[1:]), MAX_SIDE)
                layers.setdefault(sides, torch_internals.remove_compiled_names(name.rpartition(".")[0]))
        turns = max(1, math.ceil(len(layers) / MAX_SHAPES))
        self._layers = list(layers.items())[seed % turns :: turns]

    def run(self, device: torch.device, compares_all: bool, measures_sensitivity: bool = False) -> Record:
        trace = OperationTrace(device, set(), compares_all, measures_sensitivity)
        with torch_internals.skip_compiled_code(), torch.enable_grad(), torch.autocast(device.type, enabled=False):
            for sides, name in self._layers:
                for dtype in self._dtypes:
                    try:
                        trace.begin_call(name, nn.Identity(), [])
                        _multiply_matrices(trace, *self._draw_matrices(*sides, dtype, device))
                    except RuntimeError as error:  # as for lack of memory
                        self.errors[name] = sanitize_line(f"it raised {format_error(error)}")
        return Record(trace)

    def _draw_matrices(self, outputs: int, inputs: int, dtype: torch.dtype, device: torch.device) -> list[Tensor]:
        generator = torch.Generator("cpu").manual_seed(self._seed)  # those of GPUs differ between their models
        matrices = []
        for shape in ((*BATCH_SHAPE, inputs), (outputs, inputs), (*BATCH_SHAPE, outputs)):
            values = torch.rand(shape, generator=generator, dtype=torch.float32, device="cpu")
            matrices.append(values.sub_(0.5).to(device, dtype))
        return matrices


def _multiply_matrices(trace: OperationTrace, x: Tensor, weight: Tensor, gradient: Tensor) -> None:
    """Run a linear layer with and without a bias, and a batched product as in attention. Each has its own kernel."""
    leaves = [x.requires_grad_(), weight.requires_grad_()]
    with trace:
        output = nn.functional.linear(x, weight, bias=gradient[0, 0])
        nn.functional.linear(x, weight)
        scores = torch.bmm(x, x.mT)
        trace.is_backward = True
        torch.autograd.grad([output, scores], leaves, [gradient, scores.detach()])
