"""The names that the server's owner gives to node ids."""

from collections.abc import Mapping
from numbers import Integral
from typing import Any

from byzflow.common.text.name_lists import NODE_IN_TEXT
from byzflow.common.text.name_lists import insert_names as insert_names
from byzflow.errors import ArgumentError, SpecError

MAX_NAME_CHARS = 60


def check_names(names: Any) -> dict[int, str]:
    """Return the names by node id. Raises ArgumentError for other types, and SpecError for an unusable name."""
    has_ids = isinstance(names, Mapping) and all(isinstance(node, Integral) for node in names)
    if not has_ids or not all(isinstance(name, str) for name in names.values()):
        raise ArgumentError(f'node_names must map node ids to texts, such as {{4711: "Leeds"}}, got {names!r:.80}')
    used: set[str] = set()
    for name in names.values():
        if not _is_printable(name):
            raise SpecError(f"a name in node_names needs 1 to {MAX_NAME_CHARS} printable characters, got {name!r:.80}")
        if name in used or NODE_IN_TEXT.fullmatch(name):
            raise SpecError(f"the name {name!r} in node_names could mean another node: give each its own name")
        used.add(name)
    return {int(node): name for node, name in names.items()}


def add_registered_names(names: dict[int, str], grid: Any) -> None:
    """Add the names from `flwr supernode register --name`. A node keeps its id if its name is unusable or taken."""
    try:
        nodes = sorted((int(node.node_id), node.name) for node in grid.get_nodes())
    except AttributeError, NotImplementedError:  # a grid of the user
        return
    listed = dict(nodes)
    owners = {name: node for node, name in names.items()}
    for node, name in nodes:
        is_free = owners.get(name) not in listed  # a site may return with a new id
        if node not in names and is_free and _is_printable(name) and not NODE_IN_TEXT.fullmatch(name):
            names.pop(owners.get(name, node), None)
            names[node] = name
            owners[name] = node


def _is_printable(name: str) -> bool:
    return bool(name.strip()) and name.isprintable() and len(name) <= MAX_NAME_CHARS
