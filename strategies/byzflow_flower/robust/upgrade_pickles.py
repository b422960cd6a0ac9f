"""Converts a `Robust` that 0.15 or an earlier release has pickled."""

from typing import Any

from byzflow.aggregation.monitor.suspects import STATE_KEY as EVIDENCE_KEY
from byzflow.aggregation.state import ByNode
from byzflow.aggregation.upgrade.receivers import (
    convert_receiver,
    read_packed_parts,
    read_packed_session,
    read_pickled_session,
    strip_names,
)
from byzflow.aggregation.upgrade.rules import upgrade_rule
from byzflow.common.attributes import get_attributes, set_attributes
from byzflow.upgrade.states import Converter, State
from byzflow_flower.audit.change_log import ChangeLog
from byzflow_flower.robust.client_loss import Validators
from byzflow_flower.robust.nodes.members import Members
from byzflow_flower.robust.run import RobustRun
from byzflow_flower.robust.stored.pickles import SIZES, unpack_run
from byzflow_flower.robust.strategy import Robust, get_run
from byzflow_flower.robust.upgrade import format_members
from byzflow_flower.robust.waits.timeouts import HUNG_TIMEOUTS

RULE_ARGUMENTS = "f", "fraction", "per_layer", "has_validation", "has_validators", "has_noise"
RUN_PARTS = "_round_nodes", "_round_aggregator", "_wrapped", "_trail", "_checkpoint", "_rounds", "_uses_flower_loop"
"""The attributes of a `Robust` of 0.2 to 0.9, in the order of `RobustRun`."""


def _convert_packed_run(plain: State, rule: State) -> State:
    """In 0.14 and 0.15, the pickle of a `Robust` held the attributes of its private parts."""
    parts = read_packed_session(plain["session"]) | read_packed_parts(plain["parts"])
    repeats = plain["parts"].get("change repeats", {}).get("values", {})
    parts["trail"] |= {
        "changes": parts.get("changes", {}) | {"repeats": repeats},
        "reputation": plain["reputation"]["values"],
        "kept_reports": plain["kept reports"],
        "suspect_history": plain["suspect history"],
        "board_folder": parts["trail"].get("board folder"),
    }
    if plain["sent"] is not None:
        parts["sent"] = plain["sent"]["values"]
    names = "sizes", "noise", "server loss", "client loss", "grace", "hung timeouts"
    return _convert_parts(parts, {name.replace(" ", "_"): plain[name] for name in names}, rule)


def _convert_pickled_run(run: Any, state: State) -> State:
    """Up to 0.13, the parts themselves were pickled. `state` is that of their `Robust`, which kept the memory."""
    parts = read_pickled_session(run.aggregator)
    session = parts["session"]
    evidence = session.get("state", {}).get(EVIDENCE_KEY, session.get("evidence", {}))  # 0.6 had it in the state
    session |= {"evidence": vars(run.trail).get("evidence", evidence), "operator": state["operator"], "f": state["f"]}
    session["state"] = state.pop("state", session.get("state", {}))
    nodes = run.nodes
    if "max_connected" in vars(nodes):  # up to 0.8
        nodes.num_members = nodes.max_connected
        nodes.members = Members()
        nodes.members.set_state(format_members(nodes.connected or nodes.saved, nodes.num_members))
    model = session["model"]
    objects = {"run": run, "nodes": nodes, "members": nodes.members, "sizes": nodes.sizes, "wrapped": run.wrapped}
    objects |= {"model": model, "ties": model.ties, "reader": session.get("reader")}
    objects |= {"wrapped repeats": vars(run.wrapped).get("_repeats"), "sent": vars(model).get("sent")}
    parts |= {key: strip_names(vars(part)) for key, part in objects.items() if part is not None}
    parts["trail"] = _convert_pickled_trail(run.trail)
    loss = session.get("server_loss")
    stragglers = vars(run).get("stragglers")  # from 0.13 on
    arguments = {
        "sizes": next((name for name, kind in SIZES.items() if type(nodes.sizes) is kind), None),
        "noise": session["noise"] and session["noise"].wrapper,
        "server_loss": None if isinstance(loss, Validators) else loss,
        "client_loss": loss.settings if isinstance(loss, Validators) else None,
        "grace": run.grace and run.grace.seconds,
        "hung_timeouts": HUNG_TIMEOUTS if stragglers is None else stragglers.hung_timeouts,
    }
    rule = vars(state["rule"]) | {"policy": vars(state["rule"].policy)}
    return _convert_parts(parts, arguments, rule)


