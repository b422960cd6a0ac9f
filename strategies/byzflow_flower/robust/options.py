"""Checks of the options of `Robust` besides the aggregator and f, so that mistakes show before the first round."""

import math
from collections.abc import Iterable, Mapping, Sequence
from logging import getLogger
from numbers import Integral, Real
from typing import Any

from byzflow import Operator
from byzflow.errors import ArgumentError, SpecError
from byzflow_flower.robust.nodes.sizes import ReportedSizes
from byzflow_flower.robust.replies.parts import SERVER

logger = getLogger("flwr")  # Flower's own


class _DefaultText(str):
    """A default that equals its text, but can be distinguished from the same text as an argument."""


DEFAULT_BUFFERS: Any = _DefaultText("median")


def is_default(value: object) -> bool:
    """Return whether a text is a default, or a copy of one, and was not passed."""
    return isinstance(value, _DefaultText)


def list_noise_conflicts(per_layer: bool, examples_cap: Any, sizes: Any, differences: Any, buffers: Any) -> list[str]:
    """Return the options that are set, and under which noise at the server gives no privacy guarantee."""
    conflicts = {
        "per_layer": per_layer,
        "examples_cap": examples_cap is not None,
        "sizes": sizes is not None,
        "differences": bool(differences),
        "buffers='median'": buffers == "median" and not is_default(buffers),
    }
    return [name for name, is_set in conflicts.items() if is_set]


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
            raise SpecError(f"{operator} accepts no sample weights: remove examples_cap")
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


def check_outputs(strategy_metrics: Any, audit: bool, audit_paths: Any, keep_checkpoints: Any, checkpoint: Any) -> None:
    """Do the same for the options of metrics and files."""
    if strategy_metrics not in (None, "own", "median"):
        raise SpecError(
            f'strategy_metrics must be "median", "own" or None, got {strategy_metrics!r}: it sets only what '
            'aggregate_train reads, so pass "median" or remove it'
        )
    if not audit and any(path is not None for path in audit_paths):
        raise SpecError("audit_file and tensorboard_dir need the audit: remove them, or remove audit=False")
    if not isinstance(keep_checkpoints, bool):
        raise ArgumentError(f"keep_checkpoints must be True or False, got {keep_checkpoints!r:.80}")
    if keep_checkpoints and checkpoint is None:
        raise SpecError('keep_checkpoints needs the folder of the run: pass checkpoint="run-1"')


def check_contributions(has_noise: bool, audit: bool, differences: Sequence[str] | None) -> None:
    if has_noise:
        raise SpecError("contributions stores updates without the server's privacy noise: remove it, or the noise")
    if not audit:
        raise SpecError("contributions needs the weights of the audit: remove audit=False")
    if differences:
        raise SpecError(f"contributions needs whole models, got differences={differences!r:.80}: remove one of them")


def parse_node_ids(name: str, nodes: object) -> tuple[int, ...]:
    """Return the ids of the option `name` in order. Raises ArgumentError for anything but integers."""
    ids: list[Any] = list(nodes) if isinstance(nodes, Iterable) and not isinstance(nodes, str | bytes) else [None]
    if not all(isinstance(node, Integral) and not isinstance(node, bool) for node in ids):
        raise ArgumentError(f"{name} takes numeric node ids, such as [4711], got {nodes!r:.80}")
    return tuple(sorted(set(map(int, ids))))


def warn_of_hidden_names(strategy: object, reserved: Iterable[str]) -> None:
    hidden = [name for name in reserved if hasattr(strategy, name)]
    if hidden:
        names = " and ".join(hidden)
        logger.warning("Robust has its own %s: reach those of your strategy as .strategy.%s", names, hidden[0])


def parse_differences(differences: object, is_plain_mean: bool, has_noise: bool) -> tuple[str, ...] | None:
    """Return the patterns of `differences`, or None if the replies must be checked."""
    if differences is not None:
        return parse_patterns("differences", differences)
    if is_plain_mean or has_noise:  # the mean is the same for both readings; no reply may change what epsilon covers
        return ()
    return None


def parse_patterns(name: str, patterns: object) -> tuple[str, ...]:
    """Return one shell pattern or several as a tuple. Raises ArgumentError for anything else."""
    items = tuple(patterns) if isinstance(patterns, Iterable) and not isinstance(patterns, str) else (patterns,)
    if not all(isinstance(pattern, str) for pattern in items):
        raise ArgumentError(f"{name} must be patterns of names, such as ('head.*', '0'), got {patterns!r:.80}")
    return tuple(map(str, items))


def log_settings(
    rule: object, nodes: Mapping[str, Any], examples_cap: float | None, buffer_rule: str, sizes: object
) -> None:
    """Log the settings in the style of Flower's summary. `nodes` has node ids by their role."""
    examples = "ignored" if examples_cap is None else f"capped at {examples_cap:g}"
    if isinstance(sizes, ReportedSizes):
        examples = sizes.description
    buffers = "kept as sent" if buffer_rule == "server" else f"{buffer_rule} of replies"
    logger.info("\t├──> Robust aggregation: %s", rule)
    for role, ids in nodes.items():
        if ids:
            logger.info("\t│\t├── %s: %s", role, ", ".join(map(str, ids)))
    logger.info("\t│\t└── Self-reported example counts: %s. Buffers: %s", examples, buffers)
