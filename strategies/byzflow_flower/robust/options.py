"""Checks of the options of `Robust` besides the aggregator and f, so that mistakes show before the first round."""

from __future__ import annotations

import math
from collections.abc import Iterable
from numbers import Integral, Real
from typing import Any

from byzflow import Operator
from byzflow.errors import ArgumentError, SpecError
from byzflow_flower.robust.step import SERVER


class _DefaultText(str):
    """A default that equals its text, but can be distinguished from the same text as an argument."""


DEFAULT_BUFFERS: Any = _DefaultText("median")


def is_default(value: object) -> bool:
    """Return whether a text is a default, or a copy of one, and was not passed."""
    return isinstance(value, _DefaultText)


def check_options(
    operator: Operator, f: int, examples_cap: Any, sizes: Any, buffers: Any, exclude_after: Any, server_update: Any
) -> None:
    """Raise SpecError for an option that is out of range or would be ignored, and ArgumentError for a wrong type."""
    for name, value in (("examples_cap", examples_cap), ("exclude_after", exclude_after)):
        if value is not None and not isinstance(value, Real):
            raise ArgumentError(f"{name} must be a number or None, got {value!r}")
    if examples_cap is not None:
        if not 0 < examples_cap < math.inf:
            raise SpecError(f"examples_cap must be a finite number > 0, got {examples_cap}")
        if sizes is not None:
            raise SpecError("set sizes, which you declare, or examples_cap for those that clients claim, not both")
        if "sample_weights" not in operator.accepts:
            raise SpecError(f"{operator} takes no sample weights: remove examples_cap")
    if buffers not in ("median", "server"):
        raise SpecError(f"buffers must be 'median' or 'server', got {buffers!r}")
    if exclude_after is not None and not exclude_after >= 1:
        raise SpecError(f"exclude_after must be an integer >= 1, got {exclude_after}")
    if exclude_after is not None and not f:
        raise SpecError("exclude_after needs f, how many clients of a round may be malicious, and f is 0")
    if server_update is None:
        if operator.needs_server_update:
            raise SpecError(f"{operator} needs an update of the server: pass server_update=train_on_my_data")
    elif SERVER not in operator.vector_names:
        raise SpecError(f"{operator} does not use an update of the server: remove server_update")
    elif not callable(server_update):
        raise ArgumentError(f"server_update must be a function that trains a model, got {type(server_update).__name__}")


def check_metric_options(function_metrics: Any, strategy_metrics: Any, is_plain_mean: bool) -> None:
    """Raise SpecError for an unknown choice, or one that would be ignored."""
    if function_metrics not in ("capped", "raw", "median"):
        raise SpecError(f"function_metrics must be 'capped', 'raw' or 'median', got {function_metrics!r}")
    if strategy_metrics not in (None, "own", "plausible", "clipped", "median"):
        choices = "'own', 'plausible', 'clipped', 'median' or None"
        raise SpecError(f"strategy_metrics must be {choices}, got {strategy_metrics!r}")
    if strategy_metrics in ("plausible", "clipped") and is_plain_mean:
        problem = f"strategy_metrics={strategy_metrics!r} needs f > 0, and the plain mean has f=0"
        raise SpecError(f"{problem}: take 'own' or 'median'")


def parse_node_ids(nodes: object) -> tuple[int, ...]:
    """Return the ids of `exclude_nodes` in order. Raises ArgumentError for anything but integers."""
    ids: list[Any] = list(nodes) if isinstance(nodes, Iterable) and not isinstance(nodes, str | bytes) else [None]
    if not all(isinstance(node, Integral) and not isinstance(node, bool) for node in ids):
        raise ArgumentError(f"exclude_nodes must be a list of node ids, such as [4711], got {nodes!r:.80}")
    return tuple(sorted(set(map(int, ids))))


def check_kept_checkpoints(keep_checkpoints: object, checkpoint: object) -> None:
    if not isinstance(keep_checkpoints, bool):
        raise ArgumentError(f"keep_checkpoints must be True or False, got {keep_checkpoints!r:.80}")
    if keep_checkpoints and checkpoint is None:
        raise SpecError('keep_checkpoints needs the folder of the run: pass checkpoint="run-1"')


def parse_patterns(name: str, patterns: object) -> tuple[str, ...]:
    """Return one shell pattern or several as a tuple. Raises ArgumentError for anything else."""
    items = tuple(patterns) if isinstance(patterns, Iterable) and not isinstance(patterns, str) else (patterns,)
    if not all(isinstance(pattern, str) for pattern in items):
        raise ArgumentError(f"{name} must be patterns of names, such as ('head.*', '0'), got {patterns!r:.80}")
    return tuple(map(str, items))
