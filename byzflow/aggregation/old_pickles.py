"""The converter for a `RobustServer` that version 0.13 or an earlier one has pickled with its private classes."""

from __future__ import annotations

from typing import Any

from byzflow.aggregation.tolerance import Tolerance
from byzflow.registry.policies import Policy
from byzflow.verdicts.hosts import RoundHost


def convert_server(attributes: dict[str, Any], session_class: type, host: RoundHost) -> Any:
    """Remove the old parts from a server's attributes, and return them as a packed session of today."""
    session: Any = object.__new__(session_class)
    vars(session).update(vars(attributes["_runner"]), host=host)
    session.journal = attributes.pop("_rounds")
    session.repeats = attributes.pop("_repeats")
    session.server_loss = attributes.pop("_server_loss")
    session.rule = attributes.pop("_rule", None)
    if session.rule is None:  # up to version 0.10; 0.9 stored only the rule of its policy
        policy = attributes.pop("_policy", None) or Policy(attributes.get("_auto_rule", ""))
        has_loss = session.server_loss is not None
        session.rule = Tolerance(attributes["_spec"], attributes["_given_f"], has_validation=has_loss)
        object.__setattr__(session.rule, "policy", policy)
        session.pool = attributes.pop("_round_pool", None)
        session.tolerates_minority = session.rule.tolerates_minority
    return session.pack()
