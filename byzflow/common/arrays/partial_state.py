"""A state dict that has only a module's trained arrays, such as adapters without their frozen backbone."""

from collections.abc import Collection, Mapping
from typing import Any

from torch import nn

from byzflow.common.arrays.module_arrays import locate_array, strip_wrappers
from byzflow.common.text.name_lists import join_names
from byzflow.errors import ModelError

MAX_NAMES = 3
FROZEN_KEY = "byzflow-frozen"
"""The key of the frozen parameters' checksums, in a client's reply and in a checkpoint's metadata. Spaces part them."""


def list_trainable_names(module: nn.Module) -> list[str]:
    """Return the names in the state dict whose parameters require a gradient. A tied one has several."""
    trainable = {name: p for name, p in module.named_parameters(remove_duplicate=False) if p.requires_grad}
    names = set(map(strip_wrappers, trainable))
    places = set(map(locate_array, trainable.values())) - {None}  # a hook may rename them
    state_dict = module.state_dict()
    return [
        name for name, array in state_dict.items() if strip_wrappers(name) in names or locate_array(array) in places
    ]


def load_arrays(module: nn.Module, arrays: Mapping[str, Any]) -> None:
    """Load these arrays, and keep the others. Raises ModelError for an unknown name, unless the module allows it."""
    result = module.load_state_dict(arrays, strict=False)
    unknown = getattr(result, "unexpected_keys", ())  # an override may return nothing
    if unknown and _is_strict(module):
        raise ModelError(f"the module has no array {join_names(unknown, MAX_NAMES)}: build it as the trained one")


def check_trainable_arrays(module: nn.Module, loaded: Collection[str]) -> None:
    """Raise ModelError if a trainable parameter is loaded under none of its names, unless the module allows it."""
    state_dict = module.state_dict()
    if state_dict.keys() <= set(loaded) or not _is_strict(module):
        return
    places = {locate_array(state_dict.get(name)) for name in loaded} - {None}
    missing = [name for name in list_trainable_names(module) if name not in loaded]
    missing = [name for name in missing if locate_array(state_dict[name]) not in places]
    if missing:
        raise ModelError(
            f"the arrays lack the trainable {join_names(missing, MAX_NAMES)}: send them with the model, freeze "
            "them with requires_grad_(False), or set the module's strict_loading = False"
        )


def _is_strict(module: nn.Module) -> bool:
    """`strict_loading` is Lightning's attribute."""
    return bool(getattr(module, "strict_loading", True))
