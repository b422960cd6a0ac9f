"""The id of a run: a digest of all settings that can change its figures. Each release gives a run the same id.

A setting counts if it differs from its first default, see `byzflow.parameters.first_defaults`:

* A new key, or a new parameter of an operator, counts only if it is set. Its default must keep the earlier behaviour.
* A changed default gives another id. A file that names the old value has the id of the stored runs.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from functools import cache
from importlib.metadata import entry_points
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING, Any

import msgspec

from byzflow.config.config import Config, names_data
from byzflow.errors import SpecError
from byzflow.parameters import first_defaults
from byzflow.topology.topology import content as graph_content

if TYPE_CHECKING:
    from byzflow.operators import Operator

SAME_FIGURES = {
    "federation": ("name", "patience", "checkpoint", "checkpoint_every", "resume", "ledger"),
    "nodes": ("honest", "backend", "workers", "max_restarts", "addresses"),  # `count` says how many are honest
    "data": ("root",),
    "model": ("file", "keep"),
    "metrics": ("file", "monitors", "audit", "digests", "sites"),
    "server": None,
}
"""Keys that change no figure; None for a whole table."""


def ids(config: Config) -> tuple[str, ...]:
    """Return the id of a run, and after it the ids under which earlier releases stored the same run.

    Raises SpecError if the aggregator or the attack is invalid.
    """
    return tuple(dict.fromkeys(digest(each) for each in _understood(config)))


def digest(settings: Mapping[str, Any]) -> str:
    """Return the SHA-256 of plain data."""
    return hashlib.sha256(json.dumps(settings, sort_keys=True).encode()).hexdigest()


def told(config: Config) -> dict[str, Any]:
    """Return a configuration for a database: as it is written, and under "understood" that of which the id is made.

    There the aggregator and the attack are those that byzflow takes if the file names none.
    """
    return content(config) | {"understood": next(_understood(config))}


def _understood(config: Config) -> Iterator[dict[str, Any]]:
    """Yield the settings that count, for each of the ids."""
    from byzflow.config import schemas

    given, graph = config.federation, "star"
    if given.schema and not given.topology:
        with suppress(SpecError):  # of a schema that `byzflow sweep` cannot train, as `Plan.check` tells
            graph = schemas.graph(config)
    if graph == "star":
        found = _over(config, given.topology or graph, graph_content(given.topology))
        yield from _by_exchange(found, config) if {given.topology, given.schema} <= {"", "star"} else [found]
        return
    yield _over(config, graph, graph)
    with suppress(SpecError):  # 7c9663f took the aggregator of a star here
        yield _over(config, "star", "")


def _by_exchange(found: dict[str, Any], config: Config) -> Iterator[dict[str, Any]]:
    """Yield the settings of a star, see `first_exchange`.

    A run with today's default counts as one that names it. One that names the earlier default has the id of runs that
    had it unnamed, too.
    """
    first, named = first_exchange(config), config.federation.exchange
    table = {key: value for key, value in found.get("federation", {}).items() if key != "exchange"}
    yield found if named or not first else found | {"federation": table | {"exchange": "updates"}}
    if named and named == first:
        yield found | {"federation": table}


def first_exchange(config: Config) -> str:
    """Return the exchange that release 7c9663f took for this star if none was named; "" if it is today's default.

    It depended on the aggregator, so that a sweep trained the mean less than the others.
    """
    from byzflow.config.resolved import Resolved

    if not config.nodes.byzantine or config.training.worker_momentum:
        return ""
    unnamed = msgspec.structs.replace(config, federation=msgspec.structs.replace(config.federation, exchange=""))
    resolved = Resolved(unnamed, "star")
    return "gradients" if resolved.exchange == "updates" and not resolved.protects_or_steps else ""


def _over(config: Config, graph: str, told: str) -> dict[str, Any]:
    """Return the settings that count over this graph, which the result calls `told`."""
    from byzflow.config.learners import TRAINING
    from byzflow.config.resolved import Resolved
    from byzflow.registry.plugins import GROUP, installed
    from byzflow.registry.spec import parse_attack, parse_rule, stored

    found, attack, between = content(config), config.attack.name, config.clusters.between
    operators = list(Resolved(config, graph).aggregator.parts)
    found["federation"]["topology"] = told
    found["aggregation"]["aggregator"] = " | ".join(map(stored, operators))
    own = graph != "star" and config.attack.knowledge == "omniscient"
    if isinstance(attack, dict):
        known = {name: _as_first(name, parse_attack(name, own=own)) for name in {*attack.values()} - TRAINING}
        found["attack"]["name"] = {node: known.get(name, name) for node, name in attack.items()}
    elif attack not in TRAINING:
        operators.append(parse_attack(attack, own=own))
        found["attack"]["name"] = stored(operators[-1])
    if graph == "cluster":
        found["clusters"]["between"] = _as_first(between, parse_rule(between))
    first, now = first_defaults()["keys"], type(config)().as_dict()
    for section, table in found.items():
        usual = now[section] | first.get(section, {})
        found[section] = {key: value for key, value in table.items() if _plain(value) != _plain(usual[key])}
    found = {section: table for section, table in found.items() if table}
    if names_data(config.data.name):
        found["data"]["name"] = data_content(config.data.name)
    if config.data.description is not None:
        found["data"]["description"] = _description_content(config.data.description)
    for key, name in (("code", config.model.name), ("data code", config.data.name)):
        if ":" in name:
            found[key] = code_of(name.partition(":")[0])
    others = {type(each).__module__ for each in operators if installed().find(each.name).package != GROUP}
    if others:
        found["plugins"] = sorted(map(code_of, others))
    return found


def content(config: Config) -> dict[str, Any]:
    """Return the configuration as plain data, without keys that change no figure."""
    found = config.as_dict()
    for section, names in SAME_FIGURES.items():
        if names is None:
            del found[section]
        else:
            for name in names:
                del found[section][name]
    return found


def asked(config: Config) -> str:
    """Return a digest of a configuration as it is written, and of all code and files that give it its meaning.

    It says whether an id that was found earlier still holds. Unlike `ids` it needs no torch.
    """
    own = [code_of(name.partition(":")[0]) for name in (config.model.name, config.data.name) if ":" in name]
    own += [data_content(config.data.name)] if names_data(config.data.name) else []
    own += [] if config.data.description is None else [_description_content(config.data.description)]
    return digest({"settings": content(config), "files": [graph_content(config.federation.topology), *own, _readers()]})


def _description_content(name: str) -> str:
    if not Path(name).is_file():
        raise SpecError(f"data.description: there is no file {name}: write it with `byzflow describe`")
    return data_content(name)


@cache
def data_content(name: str) -> str:
    """Return a digest of a file or a folder, so that data that change are other data. Images count by name and size."""
    from byzflow.learning.readers.image_folders import ENDINGS

    path, known = Path(name), hashlib.sha256()
    if path.is_dir():
        for each in sorted(each for each in path.rglob("*") if each.is_file()):
            mark = each.stat().st_size if each.suffix.lower() in ENDINGS else data_content(str(each))
            known.update(f"{each.relative_to(path).as_posix()} {mark}\n".encode())
        return known.hexdigest()
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()


@cache
def code_of(module: str) -> str:
    """Return the SHA-256 of a module's source and, in a package, of its neighbours in the folder; "" if it has none."""
    try:
        found = find_spec(module)
    except ModuleNotFoundError:  # of the package around it
        return ""
    source = None if found is None or found.origin is None else Path(found.origin)
    if found is None or source is None or not source.is_file():
        return ""
    return _of_files(sorted(source.parent.glob("*.py")) if found.parent else [source])


@cache
def _readers() -> str:
    """Return the SHA-256 of the source of byzflow and its plugins."""
    specs = map(find_spec, ["byzflow", *sorted({point.module for point in entry_points(group="byzflow")})])
    files: list[Path] = []
    for spec in specs:
        folders = [] if spec is None else list(map(Path, spec.submodule_search_locations or ()))
        files += [file for folder in folders for file in sorted(folder.rglob("*.py"))]
        if not folders and spec is not None and spec.origin is not None:
            files.append(Path(spec.origin))
    return _of_files(file for file in files if file.is_file())


def _of_files(files: Iterable[Path]) -> str:
    return hashlib.sha256(b"\0".join(each.read_bytes() for each in files)).hexdigest()


def _as_first(spec: str, operator: Operator) -> str:
    """Return a spec as it is written, unless a default has changed since the first release."""
    from byzflow.registry.spec import stored

    return spec if stored(operator) == str(operator) else stored(operator)


def _plain(value: Any) -> Any:
    """Return a value as JSON has it, for first defaults come from there."""
    return list(value) if isinstance(value, tuple) else value
