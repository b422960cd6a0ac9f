"""Translation of ByzPy's file for a remote parameter server, or for peers, to byzflow's keys.

The keys that ByzPy does not have come from earlier releases of byzflow, whose `byzflow node` read such files.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Annotated, Any, Literal

import msgspec
from msgspec import Meta

from byzflow.config.typed_file import at, fault, typed
from byzflow.errors import DataError, SpecError
from byzflow_compat.red import red_config

OURS = ("federation", "data", "model", "attack", "metrics")
"""Sections of byzflow that such a file may also have."""
Count = Annotated[int, Meta(ge=1)]
Index = Annotated[int, Meta(ge=0)]
Port = Annotated[int, Meta(ge=1, le=65535)]


class Training(msgspec.Struct, frozen=True):
    """Training settings of all nodes."""

    rounds: Index = 50
    batch_size: Count = 64
    learning_rate: Annotated[float, Meta(gt=0)] = 0.05
    momentum: Annotated[float, Meta(ge=0, lt=1)] = 0.9
    seed: Index | None = None
    dataset: str | None = None
    model: str | None = None
    partition: str | None = None
    quorum: Count | None = None
    deadline: float | None = None
    patience: float = 300.0
    evaluate_every: Index | None = None


class Aggregation(msgspec.Struct, frozen=True):
    """The aggregator."""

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
    attack: str | None = None
    name: str = ""
    keys: str | None = None


class Saved(msgspec.Struct, frozen=True):
    """The checkpoint of the server."""

    path: str
    every: Count = 1
    resume: bool = True


class NodesFile(msgspec.Struct, frozen=True):
    """The whole file."""

    training: Training = Training()
    aggregation: Aggregation = Aggregation()
    server: Server | None = None
    workers: tuple[Member, ...] = ()
    nodes: tuple[Member, ...] = ()
    run: str | None = None
    topology: str = "mesh"
    checkpoint: Saved | None = None


def recognises(data: Mapping[str, Any]) -> bool:
    """Return whether a file lists its nodes as ByzPy's files do."""
    return ("workers" in data or isinstance(data.get("nodes"), list)) and not red_config.recognises(data)


def translate(data: Mapping[str, Any], path: str | Path, note: Callable[[str], None]) -> dict[str, Any]:
    """Return the same run in byzflow's keys.

    `note` is called for keys without an effect. Raises SpecError, with line and key, for values that are not valid.
    """
    own = {key: dict(value) for key, value in data.items() if key in OURS and isinstance(value, Mapping)}
    if isinstance(data.get("metrics"), str):
        own["metrics"] = {"file": data["metrics"]}
    file = typed({key: value for key, value in data.items() if key not in OURS}, NodesFile, Path(path))
    group = "workers" if file.workers else "nodes"
    members = file.workers or file.nodes
    if group == "workers" and file.server is None:
        raise SpecError(f"{path}: workers need a server: write its host below server:")
    for place, member in enumerate(members):
        if member.id != place:
            raise fault(Path(path), [group, place, "id"], f"ids are 0, 1, ... in this order, got {member.id}")
    for key in ("host", "port", "bind_host") if group == "workers" else ():
        if any(getattr(each, key) not in (None, "0.0.0.0") for each in members):
            note(f"workers[].{key} is for your information: workers only dial the server")
    byzantine = [each.id for each in members if each.type == "byzantine"]
    training, count = file.training, len(members)
    found: dict[str, Any] = {
        "federation": {
            "topology": "star" if group == "workers" else file.topology,
            "exchange": "gradients" if group == "workers" else "",
            "rounds": training.rounds,
            "patience": training.patience,
            **_given(name=file.run, seed=training.seed, quorum=training.quorum, deadline=training.deadline),
        },
        "nodes": {"count": count, "byzantine": byzantine},
        "training": {
            "lr": training.learning_rate,
            "momentum": training.momentum,
            "batch_size": training.batch_size,
        },
        "data": {
            "shards": {each.id: each.data_shard % count for each in members if each.data_shard is not None},
            **_given(name=training.dataset, partition=training.partition),
        },
        "model": _given(name=training.model),
        "metrics": _given(every=training.evaluate_every),
        "attack": {
            "name": {each.id: each.attack or f"ipm(tau={-each.attack_scale})" for each in members},
            "knowledge": "own",
        },
    }
    with at(f"{path}: aggregation"):
        found["aggregation"] = _aggregation(file.aggregation, count, note)
    if file.server is not None:
        found["server"] = msgspec.to_builtins(file.server)
    if group == "nodes" or any(each.name or each.keys for each in members):
        names = ("host", "port", "bind_host", "name", "keys") if group == "nodes" else ("name", "keys")
        found["nodes"]["addresses"] = {each.id: {name: getattr(each, name) for name in names} for each in members}
    if file.checkpoint is not None:
        found["federation"] |= {
            "checkpoint": file.checkpoint.path,
            "checkpoint_every": file.checkpoint.every,
            "resume": file.checkpoint.resume,
        }
    for section, values in own.items():
        found[section] = found.get(section, {}) | values
    return found


def _given(**values: Any) -> dict[str, Any]:
    """Return the values that are not None."""
    return {name: value for name, value in values.items() if value is not None}


def default_data(root: str | Path) -> list[str]:
    """Return the settings for MNIST if it is in this folder, or else for synthetic data, as ByzPy does."""
    from byzflow.learning import datasets

    try:
        datasets.load("mnist", root)
    except DataError:
        return ["data.name=synthetic", "model.name=mlp"]
    return ["data.name=mnist", "model.name=cnn"]


def _aggregation(given: Aggregation, n: int, note: Callable[[str], None]) -> dict[str, Any]:
    """Return the aggregation settings. ByzPy's Krum counts neighbours differently and accepts fewer vectors."""
    from byzflow.registry.spec import parse_rule  # imports torch, which other files do not need

    declared = given.f if given.krum_f is None else given.krum_f
    f = (1 if n > 2 else 0) if declared is None else declared
    krum = given.method.replace("-", "_") in ("krum", "multi_krum", "mkrum")
    if not krum and (given.krum_f, given.krum_q) != (None, None):
        note(f"aggregation.krum_f and krum_q are for krum and multi_krum, not for {given.method}")
    spec = given.method
    if krum and given.krum_q not in (None, n - f):
        spec += f"(m={given.krum_q})"
    rule = parse_rule(spec, f, preset="byzpy" if krum else None)
    rule.check(n)
    if krum and n < 2 * f + 3:
        note(f"warning: {n} vectors are fewer than 2f + 3 = {2 * f + 3}: what is proven of Krum does not hold here")
    return {"aggregator": str(rule)} | ({} if rule.made_for is None else {"f": f})
