"""The trained model as a safetensors file, which plain PyTorch loads."""

from __future__ import annotations

import os
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from torch import Tensor, nn

from byzflow.aggregation.state import write
from byzflow.errors import FederationError, NotWritten
from byzflow.federation.network.messages import NodeId

SUFFIX = ".safetensors"


def check_path(path: str | Path) -> None:
    """Raise FederationError for a name that does not end in .safetensors, or a place where no file can be made."""
    path = Path(path)
    if path.suffix != SUFFIX:
        raise FederationError(f"the model's file {path} must end in {SUFFIX}")
    if path.is_dir() or not has_place(path):
        raise FederationError(f"the model cannot be written to {path}: take a file in a folder that you may write to")


def has_place(path: Path) -> bool:
    """Return whether the folder of this path exists or can be made, and files may be written there."""
    above = next((folder for folder in path.absolute().parents if folder.exists()), Path("/"))
    return above.is_dir() and os.access(above, os.W_OK)


def arrays_of(module: nn.Module) -> dict[str, Tensor]:
    """Return copies of all arrays of a module by name, as `load_state_dict` takes them.

    A shared array appears under each of its names. Raises FederationError for a state that is no array.
    """
    return {name: _array(name, each).clone() for name, each in module.state_dict().items()}


def _array(name: str, each: Any) -> Tensor:
    if not isinstance(each, Tensor):
        raise FederationError(f"{name} of the model is a {type(each).__name__}: a model's file holds arrays alone")
    return each.detach().cpu().contiguous()


def save_model(
    path: str | Path, arrays: Mapping[str, Tensor], rounds: int, metadata: Mapping[str, str] | None = None
) -> None:
    """Write the arrays of a model after this many rounds, or raise NotWritten and keep the file before it."""
    try:
        write(Path(path), dict(arrays), {**(metadata or {}), "format": "pt", "rounds": str(rounds)})
    except Exception as error:
        raise NotWritten(f"no model was written to {path}: {error}") from None


def how_to_load(path: str | Path, node: NodeId | None = None, described: bool = False) -> str:
    """Return a line that tells where the model is, and how PyTorch loads it. `node` has it, if each has its own."""
    whose = "the model" if node is None else f"the model of node {node}"
    use = " (`byzflow predict` applies it to new data)" if described else ""
    return f"{whose} is in {path}{use}: module.load_state_dict(safetensors.torch.load_file({str(path)!r}))"
