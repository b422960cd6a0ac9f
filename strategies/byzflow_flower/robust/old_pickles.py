"""The converter for a `Robust` that version 0.13 or an earlier one has pickled with its private classes."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from byzflow.aggregation.suspects import STATE_KEY as EVIDENCE_KEY
from byzflow_flower.robust.members import Members
from byzflow_flower.robust.pickles import pack_part, unpack_part
from byzflow_flower.robust.run import RobustRun

PARTS = "_round_nodes", "_round_aggregator", "_wrapped", "_trail", "_checkpoint", "_rounds", "_uses_flower_loop"
"""The attributes of versions 0.2 to 0.9, in the order of `RobustRun`."""


def is_old_pickle(attributes: dict[str, Any]) -> bool:
    return "_reply_validator" in attributes or not isinstance(attributes.get("_run"), RobustRun)


def convert_strategy(strategy: object, initialize: Callable[..., None]) -> None:
    """Replace the old parts of a loaded strategy by a run of today."""
    attributes = vars(strategy)
    if isinstance(attributes.get("_run"), RobustRun):
        run = attributes["_run"]
    elif "_wrapped" in attributes:
        run = RobustRun(*[attributes.pop(name) for name in PARTS if name in attributes])
    else:
        run = _rebuild_first_version(strategy, initialize)
    for name in ("_model", "_noise", "_reply_validator"):
        attributes.pop(name, None)
    session = vars(run.aggregator)
    evidence = session.get("state", {}).get(EVIDENCE_KEY, session.get("_evidence", {}))  # 0.6 had it in the state
    session["_evidence"] = vars(run.trail).pop("evidence", evidence)
    if "state" in attributes:
        session["state"] = dict(attributes.pop("state"))
    nodes = run.nodes
    if "max_connected" in vars(nodes):  # up to version 0.8
        nodes.num_members = vars(nodes).pop("max_connected")
        nodes.members = Members(nodes.connected or nodes.saved, nodes.num_members)
    attributes["_run"] = unpack_part(*pack_part(run))
    attributes["rule"] = unpack_part(*pack_part(attributes["rule"]))


def _rebuild_first_version(strategy: object, initialize: Callable[..., None]) -> RobustRun:
    """Version 0.1 had other parts. Its audits and files go to a new run."""
    attributes = vars(strategy)
    old = attributes.pop("_trail")
    options = {name: attributes[name] for name in ("examples_cap", "buffers", "buffer_names", "trained")}
    options |= {"aggregator" if name == "spec" else name: value for name, value in vars(attributes["rule"]).items()}
    options |= {"audit": attributes.get("_audits", True), "server_update": attributes.get("_server_update")}
    initialize(strategy, attributes.pop("strategy"), exclude_after=old._exclude_after, **options)
    run: RobustRun = attributes["_run"]
    run.trail.training = old.training
    run.trail.evaluation = old.evaluation
    run.trail._file = old._file
    run.trail.reputation = old.standing if hasattr(old, "standing") else old.reputation
    run.checkpoint = attributes.get("_checkpoint")
    return run
