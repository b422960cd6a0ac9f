"""Long lists of names, shortened for messages."""

from __future__ import annotations

import re
from collections.abc import Iterable


def join_names(names: Iterable[object], limit: int) -> str:
    """Return "a, b, c and 4 more": at most `limit` names, and the number of the others."""
    texts = [str(name) for name in names]
    return ", ".join(texts[:limit]) + (f" and {len(texts) - limit:,} more" if len(texts) > limit else "")


def join_versions(versions: Iterable[str]) -> str:
    """Return "0.9.0 and 0.10.0", in the order of their numbers."""
    return " and ".join(sorted(versions, key=lambda version: [int(part) for part in re.findall(r"\d+", version)]))
