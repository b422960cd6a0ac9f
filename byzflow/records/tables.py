"""The tables by node that last from round to round, such as the suspects. A large run stores only their changes.

Otherwise each round would repeat the reasons against all absent members, in the audit's file and in memory.
"""

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any

TABLES = ("suspects", "unusual", "exclusions", "excluded", "names", "client_ids", "node_ids")
"""Their names in a line of an audit, in a `RoundAudit`, and in a `Round`."""
WHOLE_LINE, SHORTENED_LINE = 2, 3
"""The format of a line, in both `formats.AUDIT` and `formats.ROUNDS`."""
REMOVED = "removed"
"""The key of a shortened line, with the nodes that have left each table."""
MAX_REPEATED_NODES = 50
Line = Mapping[str, Any]


class SharedTable(Mapping[Any, Any]):
    """An earlier table with changes, in which None removes a node. Both tables share their older parts.

    Each part is over twice as large as the newer one before it, so there are few, and an entry is rarely copied.
    """

    def __init__(self, before: Mapping[Any, Any], changes: Mapping[Any, Any]) -> None:
        parts = list(before._parts) if isinstance(before, SharedTable) else [before]
        newest = dict(changes)
        self._size = len(before) + sum((value is not None) - (node in before) for node, value in newest.items())
        while parts and len(parts[0]) <= 2 * len(newest):
            newest = {**parts.pop(0), **newest}
        self._parts: Sequence[Mapping[Any, Any]] = [newest, *parts] if newest else parts

    @classmethod
    def from_parts(cls, parts: Sequence[Mapping[Any, Any]], size: int) -> SharedTable:
        table = cls({}, {})
        table._parts = parts
        table._size = size
        return table

    def get_parts(self) -> tuple[Sequence[Mapping[Any, Any]], int]:
        return self._parts, self._size

    def __getitem__(self, node: Any) -> Any:
        value = next((part[node] for part in self._parts if node in part), None)
        if value is None:
            raise KeyError(node)
        return value

    def __iter__(self) -> Iterator[Any]:
        return iter(self._merge_parts())

    def __len__(self) -> int:
        return self._size

    def __repr__(self) -> str:
        return repr(self._merge_parts())

    def items(self) -> Any:
        return self._merge_parts().items()

    def _merge_parts(self) -> dict[Any, Any]:
        table: dict[Any, Any] = {}
        for part in reversed(self._parts):
            table.update(part)
        return {node: value for node, value in table.items() if value is not None}


def share_tables[Fields: Any](before: Fields | None, record: Fields) -> Fields:
    """Return the record of a round with large tables that share their memory with those of the round before."""
    shared = {}
    for name, table in _select_tables(vars(record)).items():
        if before is not None and len(table) > MAX_REPEATED_NODES:
            earlier = getattr(before, name, None) or {}
            shared[name] = SharedTable(earlier, _find_changes(earlier, table))
    return replace(record, **shared) if shared else record


def shorten_line(before: Line, line: Line, present: Collection[Any]) -> dict[str, Any]:
    """Return a line of an audit with its format. If it names many absent nodes, it omits what `before` says of them."""
    tables = _select_tables(line)
    absent = set().union(*tables.values()).difference(present)
    if not before or len(absent) <= MAX_REPEATED_NODES:
        return {"format": WHOLE_LINE, **line}
    shortened: dict[str, Any] = {"format": SHORTENED_LINE, **line, REMOVED: {}}
    for name in {**_select_tables(before), **tables}:
        table = tables.get(name, {})
        changes = _find_changes(before.get(name) or {}, table)
        shortened[REMOVED][name] = [str(node) for node in changes if node not in table]
        if name in tables:
            shortened[name] = {node: value for node, value in table.items() if node in changes or node not in absent}
    return shortened


def restore_line(before: Line, line: Line) -> Line:
    """Return the whole line that `shorten_line` got, from their JSON. `before` is the last whole line of training."""
    restored = dict(line)
    for name, removed in restored.pop(REMOVED, {}).items():
        table = {**(before.get(name) or {}), **(line.get(name) or {})}
        for node in removed:
            table.pop(node, None)
        restored[name] = table or line.get(name, {})
    return restored


def _select_tables(record: Line) -> dict[str, Mapping[Any, Any]]:
    return {name: record[name] for name in TABLES if isinstance(record.get(name), Mapping)}


def _find_changes(before: Mapping[Any, Any], after: Mapping[Any, Any]) -> dict[Any, Any]:
    earlier = dict(before.items())
    changes = {node: value for node, value in after.items() if earlier.pop(node, None) != value}
    return changes | dict.fromkeys(earlier)
