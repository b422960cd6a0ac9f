"""Keys and defaults of configuration files in earlier releases."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from byzflow.errors import SpecError

OLD_KEYS = {
    "defence.rule": "aggregation.aggregator",
    "defence.f": "aggregation.f",
    "defence.sample_weights": "aggregation.sample_weights",
}
"""Old key of a configuration file -> new key."""


def translate_old_keys(
    data: Mapping[str, Any], source: str, note: Callable[[str], None]
) -> tuple[dict[str, Any], bool]:
    """Return the data of a configuration file in today's keys, and whether it had an old one.

    Raises SpecError for a file with the old and the new section.
    """
    if "defence" not in data:
        return dict(data), False
    if "aggregation" in data:
        raise SpecError(f"{source}: [defence] is the old name of [aggregation]: keep one of them")
    note("[defence] is deprecated since byzflow 0.1.0, and this file keeps its old defaults: write [aggregation]")
    new = {key: value for key, value in data.items() if key != "defence"}
    section = data["defence"]
    if isinstance(section, Mapping):  # another type is refused when the keys are checked
        section = {OLD_KEYS.get(f"defence.{key}", f".{key}").partition(".")[2]: value for key, value in section.items()}
    return new | {"aggregation": section}, True


def set_old_defaults(data: dict[str, Any]) -> None:
    """Write the defaults that a file with [defence] had into its data, where it has no other value."""
    for section in ("aggregation", "federation", "training"):
        if not isinstance(data.setdefault(section, {}), dict):
            return
    training, federation = data["training"], data["federation"]
    data["aggregation"].setdefault("aggregator", "nnm | trimmed_mean")
    training.setdefault("momentum", 0.9)
    if "local_epochs" not in training:
        training.setdefault("local_steps", 1)
    is_star = {federation.get(key, "star") for key in ("schema", "topology")} <= {"star", ""}
    if is_star and not federation.get("exchange"):
        one_gradient = {"local_steps": 1, "prox_mu": 0, "weight_decay": 0, "server_lr": 1, "server_momentum": 0}
        has_local_steps = "local_epochs" in training or any(
            training.get(key, value) != value for key, value in one_gradient.items()
        )
        federation["exchange"] = "updates" if has_local_steps else "gradients"
