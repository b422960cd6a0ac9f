"""Reads the checkpoints, states and run-configs of earlier releases."""

import glob
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Any

from byzflow.aggregation.upgrade.rules import RELEASE_KEY, upgrade_state
from byzflow.common.files.lookup import path_exists
from byzflow.errors import SpecError
from byzflow.registry.policies import RULE_KEY
from byzflow.upgrade.states import State

SETTLED_JUDGEMENTS = 5
"""0.1 counted no judgements of a node. From this count on, a suspicion changes as it did there."""
NO_FUNCTION_METRICS = 'remove it, since each metric is computed as without Robust, and "robust-NAME" is protected'


def check_removed_keys(run_config: Mapping[str, Any], options: Mapping[str, Any]) -> None:
    """Raise SpecError if a run-config relies on a key that was read up to 0.16. `options` are those of its `Robust`."""
    if run_config.get("robust-function-metrics"):
        raise SpecError(f"run-config: Robust has no key robust-function-metrics: {NO_FUNCTION_METRICS}")
    if "byzantine-fraction" in run_config and run_config.keys().isdisjoint(("fraction", "robust-fraction")):
        raise SpecError("run-config: rename byzantine-fraction to robust-fraction, since Robust no longer reads it")
    folder = run_config.get("checkpoint")
    if not folder or not isinstance(folder, str) or "robust-checkpoint" in run_config:
        return
    is_resumed = bool(options.get("checkpoint")) and _is_same_folder(folder, options["checkpoint"])
    if _holds_run(folder) and not is_resumed:  # a new run would forget its exclusions, and its spent epsilon
        raise SpecError(
            f"run-config: checkpoint = {folder!r} holds a saved run, which would start again from round 1. To resume "
            'it, rename the key to robust-checkpoint. If the key belongs to your app, add robust-checkpoint = ""'
        )


def _is_same_folder(first: str, second: Any) -> bool:
    try:
        return Path(first).samefile(second)
    except OSError, ValueError, TypeError:
        return False


def _holds_run(folder: str) -> bool:
    return any(path_exists(Path(folder, name)) for name in ("flower.safetensors", "flower.safetensors.previous"))


def upgrade_checkpoint(saved: Mapping[str, Any]) -> State:
    """Return a checkpoint with today's keys. Its memory is left to `upgrade_memory`."""
    nodes = {"ids": "", **saved["kept"]["nodes"]}  # stored from 0.5 on
    if "members" not in nodes:
        nodes["members"] = format_members(list(map(int, nodes["ids"].split())), int(nodes["connected"]))
    added: State = {"accountant": None, "settings": {}, "added_config_keys": {}}
    return {**added, **saved, "kept": {**saved["kept"], "nodes": nodes}}


def format_members(connected: Collection[int], count: int) -> str:
    """Return a state of `Members`. Up to 0.8, a run only counted its absent members, so they get negative ids."""
    return " ".join(f"{node}:0:0" for node in (*connected, *range(len(connected) - count, 0)))


def upgrade_arguments(arguments: State, state: State) -> State:
    """Return the arguments in the pickle of a run. Up to 0.16, it could aggregate differences without that option."""
    model = state.get("model", {})
    if arguments["differences"] is not None or not model.get("differences"):
        return arguments
    names = sorted({*model["differences"], *model.get("open_buffers", ())})
    return arguments | {"differences": tuple(map(glob.escape, names))}


def upgrade_memory(saved: Mapping[str, Any], file: object, has_differences: bool) -> State:
    """Return a state of `Robust.save_state`, or the memory in a checkpoint, with today's keys.

    Raises SpecError if its run, of 0.16 or earlier, aggregated differences, and this one has no such option.
    """
    state = upgrade_state(saved, saved.get(RULE_KEY) or "")
    state.pop(RELEASE_KEY, None)
    reading = state.pop("reply reading", {})
    if reading.get("server takes") == "differences" and not has_differences:
        raise SpecError(
            f'{file} holds a run whose replies were treated as differences: pass differences="*" to Robust, or '
            "differences=() if they are weights"
        )
    settled = dict.fromkeys(state.get("node suspicion", ()), SETTLED_JUDGEMENTS)
    return state | {"node judged": {**settled, **state.get("node judged", {})}}
