"""Options of `Robust` in an app's run-config, whose values are bool, int, float and str.

The app's own keys are in the same table. So each new key gets the prefix "robust-".
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from difflib import get_close_matches
from logging import getLogger
from pathlib import Path
from typing import Any

from byzflow.errors import SpecError
from byzflow_flower.deprecated import translate_run_config

logger = getLogger("flwr")
Scalar = bool | float | int | str

PREFIX = "robust-"
# Key -> the allowed types, and the argument of `Robust`. For UNSET_IF_EMPTY, "" and 0 mean "not set".
KEYS: Mapping[str, tuple[tuple[type, ...], str]] = {
    "aggregator": ((str,), "aggregator"),
    "f": ((int, str), "f"),
    "fraction": ((int, float), "fraction"),
    "per-layer": ((bool,), "per_layer"),
    "examples-cap": ((int, float), "examples_cap"),
    "buffers": ((str,), "buffers"),
    "exclude-after": ((int,), "exclude_after"),
    "audit": ((bool,), "audit"),
    "audit-file": ((str,), "audit_file"),
    "tensorboard-dir": ((str,), "tensorboard_dir"),
    "robust-checkpoint": ((str,), "checkpoint"),
    "robust-sizes": ((str,), "sizes"),
    "robust-function-metrics": ((str,), "function_metrics"),
    "robust-strategy-metrics": ((str,), "strategy_metrics"),
    "robust-exclude-nodes": ((str, int), "exclude_nodes"),
    "robust-keep-checkpoints": ((bool,), "keep_checkpoints"),
    "robust-node-names": ((str,), "node_names"),
}
UNSET_IF_EMPTY = (
    "aggregator", "examples-cap", "exclude-after", "audit-file", "tensorboard-dir", "robust-checkpoint", "robust-sizes",
    "robust-function-metrics", "robust-strategy-metrics", "robust-exclude-nodes", "robust-node-names",
)  # fmt: skip
WORDS = {str: "a string", int: "an integer", float: "a number", bool: "true or false"}
MODEL_SUFFIXES = (
    ".bin", ".ckpt", ".gguf", ".h5", ".hdf5", ".joblib", ".json", ".keras", ".msgpack", ".npy", ".npz", ".onnx",
    ".pickle", ".pkl", ".pt", ".pth", ".safetensors", ".tar", ".zip",
)  # fmt: skip


def read_options(run_config: Mapping[str, Scalar]) -> dict[str, Any]:
    """Return the arguments of `Robust`, without the strategy. Other keys belong to the app and are ignored.

    Raises SpecError, with the key, for a value of the wrong type, and for a misspelt key.
    """
    run_config = translate_run_config(run_config)
    _check_spelling(run_config)
    options: dict[str, Any] = {}
    for key, (kinds, name) in KEYS.items():
        if key not in run_config:
            continue
        value = run_config[key]
        if not isinstance(value, kinds) or (isinstance(value, bool) and bool not in kinds):
            words = " or ".join(WORDS[kind] for kind in kinds if not (kind is int and float in kinds))
            raise SpecError(f"run-config: {key} must be {words}, got {value!r}")
        if not (key in UNSET_IF_EMPTY and not value):
            options[name] = value
    if "sizes" in options:
        options["sizes"] = _parse_sizes(options["sizes"])
    if "exclude_nodes" in options:
        options["exclude_nodes"] = _parse_node_ids(str(options["exclude_nodes"]))
    if "node_names" in options:
        options["node_names"] = _parse_names(options["node_names"])
    if folder := _read_bare_checkpoint(run_config):
        options["checkpoint"] = folder
    if options.get("f", "auto") != "auto":
        options.pop("fraction", None)  # an app has a default fraction, and a run may override it by f
    return options


options_in = read_options  # the released name


def _parse_sizes(text: str) -> dict[int, float]:
    """Return the sizes of a text such as "4711:20000, 815:600". Raises SpecError."""
    pairs = [pair.partition(":") for pair in text.split(",")]
    try:
        sizes = {int(node): float(size) for node, _, size in pairs}
    except ValueError:
        raise SpecError(f'run-config: robust-sizes must be "NODE_ID:SIZE, NODE_ID:SIZE", got {text!r:.80}') from None
    if len(sizes) < len(pairs):
        raise SpecError(f"run-config: robust-sizes names a node twice, got {text!r:.80}")
    return sizes


def _parse_node_ids(text: str) -> list[int]:
    """Return the ids of a text such as "4711, 815". Raises SpecError."""
    try:
        return [int(node) for node in text.split(",")]
    except ValueError:
        raise SpecError(f'run-config: robust-exclude-nodes must be "NODE_ID, NODE_ID", got {text!r:.80}') from None


def _parse_names(text: str) -> dict[int, str]:
    """Return the names of a text such as "4711:Leeds, 815:York". Raises SpecError."""
    pairs = [pair.partition(":") for pair in text.split(",")]
    try:
        names = {int(node): name.strip() for node, _, name in pairs}
    except ValueError:
        raise SpecError(f'run-config: robust-node-names must be "NODE_ID:NAME, ...", got {text!r:.80}') from None
    if len(names) < len(pairs):
        raise SpecError(f"run-config: robust-node-names names a node twice, got {text!r:.80}")
    return names


def _check_spelling(run_config: Mapping[str, Scalar]) -> None:
    """Raise SpecError for a key that is nearly one of KEYS. Only warn where a release left that key to the app."""
    unused = KEYS.keys() - run_config.keys()
    bare = {key for key in unused if not key.startswith(PREFIX)}
    for key in sorted(run_config.keys() - KEYS.keys()):
        if matches := get_close_matches(key, bare, n=1, cutoff=0.9):
            raise SpecError(f"run-config: {key!r} is not known; did you mean {matches[0]!r}?")
        spelling = key.lower().replace("_", "-")
        if matches := get_close_matches(spelling, unused, n=1, cutoff=0.9) or list(
            bare & {spelling.removeprefix(PREFIX)}
        ):
            logger.warning("run-config: Robust ignores the key %r; did you mean %r?", key, matches[0])


def _read_bare_checkpoint(run_config: Mapping[str, Scalar]) -> str:
    """Return the run's folder from the deprecated key `checkpoint`, or "" if that key belongs to the app.

    One released version reads this key. Apps of the versions before it may have a key of their own with this name.
    """
    value = run_config.get("checkpoint", "")
    if value == "" or "robust-checkpoint" in run_config:
        return ""
    if isinstance(value, str) and _can_be_run_folder(value):
        logger.warning(
            "run-config: Robust saves and resumes the run in the folder checkpoint = %r. This key is deprecated: "
            'rename it to robust-checkpoint. If it is the key of your app, add robust-checkpoint = ""',
            value,
        )
        return value
    logger.warning(
        "run-config: checkpoint = %r is not a folder, so Robust leaves it to your app and saves no run. "
        'Set robust-checkpoint to a folder, or to "" for none',
        value,
    )
    return ""


def _can_be_run_folder(name: str) -> bool:
    """Return whether a name is a folder, or can become one and does not name a model file or a URL."""
    path = Path(name).absolute()
    if os.path.isdir(path):
        return True
    if "://" in name or path.suffix.lower() in MODEL_SUFFIXES:
        return False
    parent = next(ancestor for ancestor in (path, *path.parents) if os.path.lexists(ancestor))
    return os.path.isdir(parent) and os.access(parent, os.W_OK)
