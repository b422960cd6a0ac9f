"""Long lists of names, shortened for messages."""

import re
from collections.abc import Iterable, Mapping
from typing import Any

NODE_IN_TEXT = re.compile(r"\bnode[ -]([0-9]+)\b")


def join_names(names: Iterable[object], limit: int) -> str:
    """Return "a, b, c and 4 more": at most `limit` names, and the number of the others."""
    texts = [str(name) for name in names]
    return ", ".join(texts[:limit]) + (f" and {len(texts) - limit:,} more" if len(texts) > limit else "")


def join_versions(versions: Iterable[str]) -> str:
    """Return "0.9.0 and 0.10.0", in the order of their numbers."""
    return " and ".join(sorted(versions, key=lambda version: [int(part) for part in re.findall(r"\d+", version)]))


def insert_names(text: str, names: Mapping[int, str]) -> str:
    """Return a line of the log with a name in place of each "node ID" that has one."""
    if not names:
        return text
    return NODE_IN_TEXT.sub(lambda match: names.get(int(match[1][:30]), match[0]), text)


def node_sort_key(node: Any) -> tuple[bool, Any]:
    """Return the key that sorts nodes: numbers first, then names."""
    return isinstance(node, str), node
