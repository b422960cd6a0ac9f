"""Translation of ByzPy's file for a remote parameter server, or for peers, to byzflow's keys.

It adds only `aggregation.f`, the `name` and `keys` of each certificate, and some sections of byzflow.
"""

from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Annotated, Any, Literal

import msgspec
from msgspec import Meta

from byzflow.config.typed_file import convert_to_struct, make_key_error, prefix_errors
from byzflow.errors import DataError, SpecError
from byzflow_compat.red import red_config

BYZFLOW_SECTIONS = ("federation", "data", "model", "attack", "metrics")
"""Sections of byzflow that such a file may also have."""
PATIENCE_S = 300.0
Count = Annotated[int, Meta(ge=1)]
Index = Annotated[int, Meta(ge=0)]
Port = Annotated[int, Meta(ge=1, le=65535)]


class Training(msgspec.Struct, frozen=True):
    rounds: Index = 50
    batch_size: Count = 64
    learning_rate: Annotated[float, Meta(gt=0)] = 0.05
    momentum: Annotated[float, Meta(ge=0, lt=1)] = 0.9


class Aggregation(msgspec.Struct, frozen=True):
    method: str = "coordinate_wise_median"
    krum_f: Index | None = None
    krum_q: Count | None = None
    f: Index | None = None


class Server(msgspec.Struct, frozen=True):
    """The server of a star."""

    host: str
    port: Port = 9000
    bind_host: str = "0.0.0.0"
    name: str = ""
    keys: str | None = None


class Member(msgspec.Struct, frozen=True):
    """A worker, or a peer."""

    id: Index
    host: str | None = None
    port: Port | None = None
    type: Literal["honest", "byzantine"] = "honest"
    data_shard: Index | None = None
    attack_scale: float = -1.0
    bind_host: str = "0.0.0.0"
    name: str = ""
    keys: str | None = None


class NodesFile(msgspec.Struct, frozen=True):
    training: Training = Training()
    aggregation: Aggregation = Aggregation()
    server: Server | None = None
    workers: tuple[Member, ...] = ()
    nodes: tuple[Member, ...] = ()


def recognises(data: Mapping[str, Any]) -> bool:
    """Return whether a file lists its nodes as ByzPy's files do."""
    return ("workers" in data or isinstance(data.get("nodes"), list)) and not red_config.recognises(data)


def translate(data: Mapping[str, Any], path: str | Path, note: Callable[[str], None]) -> dict[str, Any]:
    """Return the same run in byzflow's keys.

    `note` is called for keys without an effect. Raises SpecError, with line and key, for values that are not valid.
    """
    sections = {key: dict(data[key]) for key in BYZFLOW_SECTIONS if isinstance(data.get(key), Mapping)}
    file = convert_to_struct({key: value for key, value in data.items() if key not in sections}, NodesFile, Path(path))
    group = "workers" if file.workers else "nodes"
    members = file.workers or file.nodes
    _check_members(file, group, members, path, note)
    config = _translate_training(file, group, members)
    with prefix_errors(f"{path}: aggregation"):
        config["aggregation"] = _translate_aggregation(file.aggregation, len(members), note)
    if group == "workers":
        _warn_of_too_many_attackers(config, note)
    if file.server is not None:
        config["server"] = msgspec.to_builtins(file.server)
    if group == "nodes" or any(node.name or node.keys for node in members):
        names = ("host", "port", "bind_host", "name", "keys") if group == "nodes" else ("name", "keys")
        config["nodes"]["addresses"] = {node.id: {name: getattr(node, name) for name in names} for node in members}
    for section, values in sections.items():
        config[section] = config.get(section, {}) | values
    if "name" not in config["model"]:
        note("the file names no model, and ByzPy's SmallCNN is not built in: for it, set model.name to module:attr")
    return config


def _check_members(
    file: NodesFile, group: str, members: tuple[Member, ...], path: str | Path, note: Callable[[str], None]
) -> None:
    if group == "workers" and file.server is None:
        raise SpecError(f"{path}: workers need a server: write its host below server:")
    for index, member in enumerate(members):
        if member.id != index:
            raise make_key_error(Path(path), [group, index, "id"], f"ids are 0, 1, ... in this order, got {member.id}")
    if group == "workers":
        for key in ("host", "port", "bind_host"):
            if any(getattr(node, key) not in (None, "0.0.0.0") for node in members):
                note(f"workers[].{key} is for your information: workers only dial the server")


def _translate_training(file: NodesFile, group: str, members: tuple[Member, ...]) -> dict[str, Any]:
    byzantine = [node.id for node in members if node.type == "byzantine"]
    training, count = file.training, len(members)
    topology, exchange = ("star", "gradients") if group == "workers" else ("mesh", "")
    shards = {node.id: node.data_shard % count for node in members if node.data_shard is not None}
    attacks = {node.id: f"ipm(tau={-node.attack_scale})" for node in members}
    return {
        "federation": {"topology": topology, "exchange": exchange, "rounds": training.rounds, "patience": PATIENCE_S},
        "nodes": {"count": count, "byzantine": byzantine},
        "training": {"lr": training.learning_rate, "momentum": training.momentum, "batch_size": training.batch_size},
        "data": {"shards": shards},
        "model": {},
        "attack": {"name": attacks, "knowledge": "own"},
    }


def _warn_of_too_many_attackers(config: Mapping[str, Any], note: Callable[[str], None]) -> None:
    count, byzantine = config["nodes"]["count"], config["nodes"]["byzantine"]
    f = config["aggregation"].get("f", (count - 1) // 2)
    if len(byzantine) > f and "mean" not in config["aggregation"]["aggregator"].split():
        attackers = f"{len(byzantine)} of the {count} workers are byzantine"
        needed = f"use {2 * len(byzantine) + 1} workers or more, and aggregation.f = {len(byzantine)}"
        note(f"warning: {attackers}, and {config['aggregation']['aggregator']} withstands {f}: {needed}")


def choose_default_data(root: str | Path) -> list[str]:
    """Return the settings for MNIST if it is in this folder, or else for synthetic data, as ByzPy does."""
    from byzflow.learning import datasets

    try:
        datasets.load("mnist", root)
    except DataError:
        return ["data.name=synthetic", "model.name=mlp"]
    return ["data.name=mnist", "model.name=cnn"]


def _translate_aggregation(section: Aggregation, n: int, note: Callable[[str], None]) -> dict[str, Any]:
    """Return the aggregation settings. ByzPy's Krum counts neighbours differently and accepts fewer vectors."""
    from byzflow.registry.spec import parse_aggregator  # imports torch, which other files do not need

    declared = section.f if section.krum_f is None else section.krum_f
    f = (1 if n > 2 else 0) if declared is None else declared
    krum = section.method.replace("-", "_") in ("krum", "multi_krum", "mkrum")
    if not krum and (section.krum_f, section.krum_q) != (None, None):
        note(f"aggregation.krum_f and krum_q are for krum and multi_krum, not for {section.method}")
    spec = section.method
    if krum and section.krum_q not in (None, n - f):
        spec += f"(m={section.krum_q})"
    rule = parse_aggregator(spec, f, preset="byzpy" if krum else None)
    rule.check(n)
    if krum and n < 2 * f + 3:
        note(f"warning: {n} vectors are fewer than 2f + 3 = {2 * f + 3}: Krum's guarantee does not hold here")
    return {"aggregator": str(rule)} | ({} if rule.made_for is None else {"f": f})
