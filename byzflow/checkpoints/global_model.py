"""The file of a Flower run that may be shared: the arrays that travel, and nothing about single clients."""

import hashlib
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import numpy as np

from byzflow.checkpoints.outputs import EARLIER_COPY, find_versions
from byzflow.common.files.lookup import is_regular_file

GLOBAL_MODEL_FILE = "global_model.safetensors"
EARLIER_MODEL, OTHER_MODELS = "earlier_model_sha256", "other_models_sha256"
"""Keys of a checkpoint: the digest of that file when it was written, and in round 0, those of the user's own files."""


def encode_global_model(arrays: Mapping[str, Any]) -> bytes:
    """Return a plain safetensors file without metadata, so that equal arrays give equal bytes."""
    from safetensors.numpy import save

    return save({name: np.asarray(values, order="C") for name, values in arrays.items()})


def hash_file(file: Path) -> str:
    """Return the SHA-256 of a file; "" if it cannot be read."""
    try:
        with file.open("rb") as stream:
            return hashlib.file_digest(stream, "sha256").hexdigest()
    except OSError:
        return ""


def is_saved_model(sha256: str, saved: Mapping[str, Any]) -> bool:
    """Return whether a file has a checkpoint's model, or that of the round before, as after a kill between the two."""
    return sha256 in (saved.get(EARLIER_MODEL), hashlib.sha256(encode_global_model(saved["model"])).hexdigest())


def has_unsaved_model(checkpoint: Path, saved: Mapping[str, Any]) -> bool:
    """Return whether the model file may have later rounds. A full disk refuses the larger checkpoint first."""
    file = checkpoint.with_name(GLOBAL_MODEL_FILE)
    return is_regular_file(file) and not is_saved_model(hash_file(file), saved)


def hash_model_files(checkpoint: Path) -> dict[Path, str]:
    """Return the digest of the model file, and of each copy of it."""
    return {file: hash_file(file) for file in find_versions(checkpoint.with_name(GLOBAL_MODEL_FILE), EARLIER_COPY)}
