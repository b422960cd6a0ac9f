"""Long lists of names, shortened for messages."""

from __future__ import annotations

from collections.abc import Iterable


def join_names(names: Iterable[object], limit: int) -> str:
    """Return "a, b, c and 4 more": at most `limit` names, and the number of the others."""
    texts = [str(name) for name in names]
    return ", ".join(texts[:limit]) + (f" and {len(texts) - limit:,} more" if len(texts) > limit else "")
