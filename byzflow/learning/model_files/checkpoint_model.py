"""The model within the checkpoint of a Flower run, of a federation, or of one of its processes."""

from collections.abc import Collection, Mapping
from typing import Any

import torch
from torch import Tensor, nn

from byzflow.aggregation.state import SEPARATOR
from byzflow.checkpoints.frozen_arrays import (
    HASH_DIGITS,
    compute_checksums,
    list_unsent_arrays,
    select_large_parameters,
)
from byzflow.common.arrays.partial_state import check_trainable_arrays, load_arrays
from byzflow.common.arrays.state_tree import decode_state_tree
from byzflow.common.text.name_lists import join_names
from byzflow.errors import ModelError
from byzflow.learning.model_vector import describe_arrays

BUFFER_PREFIX = "buffer/"


def is_checkpoint(arrays: Mapping[str, Tensor], metadata: Mapping[str, str]) -> bool:
    """Return whether a safetensors file is a stored state, in any format, and not a model file."""
    return "tree" in metadata or any(SEPARATOR in name for name in arrays)


def read_named_arrays(saved: Mapping[str, Any]) -> dict[str, Tensor]:
    """Return the model of a Flower run; nothing for another checkpoint."""
    return {name: torch.as_tensor(values, device="cpu").clone() for name, values in saved.get("model", {}).items()}


def load_named_arrays(arrays: Mapping[str, Tensor], module: nn.Module, frozen: Collection[str] = ()) -> None:
    """Load a whole model, or its trained part. Raises ModelError or RuntimeError if the module is another one.

    `frozen` are the checksums of the other parameters, as the sites had them.
    """
    arrays = _name_listed_arrays(arrays, module)
    load_arrays(module, arrays)
    check_trainable_arrays(module, arrays)
    if frozen:
        _compare_frozen_parameters(list_unsent_arrays(dict(module.named_parameters()), arrays), frozen)


def _compare_frozen_parameters(parameters: Mapping[str, Tensor], frozen: Collection[str]) -> None:
    """Raise ModelError if a parameter has other values than the one with its name, dtype and shape."""
    expected = {text[:HASH_DIGITS]: text for text in frozen}
    checksums = compute_checksums(select_large_parameters(parameters))
    if names := [name for name, text in checksums.items() if expected.get(text[:HASH_DIGITS], text) != text]:
        raise ModelError(
            f"the sites trained with other values of the frozen {join_names(names, 1)}: build the module from "
            "their pretrained weights. To skip this check, load load_model(file).module.state_dict() yourself"
        )


def _name_listed_arrays(arrays: Mapping[str, Tensor], module: nn.Module) -> Mapping[str, Tensor]:
    """Return the arrays of a list, which Flower numbers, by the names of the state dict or of the parameters."""
    places = [str(place) for place in range(len(arrays))]
    if arrays.keys() != set(places):  # a safetensors file has its own order
        return arrays
    parameters = dict(module.named_parameters())
    trainable = [name for name, parameter in parameters.items() if parameter.requires_grad]
    for names in module.state_dict(), parameters, trainable:
        if len(names) == len(arrays):
            return {name: arrays[place] for name, place in zip(names, places, strict=True)}
    return arrays


def select_learner_states(saved: Mapping[str, Any]) -> list[Mapping[str, Any]]:
    """Return the state of a server or peer, or else those of the honest nodes.

    Each has a flat "vector", or the "state_dict" of a peer with a Lightning Trainer. An attacker's has neither.
    Nodes of the last round come first, and then those that have trained: the others' statistics are stale.
    """
    nodes = saved.get("nodes", {})
    sampled = [state for id, state in nodes.items() if id in saved.get("sampled", ())]
    trained = [state for state in nodes.values() if isinstance(state, Mapping) and state.get("steps")]
    for states in [saved, saved.get("server"), saved.get("state")], sampled, trained, nodes.values():
        learners = [state for state in states if isinstance(state, Mapping) and state.keys() & {"vector", "fit"}]
        if learners:
            return list(map(_decode_trainer_state, learners))
    return []


def _decode_trainer_state(state: Mapping[str, Any]) -> Mapping[str, Any]:
    if "fit" not in state:
        return state
    return {"state_dict": decode_state_tree(state["fit"]["checkpoint"])["state_dict"]}


def load_learner_states(states: list[Mapping[str, Any]], module: nn.Module) -> None:
    """Load the first state's parameters, and the medians of the buffers. Raises as `load_named_arrays` does."""
    if "vector" in states[0]:
        _copy_learner_arrays(split_learner_states(states, module), module)
        return
    arrays = dict(states[0]["state_dict"])
    for name, _ in module.named_buffers(remove_duplicate=False):
        if name in arrays:
            arrays[name] = _compute_median([state["state_dict"][name] for state in states])
    load_named_arrays(arrays, module)


def split_learner_states(states: list[Mapping[str, Any]], module: nn.Module) -> dict[str, Tensor]:
    """Return the first flat model by the module's names, with the medians of the buffers outside it."""
    vector = states[0]["vector"]
    local = [key for key in states[0] if key.startswith(BUFFER_PREFIX)]
    schema = describe_arrays(module)
    layout = [array for array in schema if array.kind == "parameter"]
    count = sum(array.numel for array in layout)
    if len(vector) != count:  # buffers = "mix"
        layout += [array for array in schema if array.kind == "buffer" and BUFFER_PREFIX + array.name not in local]
    sizes = [array.numel for array in layout]
    if len(vector) != sum(sizes):
        raise ModelError(f"it holds {len(vector):,} numbers, and the module has {count:,} parameters")
    arrays = {
        array.name: part.reshape(array.shape).clone() for array, part in zip(layout, vector.split(sizes), strict=True)
    }
    for key in local:
        arrays[key.removeprefix(BUFFER_PREFIX)] = _compute_median([state[key] for state in states if key in state])
    return arrays


@torch.no_grad()
def _copy_learner_arrays(arrays: Mapping[str, Tensor], module: nn.Module) -> None:
    """Load the result of `split_learner_states`. Unlike a state dict, it has a tied array once, and unsaved buffers."""
    targets = dict(module.named_parameters()) | dict(module.named_buffers())
    for name, array in arrays.items():
        if name not in targets or targets[name].shape != array.shape:
            raise ModelError(f"the module has no buffer {name} of the shape {tuple(array.shape)}")
    for name, array in arrays.items():
        if not targets[name].cpu().equal(array):  # a constant may be an expanded view, which cannot be written
            targets[name].copy_(array)


def _compute_median(buffers: list[Tensor]) -> Tensor:
    """Integers get the lower median. As in a model's file, a node whose training has failed does not count."""
    ordered = torch.stack([buffer for buffer in buffers if buffer.isfinite().all()] or buffers).sort(0).values
    low, high = ordered[(len(ordered) - 1) // 2], ordered[len(ordered) // 2]
    return torch.where(low == high, low, low / 2 + high / 2) if low.is_floating_point() else low
