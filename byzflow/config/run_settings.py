"""The keys that made a run's model. A finished run gives that model to no others."""

from __future__ import annotations

from pathlib import Path

from byzflow.config.config import OUTPUT_KEYS, Config, flatten_keys

SECTIONS = ("federation", "clusters", "nodes", "data", "model", "training", "aggregation", "attack")
# These say where and how fast a run trains.
LOCAL_KEYS = (
    *("federation.name", "federation.rounds", "federation.deadline", "federation.grace", "federation.patience"),
    *("federation.lockstep", "nodes.addresses", "nodes.backend", "nodes.workers", "nodes.max_restarts"),
    *("data.root", "training.device", *OUTPUT_KEYS),
)


def describe_settings(config: Config) -> dict[str, str]:
    """Return the keys that decide a run's model, as texts. A file counts by its name, since its folder may move."""
    settings = {}
    for key, value in flatten_keys(config.as_dict()):
        is_local = ".".join(key.split(".")[:2]) in LOCAL_KEYS
        if key.partition(".")[0] in SECTIONS and not is_local:
            settings[key] = repr(Path(value).name if isinstance(value, str) else value)
    return settings
