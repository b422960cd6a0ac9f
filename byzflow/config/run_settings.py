"""The keys and the data that made a run's model. A finished run gives that model to no others."""

from collections.abc import Mapping
from pathlib import Path

from byzflow.aggregation.state import hash_tensors
from byzflow.config.config import OUTPUT_KEYS, Config, is_data_path
from byzflow.config.data import Pair
from byzflow.federation.runtime.checkpoint import TOPOLOGY
from byzflow.learning.datasets import Split
from byzflow.topology.topology import fingerprint_graph_spec

SECTIONS = ("federation", "clusters", "nodes", "data", "model", "training", "aggregation", "attack")
# These say where and how fast a run trains.
LOCAL_KEYS = (
    *("federation.name", "federation.rounds", "federation.deadline", "federation.grace", "federation.patience"),
    *("federation.lockstep", "nodes.addresses", "nodes.backend", "nodes.workers", "nodes.max_restarts"),
    *("data.person", "data.split", "data.test_files"),  # a resumed run keeps these, or is refused
    *("data.root", "training.device", "federation.readmit", *OUTPUT_KEYS),
)
SPLIT_ARRAYS = ("train_x", "train_y", "test_x", "test_y", "groups", "test_groups")
DIGEST_LENGTH = 16


def describe_settings(config: Config, graph: str) -> dict[str, str]:
    """Return the keys that decide a run's model, as texts. A file counts by its name, since its folder may move."""
    tables = config.as_dict()
    settings = {TOPOLOGY: fingerprint_graph_spec(graph)}
    for section in SECTIONS:
        for name, value in tables[section].items():
            if f"{section}.{name}" not in LOCAL_KEYS:
                settings[f"{section}.{name}"] = _describe_value(value)
    settings["model.keep"] = repr(config.model.keep)
    if config.model.keep == "best":
        settings |= {f"metrics.{name}": repr(tables["metrics"][name]) for name in ("score", "every", "sites")}
    return settings


def _describe_value(value: object) -> str:
    if isinstance(value, dict):
        return repr(dict(sorted(value.items())))
    return repr(Path(value).name if isinstance(value, str) else value)


def compute_data_digest(config: Config, split: Split, holdouts: Mapping[str, Pair]) -> str:
    """Return a digest of the samples that this process has loaded. Only its own checkpoint holds it."""
    name = config.data.name
    if ":" not in name and not is_data_path(name):  # the last digits of generated samples depend on the processor
        return name
    arrays = {key: array for key in SPLIT_ARRAYS if (array := getattr(split, key)) is not None}
    for part, (x, y) in holdouts.items():
        arrays |= {f"{part} x": x, f"{part} y": y}
    return hash_tensors(arrays)[:DIGEST_LENGTH]
