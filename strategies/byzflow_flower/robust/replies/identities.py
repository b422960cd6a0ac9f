"""What clients report of themselves, by which an app's author can find a node. Nothing but the reports reads it."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterable, Mapping
from typing import Any

from flwr.app import ConfigRecord, Message, MetricRecord

from byzflow.verdicts.participants import format_examples
from byzflow_flower.arrays.records import select_records
from byzflow_flower.robust.replies.claims import as_float

OWNERS = "client|site|partition|node|host|hospital|clinic|center|centre|device|user|worker|silo|shard"
IDENTITY_KEY = re.compile(rf"(?ai)({OWNERS})([-_ ]?(id|name|index|idx|number))?|[cp]?id|name")
MAX_CLAIM_CHARS = 40


def read_identities(replies: Iterable[Message], weighted_by: str) -> tuple[dict[int, str], dict[int, str]]:
    """Return each node's name or partition, under the key that tells most nodes apart, and its number of examples."""
    by_key = defaultdict[str, dict[int, str]](dict)
    examples = {}
    for reply in filter(Message.has_content, replies):
        node = reply.metadata.src_node_id
        records: list[Mapping[str, object]] = [*select_records(reply.content, MetricRecord).values()]
        records += select_records(reply.content, ConfigRecord).values()
        for record in records:
            for key, value in record.items():
                if key == weighted_by and isinstance(value, int | float):
                    examples[node] = format_examples(as_float(value))
                elif IDENTITY_KEY.fullmatch(key) and (text := _format_value(value)):
                    by_key[key][node] = f"{key}={text}"
    counts = {key: len(set(claims.values())) for key, claims in sorted(by_key.items())}
    best = max(counts, key=counts.__getitem__, default="")
    return by_key[best] if counts.get(best, 0) > 1 else {}, examples


def omit_identities(metrics: Mapping[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in metrics.items() if not IDENTITY_KEY.fullmatch(name)}


def _format_value(value: object) -> str:
    """Return a quoted text, or a short number. A long one is Flower's random id, which tells the author nothing."""
    if isinstance(value, str):
        return repr(value[:MAX_CLAIM_CHARS])
    if isinstance(value, int | float) and abs(value) < 2**32:
        return f"{value:.12g}"
    return ""
