"""A Lightning checkpoint as mappings with text keys, which a federation's checkpoint holds without pickle."""

from collections import Counter, OrderedDict, deque
from collections.abc import Mapping
from enum import Enum
from pathlib import Path
from typing import Any

import numpy as np
from torch import Tensor

from byzflow.common import torch_internals
from byzflow.errors import CheckpointError

SEQUENCE_TYPES = {kind.__name__: kind for kind in (list, tuple, set, deque)}
MAPPING_TYPES = {kind.__name__: kind for kind in (Counter, OrderedDict, dict)}


def encode_state_tree(value: Any, path: str = "checkpoint") -> Any:
    """Return a copy of the value as tensors, numbers and texts in mappings. Raises CheckpointError for other types."""
    match value:
        case Enum():
            return encode_state_tree(value.value, path)
        case np.generic():
            return value.item()
        case None | bool() | int() | float() | str():
            return value
        case Tensor() if value.is_sparse:
            return {"type": "sparse", "value": value.detach().to_dense().cpu()}
        case Tensor():
            return value.detach().to("cpu", copy=True)
        case np.ndarray():
            return value.copy()
        case Path():
            return {"type": "path", "value": str(value)}
        case Mapping():
            kind = next((name for name, base in MAPPING_TYPES.items() if isinstance(value, base)), "dict")
            items = {str(i): encode_state_tree(item, f"{path}[{key!r}]") for i, (key, item) in enumerate(value.items())}
            tree = {"type": kind, "keys": encode_state_tree(list(value), path), "items": items}
            if (versions := torch_internals.get_layer_versions(value)) is not None:
                tree["metadata"] = encode_state_tree(versions, path)
            return tree
        case list() | tuple() | set() | deque():
            kind = next(name for name, base in SEQUENCE_TYPES.items() if isinstance(value, base))
            items = {str(i): encode_state_tree(item, f"{path}[{i}]") for i, item in enumerate(value)}
            return {"type": kind, "items": items, "maxlen": getattr(value, "maxlen", None)}
    hint = "store tensors, numbers and texts there, in lists and dicts"
    raise CheckpointError(f"{path} is a {type(value).__name__}, which cannot be saved without pickle: {hint}")


def decode_state_tree(tree: Any) -> Any:
    if not isinstance(tree, Mapping):
        return tree.clone() if isinstance(tree, Tensor) else tree.copy() if isinstance(tree, np.ndarray) else tree
    kind = tree["type"]
    if kind in ("path", "sparse"):
        return Path(tree["value"]) if kind == "path" else tree["value"].to_sparse(1)
    items = [decode_state_tree(tree["items"][str(i)]) for i in range(len(tree["items"]))]
    if kind in SEQUENCE_TYPES:
        return deque(items, tree["maxlen"]) if kind == "deque" else SEQUENCE_TYPES[kind](items)
    mapping: Any = MAPPING_TYPES[kind](dict(zip(decode_state_tree(tree["keys"]), items, strict=True)))
    if "metadata" in tree:
        torch_internals.set_layer_versions(mapping, decode_state_tree(tree["metadata"]))
    return mapping
