"""Reads the states of earlier servers, and their pickles, which up to 0.15 had their private attributes.

0.14 and 0.15 packed the attributes of each private part by a key. Before, the parts themselves were pickled.
"""

from collections.abc import Mapping
from logging import getLogger
from typing import Any

from byzflow.aggregation.state import pack_tables, unpack_tables
from byzflow.aggregation.upgrade.rules import upgrade_rule, upgrade_spec, upgrade_state
from byzflow.registry.policies import describe_change
from byzflow.upgrade.states import Converter, State

SESSION_PARTS = {"monitor": "monitor", "loss check": "loss_check"}
SERVER_ATTRIBUTES = (
    *("_runner", "_sizes", "_buffer_names", "_file", "_file_size", "_structure", "_last_value", "_course", "_members"),
    *("_form", "_last_report", "_has_written_report", "_is_resumed", "_rounds", "_repeats", "_server_loss", "_rule"),
    *("_policy", "_auto_rule", "_spec", "_given_f", "_round_pool"),
)


def upgrade_server_state(saved: Mapping[str, Any]) -> dict[str, Any]:
    """Return a decoded `state_dict` of a `RobustServer` with today's keys. Up to 0.10, it had no form of results."""
    stored = saved["aggregator"]
    aggregator = upgrade_spec(stored)
    if aggregator != stored and not saved.get("auto_rule"):
        getLogger("byzflow").warning("%s", describe_change(stored, aggregator))
    return {"form": "", **saved, "aggregator": aggregator, "memory": upgrade_state(saved["memory"])}


def strip_names(attributes: Mapping[str, Any]) -> State:
    """Return the attributes of a part by the keys of its `state_dict`, which began as their names."""
    return {name.lstrip("_"): value for name, value in attributes.items()}


def read_packed_parts(packed: Mapping[str, Any]) -> dict[str, State]:
    """Return the attributes of each part that 0.14 or 0.15 has packed."""
    return {key: strip_names(unpack_tables(attributes)) for key, attributes in packed.items()}


def read_packed_session(packed: Mapping[str, Any]) -> dict[str, State]:
    parts = read_packed_parts(packed["parts"])
    parts["session"] |= {"state": unpack_tables(packed["state"]), "pool": packed["pool"]}
    return parts


def read_pickled_session(session: object) -> dict[str, State]:
    """Return the same for a session of 0.13 or earlier."""
    own = strip_names(vars(session))
    parts = {key: strip_names(vars(own[name])) for key, name in SESSION_PARTS.items() if name in own}
    if own.get("pool") is not None:
        own["pool"] = own["pool"].__getstate__()
    return parts | {"session": own}


def convert_receiver(parts: Mapping[str, State], auto_rule: str) -> State:
    """Return a `state_dict` of a `Receiver`."""
    session = parts["session"]
    return {
        "auto_rule": auto_rule,
        "operator": session["operator"],
        "f": session["f"],
        "raised_f": session.get("raised_f", 0),
        "max_faulty": session.get("max_faulty", 0),
        "members": session.get("members"),
        "memory": pack_tables(upgrade_state(session.get("state", {}))),
        "log": session,
        "monitor": {"senders": session.get("senders", ()), "warnings": parts.get("monitor", {})},
        "loss_check": parts.get("loss check", {}),
    }


def convert_server(server: Any, state: State) -> State:
    """Up to 0.15, a `RobustServer` had a `_runner`, and kept most arguments itself."""
    if "_runner" not in state:
        return state
    old = {name: state.pop(name) for name in SERVER_ATTRIBUTES if name in state}
    runner = old["_runner"]
    if isinstance(runner, dict):
        parts = read_packed_session(runner)
        rule = upgrade_rule(runner["rule"])
        rounds = list(map(unpack_tables, runner["rounds"]))
    else:
        parts = read_pickled_session(runner)
        parts["journal"] = strip_names(vars(old["_rounds"]))
        parts["repeats"] = strip_names(vars(old["_repeats"]))
        parts["session"]["server_loss"] = old["_server_loss"]
        if old.get("_round_pool") is not None:  # up to 0.10
            parts["session"]["pool"] = old["_round_pool"].__getstate__()
        rule = _read_pickled_rule(old)
        rounds = list(map(vars, old["_rounds"].rounds))
    session = parts["session"]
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
    problems = parts["repeats"]["counts"].get("problem", 0)
    log = parts["journal"] | {"rounds": rounds, "problems": problems, "file_size": old.get("_file_size")}
    receiver = convert_receiver(parts, rule["policy"]["rule"])
    stored = {"aggregator": strip_names(old), "receiver": receiver, "log": log, "pool": session.get("pool")}
    return state | {"_session": server._rebuild_session(arguments, stored)}


def _read_pickled_rule(server: State) -> State:
    """Up to 0.10, the server kept the settings of its rule itself. 0.9 stored only the rule of its policy."""
    if "_rule" in server:
        rule = vars(server["_rule"])
        return upgrade_rule(rule | {"policy": vars(rule["policy"])})
    auto_rule = server["_policy"].rule if server.get("_policy") else server.get("_auto_rule", "")
    return {"aggregator": upgrade_spec(server["_spec"]), "f": server["_given_f"], "policy": {"rule": auto_rule}}


CONVERTERS: dict[str, Converter] = {
    "byzflow.server.RobustServer": convert_server,
}
