"""Builds today's receiver from the pickled servers of 0.15 and earlier, which stored their private attributes.

0.14 and 0.15 packed the attributes of each private part by a key. Before, the parts themselves were pickled.
"""

from __future__ import annotations

from collections.abc import Mapping
from logging import INFO
from typing import Any

from byzflow.upgrade.rules import upgrade_rule, upgrade_spec, upgrade_state
from byzflow.upgrade.states import State

SESSION_PARTS = {"monitor": "_monitor", "loss check": "_loss_check"}
SERVER_ATTRIBUTES = (
    *("_runner", "_sizes", "_buffer_names", "_file", "_file_size", "_structure", "_last_value", "_course", "_members"),
    *("_form", "_last_report", "_has_written_report", "_is_resumed", "_rounds", "_repeats", "_server_loss", "_rule"),
    *("_policy", "_auto_rule", "_spec", "_given_f", "_round_pool"),
)


def read_packed_parts(packed: Mapping[str, Any]) -> dict[str, State]:
    """Return the attributes of each part of a session of 0.14 or 0.15. "session" has its own."""
    from byzflow.aggregation.state import unpack_tables

    parts = {key: unpack_tables(attributes) for key, attributes in packed["parts"].items()}
    parts["session"] |= {"state": unpack_tables(packed["state"]), "pool": packed["pool"]}
    return parts


def read_pickled_parts(session: object) -> dict[str, State]:
    """Return the same for a session of 0.13 or earlier."""
    own = dict(vars(session))
    parts = {key: vars(own[name]) for key, name in SESSION_PARTS.items() if name in own}
    if own.get("pool") is not None:
        own["pool"] = own["pool"].__getstate__()
    return parts | {"session": own}


def convert_receiver(parts: Mapping[str, State], auto_rule: str) -> State:
    """Return a `state_dict` of a `Receiver`."""
    from byzflow.aggregation.state import pack_tables

    session = parts["session"]
    monitor = parts.get("monitor", {})
    check = parts.get("loss check", {})
    return {
        "auto rule": auto_rule,
        "operator": session["operator"],
        "f": session["f"],
        "raised f": session.get("raised_f", 0),
        "max faulty": session.get("_max_faulty", 0),
        "members": session.get("members"),
        "memory": pack_tables(upgrade_state(session.get("state", {}))),
        "log": {
            "round": session.get("round_index", 0),
            "subjects": session.get("_logged_subjects", {}),
            "quiet nodes": frozenset(session.get("_quiet_nodes", ())),
            "tolerance": session.get("_logged_tolerance", (-1, INFO)),
        },
        "monitor": {
            "senders": session.get("_senders", ()),
            "warnings": {
                "rounds": monitor.get("_rounds", 0),
                "sparse rounds": monitor.get("_sparse_rounds", 0),
                "frozen rounds": monitor.get("_frozen_rounds", {}),
                "warned": monitor.get("_has_warned", ()),
            },
        },
        "loss check": {
            "is wrong": check.get("is_wrong", False),
            "warning": check.get("warning", ""),
            "jitter warning": check.get("_jitter_warning", ""),
            "balance": check.get("_balance", 0),
            "reversal": check.get("_reversal", 1),
            "first peak": check.get("_first_peak", 0.0),
            "short losses": check.get("_short_losses", {}),
        },
    }


def convert_server(server: Any, state: State) -> State:
    """Up to 0.15, a `RobustServer` had a `_runner`, and kept most arguments itself."""
    from byzflow.aggregation.state import unpack_tables
    from byzflow.verdicts.rounds import MIN_WINDOW_ROUNDS

    if "_runner" not in state:
        return state
    old = {name: state.pop(name) for name in SERVER_ATTRIBUTES if name in state}
    runner = old["_runner"]
    if isinstance(runner, dict):
        parts = read_packed_parts(runner)
        rule = upgrade_rule(runner["rule"])
        rounds = list(map(unpack_tables, runner["rounds"]))
    else:
        parts = read_pickled_parts(runner) | {"journal": vars(old["_rounds"]), "repeats": vars(old["_repeats"])}
        parts["session"]["server_loss"] = old["_server_loss"]
        if old.get("_round_pool") is not None:  # up to 0.10
            parts["session"]["pool"] = old["_round_pool"].__getstate__()
        rule = _read_pickled_rule(old)
        rounds = list(map(vars, old["_rounds"].rounds))
    session = parts["session"]
    journal = parts["journal"]
    arguments = {
        "aggregator": rule["aggregator"],
        "f": rule["f"],
        "server_loss": session["server_loss"],
        "sizes": old["_sizes"],
        "trusted_nodes": session.get("trusted", ()),
        "buffer_names": old["_buffer_names"],
        "audit_file": old["_file"],
        "max_validated": session.get("max_validated"),
    }
    aggregator = {
        "receiver": convert_receiver(parts, rule["policy"]["rule"]),
        "structure": old["_structure"],
        "course": old.get("_course", {}),
        "members": old.get("_members", frozenset()),
        "last value": old.get("_last_value"),
        "form": old.get("_form", ""),
    }
    log = {
        "rounds": rounds,
        "named": journal.get("_named", ()),
        "failures": journal.get("_failures", ()),
        "next_check": journal.get("_next_check", MIN_WINDOW_ROUNDS),
        "problems": parts["repeats"]["_counts"].get("problem", 0),
        "file_size": old.get("_file_size"),
    }
    stored = {"aggregator": aggregator, "log": log, "pool": session.get("pool")}
    return state | {"_session": server._rebuild_session(arguments, stored)}


def _read_pickled_rule(server: State) -> State:
    """Up to 0.10, the server kept the settings of its rule itself. 0.9 stored only the rule of its policy."""
    if "_rule" in server:
        rule = vars(server["_rule"])
        return upgrade_rule(rule | {"policy": vars(rule["policy"])})
    auto_rule = server["_policy"].rule if server.get("_policy") else server.get("_auto_rule", "")
    return {"aggregator": upgrade_spec(server["_spec"]), "f": server["_given_f"], "policy": {"rule": auto_rule}}
