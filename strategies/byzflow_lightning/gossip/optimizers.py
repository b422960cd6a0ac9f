"""The state of an optimizer that would undo a mix: NaN, or a copy of the weights."""

from collections.abc import Iterator, Mapping
from logging import getLogger
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer

from byzflow.common.arrays.module_arrays import is_plain_tensor, locate_array
from byzflow.common.arrays.numerics import is_finite
from byzflow.peers.module_warnings import sample_arrays

log = getLogger("byzflow")
COMPARED_ARRAYS = 8
MAX_COPY_DISTANCE = 0.5  # relative to the weights' norm. Slow weights lag behind, but a moment is about 1 away
MAX_DEPTH = 6  # of a tensor in the state of an optimizer that two others wrap


def is_built_in(optimizer: Any) -> bool:
    return type(optimizer).__module__.startswith("torch.optim.")


def reset_broken_states(optimizer: Any) -> None:
    """A mix replaces parameters with NaN, but their moments would bring it back with the next step."""
    for parameter, state in list(optimizer.state.items()):
        values = state.values() if isinstance(state, dict) else ()
        arrays = [value for value in values if is_plain_tensor(value) and value.is_floating_point()]
        if all(map(is_finite, arrays)):
            continue
        if isinstance(optimizer, torch.optim.Adagrad):  # only its constructor creates a state
            for array in arrays:
                array.zero_()
        else:
            del optimizer.state[parameter]


def warn_of_copied_weights(optimizer: Any, module: torch.nn.Module, shared: Mapping[str, Tensor]) -> bool:
    """Return whether it has warned. Call it after a step, and before the mix."""
    places = set(map(locate_array, module.parameters()))
    stored = _iterate_tensors(optimizer.param_groups if is_built_in(optimizer) else optimizer, MAX_DEPTH)
    candidates = [array for array in stored if locate_array(array) not in places and array.is_floating_point()]
    largest = sorted(shared, key=lambda name: -shared[name].numel())[:COMPARED_ARRAYS]
    for name, weights in sample_arrays({name: shared[name] for name in largest}).items():
        copies = {str(index): array for index, array in enumerate(candidates) if array.numel() == shared[name].numel()}
        weights = weights.cpu().float()
        for copy in sample_arrays(copies).values():
            if copy.cpu().float().dist(weights) < MAX_COPY_DISTANCE * weights.norm():
                log.warning(
                    f"the optimizer {type(optimizer).__name__} keeps its own copy of {name}, which no mix changes. If "
                    "it steps from that copy, as with master weights or Lookahead, it undoes each mix: let it reload "
                    "the module's weights before each step, or use one without a copy"
                )
                return True
    return False


def _iterate_tensors(value: Any, depth: int) -> Iterator[Tensor]:
    if isinstance(value, Optimizer):
        value = vars(value)
    if isinstance(value, Mapping):
        value = list(value.values())
    if is_plain_tensor(value):
        yield value
    elif depth and isinstance(value, list | tuple):
        for part in value:
            yield from _iterate_tensors(part, depth - 1)
