"""The contributions in a Flower run's folder, and a folder that goes on without some clients. It is experimental."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Any

import numpy as np

from byzflow.aggregation.contributions.sums import Client, Sums
from byzflow.aggregation.contributions.tracing import Contributions, Trace, find_clients
from byzflow.aggregation.round.receiver import CONTRIBUTIONS
from byzflow.aggregation.state import as_checkpoint_error, load_state
from byzflow.checkpoints.rewind import write_folder
from byzflow.checkpoints.run_folder import FLOWER_FILE, NOTES, SUSPECT_HISTORY, read_suspect_history
from byzflow.errors import CheckpointError
from byzflow.verdicts.suspect_history import SuspectHistory

__all__ = ["Contributions", "Trace", "load_contributions", "remove_from_checkpoint"]


def load_contributions(checkpoint: str | Path) -> Contributions:
    """Return the contributions in the folder `checkpoint` of a `Robust`, or in a file of its `save_state`.

    They belong to the folder's `global_model.safetensors`. Raises CheckpointError if the run has kept none.
    """
    path = Path(checkpoint)
    file = path / FLOWER_FILE if path.is_dir() else path
    return Contributions(_read_sums(load_state(file), file))


def remove_from_checkpoint(
    checkpoint: str | Path, clients: Collection[Client | None], to: str | Path
) -> dict[str, Any]:
    """Make the new folder `to`, which resumes the run with the model of `Contributions.remove`.

    Return the arguments of `Robust` that do so without these clients: `checkpoint`, `exclude_nodes` and
    `contributions`. Stop the server first. No existing file changes, and the new folder keeps all sums.
    """
    file = Path(checkpoint).absolute() / FLOWER_FILE
    saved = load_state(file)
    sums = _read_sums(saved, file)
    nodes = find_clients(sums, clients)
    with as_checkpoint_error(file):
        cleaned = Contributions(sums).remove(saved["model"], nodes)
        saved["strategy"] = _replace_copies(saved["strategy"], saved["model"], cleaned)
        saved["model"] = cleaned
        history = read_suspect_history(saved) or SuspectHistory()
        history.excluded = list(dict.fromkeys(map(str, [*history.excluded, *nodes])))
        saved.setdefault(NOTES, {})[SUSPECT_HISTORY] = history.to_json()
    # The last kept round has the model before the removal. The resumed run keeps its own.
    write_folder(file, saved, Path(to).absolute(), last_kept=saved["rounds"] - 1)
    return {"checkpoint": str(to), "exclude_nodes": list(map(int, history.excluded)), "contributions": True}


def _read_sums(saved: Mapping[str, Any], file: Path) -> Sums:
    with as_checkpoint_error(file):
        memory = saved["kept"]["memory"] if "kept" in saved else saved
        if CONTRIBUTIONS not in memory:
            raise CheckpointError(f"{file} has no contributions: a run needs contributions=True while it trains")
        return Sums(memory[CONTRIBUTIONS])


def _replace_copies(value: Any, model: Mapping[str, Any], cleaned: Mapping[str, Any]) -> Any:
    """Return a strategy's saved attributes with the cleaned arrays. From its own copy, it would undo the removal."""
    if isinstance(value, dict):
        return type(value)({key: _replace_copies(child, model, cleaned) for key, child in value.items()})
    if isinstance(value, np.ndarray):
        return next((cleaned[name] for name, array in model.items() if np.array_equal(value, array)), value)
    return value
