"""The trained model as a safetensors file, which plain PyTorch loads."""

import os
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from torch import Tensor, nn

from byzflow.aggregation.state import write_tensors
from byzflow.common.files import formats
from byzflow.common.text.terminal import quote_argument
from byzflow.errors import FederationError, ModelError, NotWritten

SUFFIX = ".safetensors"
_FORMAT_KEY = "byzflow_format"  # other libraries expect "pt" under "format"


def check_model_path(path: str | Path) -> None:
    """Raise FederationError for a name that does not end in .safetensors, or a place where no file can be made."""
    path = Path(path)
    if path.suffix != SUFFIX:
        raise FederationError(f"the model's file {path} must end in {SUFFIX}")
    if path.is_dir() or not can_create_file(path):
        raise FederationError(f"the model cannot be written to {path}: use a file in a folder that you may write to")


def can_create_file(path: Path) -> bool:
    """Return whether the folder of this path exists or can be made, and files may be written there."""
    existing = next((folder for folder in path.absolute().parents if folder.exists()), Path("/"))
    return existing.is_dir() and os.access(existing, os.W_OK)


def copy_state_dict(module: nn.Module) -> dict[str, Tensor]:
    """Return copies of all arrays of a module by name, as `load_state_dict` takes them.

    A shared array appears under each of its names. Raises FederationError for a state that is not an array.
    """
    return {name: _to_cpu_tensor(name, value).clone() for name, value in module.state_dict().items()}


def list_buffers(module: nn.Module) -> list[str]:
    """Return the names in `copy_state_dict` that are no parameters."""
    return [name for name, value in module.state_dict(keep_vars=True).items() if not isinstance(value, nn.Parameter)]


def _to_cpu_tensor(name: str, value: Any) -> Tensor:
    if not isinstance(value, Tensor):
        raise FederationError(f"{name} of the model is a {type(value).__name__}: a model's file holds arrays alone")
    return value.detach().cpu().contiguous()


def save_model(
    path: str | Path, arrays: Mapping[str, Tensor], rounds: int, metadata: Mapping[str, str] | None = None
) -> None:
    """Write the arrays of a model after this many rounds, or raise NotWritten and keep the file before it."""
    own_metadata = {"format": "pt", _FORMAT_KEY: str(formats.MODEL), "rounds": str(rounds)}
    try:
        write_tensors(Path(path), dict(arrays), {**(metadata or {}), **own_metadata})
    except Exception as error:
        raise NotWritten(f"no model was written to {path}: {error}") from None


def check_model_format(path: Path, metadata: Mapping[str, str]) -> None:
    """Raise NewerFormat for the metadata of a newer model's file. A file without a number has format 1."""
    try:
        version = int(metadata.get(_FORMAT_KEY, 1))
    except ValueError:
        raise ModelError(f"{path}: {_FORMAT_KEY} must be a whole number, got {metadata[_FORMAT_KEY]!r:.40}") from None
    formats.check_version(path, version, formats.MODEL)


def format_load_hint(path: str | Path, node: str | int | None = None, described: bool = False) -> str:
    """Return a line with the model's path and how to use it. Pass `node` if the nodes' models differ."""
    subject = "the model" if node is None else f"the model of node {node}"
    hint = f"; to apply it to new data: byzflow predict {quote_argument(str(path))} DATA" if described else ""
    return f"{subject} is in {path}: module.load_state_dict(safetensors.torch.load_file({str(path)!r})){hint}"
