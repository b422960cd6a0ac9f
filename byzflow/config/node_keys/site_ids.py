"""The keys that name nodes, where the data give the sites names.

The largest site is the first node, so an id means another site once a file has grown. A name does not.
"""

import json
from collections.abc import Mapping
from operator import attrgetter
from typing import Any

import torch

from byzflow.config.config import Config, replace_keys
from byzflow.config.data import load_with_holdouts
from byzflow.config.node_keys.attack_names import list_data_nodes
from byzflow.config.typed_file import prefix_errors
from byzflow.errors import SpecError, suggest_names
from byzflow.learning.datasets import Split
from byzflow.learning.description.schema import Description
from byzflow.learning.description.site_tables import MAX_SITES
from byzflow.learning.partitions import OWN, partition_by_groups

VETTING_KEYS = ("federation.trusted_nodes", "federation.exclude_nodes", "federation.readmit")
NODE_KEYS = (*VETTING_KEYS, "nodes.roles", "nodes.sizes")
"""The keys that decide how much a site counts. Each has a list of nodes, or a table by node."""
SITES = "the sites of the nodes"
"""The setting of a checkpoint that has the result of `name_sites`, as JSON."""
Sites = Mapping[int, str]


def name_sites(config: Config, split: Split) -> dict[int, str]:
    """Return the name by which keys refer to each node with data; nothing unless the data name their sites."""
    parts = _name_parts(config, split)
    shards = {node: config.data.shards.get(node, index) for index, node in enumerate(list_data_nodes(config))}
    return {node: parts[part] for node, part in shards.items() if isinstance(part, int) and part in parts}


def _name_parts(config: Config, split: Split) -> dict[int, str]:
    """Return the sites in each part of the data. A number is called "site 3", since the key 3 of a table is an id."""
    count = len(list_data_nodes(config))
    if split.groups is None or not 0 < count <= len(split.group_names) <= MAX_SITES:
        return {}
    names = {}
    with prefix_errors("data.partition"):
        for index, rows in enumerate(partition_by_groups(split.groups, count)):
            name = "+".join(split.group_names[group] for group in torch.unique(split.groups[rows]).tolist())
            names[index] = f"site {name}" if name.isdecimal() else name
    return names


def read_stored_sites(settings: Mapping[str, str]) -> dict[int, str]:
    return {int(node): name for node, name in json.loads(settings.get(SITES, "{}")).items()}


def resolve_site_names(config: Config, description: Description | None, stored: Sites) -> Config:
    """Return the configuration with an id for each name of a site. Only names, or `stored` sites, load the data.

    The nodes of a resumed run keep their `stored` sites, to which all that the aggregator remembers belongs.
    """
    entries = [entry for key in NODE_KEYS for entry in _read_nodes(config, key)]
    if not stored and not any(isinstance(entry, str) for entry in (*entries, *config.data.shards.values())):
        return config
    with prefix_errors("attack.name"):
        data_nodes = list_data_nodes(config)
    names = {node: f"node-{node}" for node in range(config.nodes.count)}
    names |= {node: address.name for node, address in config.nodes.addresses.items() if address.name}
    parts: Sites = {}
    if config.data.partition != OWN:
        split = load_with_holdouts(config, description)[0]
        parts = _name_parts(config, split)
    shards: Mapping[int, int | str] = config.data.shards
    if not shards and [*stored] == data_nodes and {*stored.values()} == {*parts.values()}:
        shards = stored
    indices = {node: _find_id("data.shards", part, parts) for node, part in shards.items()}
    config = replace_keys(config, "data", shards=indices)
    if parts:
        names = name_sites(config, split)
    for key in NODE_KEYS:
        nodes = _read_nodes(config, key)
        if any(isinstance(entry, str) for entry in nodes):
            table, name = key.split(".")
            config = replace_keys(config, table, **{name: _replace_names(key, nodes, names)})
    return config


def _read_nodes(config: Config, key: str) -> tuple[Any, ...] | dict[Any, Any]:
    """Return the list or the table of a key; nothing for a value that is the same for all nodes."""
    value = attrgetter(key)(config)
    if isinstance(value, dict):  # beside names, its ids are texts
        return {int(node) if str(node).isdecimal() else node: setting for node, setting in value.items()}
    if not isinstance(value, tuple):
        return ()
    return dict(enumerate(value)) if key == "nodes.sizes" else value


def _replace_names(key: str, nodes: tuple[Any, ...] | dict[Any, Any], names: Sites) -> tuple[int, ...] | dict[int, Any]:
    ids = tuple(_find_id(key, entry, names) for entry in nodes)
    if not isinstance(nodes, dict):
        return ids
    if len(set(ids)) < len(ids):
        raise SpecError(f"{key}: has a node by its id and by its name: remove the id")
    return dict(zip(ids, nodes.values(), strict=True))


def _find_id(key: str, entry: int | str, names: Sites) -> int:
    if isinstance(entry, int):
        return entry
    name = f"site {entry}" if entry.isdecimal() else entry
    ids = [node for node, own in names.items() if own == name]
    if len(ids) != 1:
        problem = f"{len(ids)} nodes have" if ids else "no node has"
        raise SpecError(f"{key}: {problem} the site {entry!r}; {suggest_names(name, {*names.values()} - {name})}")
    return ids[0]


def refuse_moving_ids(written: Config, resolved: Config, split: Split, stored: Sites | None = None) -> None:
    """Raise SpecError, with the lines to paste, if the `written` keys have an id where they could have a name.

    The ids of a resumed run with other data mean its `stored` sites, which an older checkpoint lacks.
    """
    sites, parts = name_sites(resolved, split), _name_parts(resolved, split)
    if stored is not None:
        sites = {node: stored.get(node, f"<the site of node {node} in the earlier rounds>") for node in sites}
    moving = {node: site for node, site in sites.items() if not isinstance(written.data.shards.get(node), str)}
    has_own_nodes = len(parts) == len(split.group_names)  # a mix of small clients is no site to size, or to give a role
    values = {key: _read_nodes(written, key) for key in (NODE_KEYS if has_own_nodes else VETTING_KEYS)}
    lines = [format_site_key(key, nodes, moving) for key, nodes in values.items() if moving.keys() & nodes]
    if lines:
        raise SpecError(
            "nodes are numbered by the sizes of their sites, so an id means another site once a file has grown: check "
            f"that you mean these sites, and set {', and '.join(lines)}"
        )


def format_site_key(key: str, nodes: Any, sites: Sites) -> str:
    """Return the line of TOML that sets a key to a list of nodes, or a table by node, with the names of `sites`."""

    def quote(value: Any) -> str:
        return repr(value) if isinstance(value, float) else json.dumps(value, ensure_ascii=False)  # JSON has no inf

    if not isinstance(nodes, Mapping):
        return f"{key} = {quote([sites.get(node, node) for node in nodes])}"
    pairs = (f"{quote(sites.get(node, node))} = {quote(value)}" for node, value in nodes.items())
    return f"{key} = {{{', '.join(pairs)}}}"
