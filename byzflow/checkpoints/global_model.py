"""The file of a Flower run that may be shared: the arrays that travel, and nothing about single clients."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import numpy as np

GLOBAL_MODEL_FILE = "global_model.safetensors"


def encode_global_model(arrays: Mapping[str, Any]) -> bytes:
    """Return a plain safetensors file without metadata, so that equal arrays give equal bytes."""
    from safetensors.numpy import save

    return save({name: np.asarray(values, order="C") for name, values in arrays.items()})