def _convert_pickled_trail(trail: Any) -> State:
    changes = ChangeLog()
    vars(changes).update(vars(vars(trail).get("_changes", changes)))
    today = type(trail)(None, None, None)
    vars(today).update(vars(trail), _changes=changes)
    return {**today.state_dict(), "board_folder": vars(trail).get("board folder")}


def _convert_parts(parts: dict[str, State], arguments: State, rule: State) -> State:
    """Return the arguments and the state of a run. Its session was its own receiver, and kept the evidence apart."""
    session = parts["session"]
    session["state"] = {**session["state"], EVIDENCE_KEY: ByNode(session["evidence"])}
    reader = parts.get("reader", {})
    rule = upgrade_rule(rule)
    arguments |= {
        "rule": {name: rule[name] for name in RULE_ARGUMENTS if name in rule}
        | {"aggregator": rule["aggregator"] or "auto"},
        "strategy": parts["wrapped"]["strategy"],
        "is_plain_mean": parts["wrapped"].get("is_plain_mean", False),
        "strategy_metrics": parts["wrapped"].get("metrics"),
        "differences": reader.get("patterns"),
        "server_update": session.get("server_update"),
        "max_validated": session.get("max_validated"),
        "trusted_nodes": session.get("trusted", ()),
        "audit": session.get("needs_audit", True),
        "pool": session.get("pool"),
        "checkpoint": parts["run"]["checkpoint"],
    }
    return {"arguments": arguments, "state": parts | {"receiver": convert_receiver(parts, rule["policy"]["rule"])}}


def _convert_robust(strategy: Any, state: State) -> State:
    """Up to 0.15, a `Robust` kept its rule and its f itself. Up to 0.13, it was pickled with its private classes."""
    if isinstance(state.get("_run"), dict):
        run = unpack_run(_convert_packed_run(state["_run"], state["rule"]))
    elif isinstance(state.get("_run"), RobustRun):
        if "_reply_validator" not in state:
            return state
        run = unpack_run(_convert_pickled_run(state["_run"], state))
    elif "_wrapped" in state:
        run = RobustRun(*[state.pop(name) for name in RUN_PARTS if name in state])
        run = unpack_run(_convert_pickled_run(run, state))
    else:
        run = _rebuild_first_run(strategy, state)
        state = get_attributes(strategy)
        run.receiver.resume_memory(dict(state.pop("state", {})))
    for name in ("_model", "_noise", "_reply_validator", "rule"):
        state.pop(name, None)
    for name in "operator", "f":
        if isinstance(getattr(type(strategy), name), property):  # else a subclass has its own
            state.pop(name, None)
    return state | {"_run": run}


def _rebuild_first_run(strategy: Any, state: State) -> RobustRun:
    """Construct a `Robust` of 0.1 anew, which had other parts. Its audits and files go to the new run."""
    old = state.pop("_trail")
    wrapped = state.pop("strategy")
    options = {name: state[name] for name in ("examples_cap", "buffers", "buffer_names", "trained")}
    options |= {"aggregator" if name == "spec" else name: value for name, value in vars(state["rule"]).items()}
    options |= {"audit": state.get("_audits", True), "server_update": state.get("_server_update")}
    set_attributes(strategy, state)
    Robust.__init__(strategy, wrapped, exclude_after=old._exclude_after, **options)
    run = get_run(strategy)
    run.trail.training = old.training
    run.trail.evaluation = old.evaluation
    run.trail._file = old._file
    run.trail.reputation = old.standing if hasattr(old, "standing") else old.reputation
    run.checkpoint = state.get("_checkpoint")
    return run


CONVERTERS: dict[str, Converter] = {"byzflow_flower.robust.strategy.Robust": _convert_robust}
