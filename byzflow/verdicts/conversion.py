"""Turns records, which have node ids, into the rounds of a verdict, which have the participants' names."""

from collections import defaultdict
from collections.abc import Iterable, Mapping
from dataclasses import replace
from functools import lru_cache
from typing import Any

from byzflow.records.record import RoundRecord
from byzflow.records.round_audit import RoundAudit, list_participants
from byzflow.records.tables import share_tables
from byzflow.verdicts.rounds import CLIENT_ERROR, FIELDS_WITH_NAMES, FLOWER, NODE, Round, name_node
from byzflow.verdicts.upgrade import upgrade_round

SHARED_FIELDS = ("sizes", "suspects", "unusual", "abandoned", "kept_folder", "time", "trusted", "validation", "basis")
RECORD_FIELDS = ("rejected", "problem", "metrics", "seconds", "solver", "sites")
AUDIT_FIELDS = ("weights", "departed", "set_aside", "unmatched_exclusions", "joined", "losses", "examples")
"""A `Round` takes these from both kinds of record, from a `RoundRecord`, and from a `RoundAudit`."""
_name_node = lru_cache(maxsize=1 << 16)(name_node)  # so that all rounds share one text for a name


def convert_run(records: Iterable[RoundRecord | RoundAudit]) -> list[Round]:
    """Return the rounds of training of one run, each with the evaluation that follows it."""
    rounds: dict[int, Round] = {}
    latest: Round | None = None
    for record in records:
        if isinstance(record, RoundRecord) or record.step == "train":
            latest = share_tables(latest, convert_record(record))
            rounds[latest.number] = latest
        elif trained := rounds.get(record.server_round):
            reports = {name_node(node, record.names.get(node)): own for node, own in record.self_reported.items()}
            medians = record.self_reported_medians
            rounds[trained.number] = replace(trained, evaluations=reports, evaluation_medians=medians)
    return list(rounds.values())


def convert_record(record: RoundRecord | RoundAudit) -> Round:
    """Return a round of training."""
    fields = _list_audit_fields(record) if isinstance(record, RoundAudit) else _list_record_fields(record)
    fields |= {name: getattr(record, name) for name in SHARED_FIELDS}
    fields["unlearned"] = record.basis.get("unlearned", {})
    fields["norms"] = record.basis.get("norms", {})
    names = _key_by_text(record.names)
    for key in (*FIELDS_WITH_NAMES, "node_ids"):
        nodes = fields.get(key)
        if isinstance(nodes, Mapping):
            fields[key] = {_name_node(node, names.get(str(node))): value for node, value in nodes.items()}
        elif nodes is not None:
            fields[key] = [_name_node(node, names.get(str(node))) for node in nodes]
    return upgrade_round(Round(**fields))


def _list_record_fields(record: RoundRecord) -> dict[str, Any]:
    """A record from a file has texts as the keys of its tables, and numbers in its lists."""
    set_aside = record.set_aside or ()
    connected = dict.fromkeys(str(node) for node in record.connected if node not in set_aside)
    weights = _average_received_weights(record.moved) or record.weights
    absent = _key_by_text(record.absent)
    failed = _key_by_text(record.errors)
    missing = [node for node in map(str, record.missing) if node not in failed]
    dropped = record.basis.get("dropped", {})
    return {name: getattr(record, name) for name in RECORD_FIELDS} | {
        "number": record.round + 1,
        "participants": list(connected),
        "weights": {node: weight for node, weight in weights.items() if str(node) in connected},  # not a peer's own
        "missing": {node: absent.get(node, "did not answer in time") for node in missing},
        "failed": failed,
        "attackers": record.byzantine,
        "server": "" if record.set_aside is None else NODE,
        "set_aside": set_aside,
        "node_ids": {node: str(node) for node in record.names},
        "exclusions": _select_nodes(_key_by_text(record.excluded) | dropped, connected),
        "sources": record.basis.get("sources", {}),
        "filtered": list(dropped),
    }


def _list_audit_fields(audit: RoundAudit) -> dict[str, Any]:
    senders = list(map(str, {**audit.weights, **audit.distances}))
    rejected = {entry.node_id: entry.reason for entry in audit.rejected if entry.malformed}
    absent = {entry.node_id: entry.reason for entry in audit.rejected if not entry.malformed}
    failed = {node: reason for node, reason in absent.items() if CLIENT_ERROR.match(reason)}
    node_ids = {node: str(node) for node in audit.names}  # as `exclude_nodes` takes them
    dropped = audit.basis.get("dropped", {})
    return {name: getattr(audit, name) for name in AUDIT_FIELDS} | {
        "number": audit.server_round,
        "participants": list_participants(audit),
        "rejected": dict.fromkeys(audit.excluded, "excluded after malformed replies") | rejected,
        "missing": {node: reason for node, reason in absent.items() if node not in failed},
        "failed": failed,
        "problem": audit.kept_model,
        "server": FLOWER,
        "node_ids": node_ids | {node: repr(cid) for node, cid in audit.client_ids.items()},
        "exclusions": _select_nodes(_key_by_text(audit.exclusions) | dropped, senders),
        "sources": _select_nodes(audit.basis.get("sources", {}), senders),
        "filtered": list(_select_nodes(dropped, senders)),
        "claims": {node: claim for node, claim in audit.basis.get("claims", {}).items() if node.isdecimal()},
    }


def _key_by_text(table: Mapping[Any, Any]) -> dict[str, Any]:
    return {str(node): value for node, value in table.items()}


def _select_nodes(table: Mapping[str, Any], nodes: Iterable[str]) -> dict[str, Any]:
    return {node: table[node] for node in nodes if node in table}


def _average_received_weights(by_receiver: Mapping[Any, Mapping[Any, float]]) -> dict[Any, float]:
    """Return one weight for each node of a graph, from the weights that each receiver gave to its senders.

    At each receiver, the weights of its neighbours are scaled to a mean of 1. A node gets the mean of these over its
    receivers, divided by the number of senders in the graph.
    """
    relative = defaultdict[Any, list[float]](list)
    for receiver, weights in by_receiver.items():
        others = {sender: weight for sender, weight in weights.items() if sender != receiver}
        total = sum(others.values())
        if total > 0:
            for sender, weight in others.items():
                relative[sender].append(weight * len(others) / total)
    return {sender: sum(values) / len(values) / len(relative) for sender, values in relative.items()}
