"""The private parts of a `Robust` as built-in types. A stored run holds no grid, and resumes from its checkpoint."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping
from functools import reduce
from typing import Any

import msgspec

from byzflow.aggregation.receiver import Receiver
from byzflow.aggregation.state import pack_tables, unpack_tables
from byzflow.registry.policies import Policy
from byzflow.upgrade.rules import upgrade_rule
from byzflow.upgrade.states import RemovedPart
from byzflow.verdicts.evaluations import Evaluation
from byzflow.verdicts.suspect_history import SuspectHistory
from byzflow_flower.arrays.sent_model import SentModel
from byzflow_flower.audit.reputation import Reputation
from byzflow_flower.audit.trail import AuditTrail
from byzflow_flower.internals import drop_array_caches
from byzflow_flower.robust.claim_guard import ClaimGuard
from byzflow_flower.robust.client_loss import Validators
from byzflow_flower.robust.grace import Grace
from byzflow_flower.robust.inner_strategy import InnerStrategy
from byzflow_flower.robust.options import DEFAULT_BUFFERS
from byzflow_flower.robust.participants import Participants
from byzflow_flower.robust.privacy import ServerNoise
from byzflow_flower.robust.round_settings import RoundSettings
from byzflow_flower.robust.run import RobustRun
from byzflow_flower.robust.server_model import ServerModel
from byzflow_flower.robust.sizes import SIZES_BY_NAME, NodeSizes
from byzflow_flower.robust.step import RoundAggregator, choose_host
from byzflow_flower.robust.stragglers import Stragglers
from byzflow_flower.robust.wrapping import is_older_api
from byzflow_flower.upgrade import upgrade_packed_run

Plain = dict[str, Any]
SESSION_PARTS = {
    "session": "",
    "model": "model",
    "ties": "model.ties",
    "reader": "reader",
    "nodes": "participants",
    "members": "participants.members",
    "sizes": "participants.sizes",
}
RUN_PARTS = {
    "run": "",
    "wrapped": "wrapped",
    "wrapped repeats": "wrapped._repeats",
    "guard": "wrapped.guard",
    "trail": "trail",
    "changes": "trail._changes",
    "change repeats": "trail._changes._repeats",
}
"""The path of each part, by its key in pickles. A key must not change."""
REBUILT = (
    *("nodes", "aggregator", "resumable", "grace", "stragglers", "_model", "_participants", "noise", "_noise"),
    *("check_missing_votes", "receiver", "sent", "reputation", "_kept_reports", "suspect_history"),
)
"""Attributes of these parts that `unpack_run` sets by itself."""
SIZES = {"declared": NodeSizes, **SIZES_BY_NAME}
PRIVATE_CLASSES: tuple[type, ...] = RobustRun, RoundSettings, type(DEFAULT_BUFFERS)
"""Those of the attributes of a `Robust`."""


def pack_part(part: object) -> tuple[str, Any]:
    if isinstance(part, RobustRun):
        return "run", pack_run(part)
    if isinstance(part, RoundSettings):
        return "rule", vars(part) | {"policy": vars(part.policy)}
    return "default buffers", None


def unpack_part(kind: str, plain: Any) -> Any:
    if kind == "run":
        return unpack_run(upgrade_packed_run(plain))
    if kind == "rule":
        return _unpack_rule(plain)
    return DEFAULT_BUFFERS


def pack_run(run: RobustRun) -> Plain:
    session = run.aggregator
    receiver = run.receiver
    trail = run.trail
    plain = dict.fromkeys(["sizes", "noise", "server loss", "client loss", "grace", "sent"])
    sent = [record for message in run.nodes.requests for record in message.content.array_records.values()]
    drop_array_caches([session.model.record, *sent])
    for name, kind in SIZES.items():
        if type(run.nodes.sizes) is kind:
            plain["sizes"] = name
    if session.noise is not None:
        plain["noise"] = session.noise.wrapper
    if session.validators is None:
        plain["server loss"] = run.receiver.server_loss
    else:
        plain["client loss"] = session.validators.settings
    if run.grace is not None:
        plain["grace"] = run.grace.seconds
    if hasattr(session.model, "sent"):
        plain["sent"] = _pack_fields(session.model.sent)
    return plain | {
        "receiver": receiver.state_dict(),
        "options": {
            "max_validated": receiver.max_validated,
            "trusted": receiver.trusted,
            "needs_audit": receiver.needs_audit,
        },
        "pool": receiver.pool and receiver.pool.__getstate__(),
        "session": _pack_parts(session, SESSION_PARTS),
        "parts": _pack_parts(run, RUN_PARTS),
        "hung timeouts": run.stragglers.hung_timeouts,
        "reputation": _pack_fields(trail.reputation),
        "kept reports": {node: report._asdict() for node, report in trail._kept_reports.items()},
        "suspect history": msgspec.to_builtins(trail.suspect_history),
    }


def unpack_run(plain: Plain) -> RobustRun:
    strategy = plain["parts"]["wrapped"]["values"]["_strategy"]
    nodes = Participants(None)
    if plain["sizes"] is not None:
        nodes.sizes = object.__new__(SIZES[plain["sizes"]])  # the constructors would warn again
    model = ServerModel(None)
    if plain["sent"] is not None:
        model.sent = SentModel(**unpack_tables(plain["sent"]))
    noise = None if plain["noise"] is None else ServerNoise(plain["noise"])
    loss: Any = plain["server loss"] if plain["client loss"] is None else Validators(plain["client loss"])
    wrapped = InnerStrategy(strategy, model, nodes, noise, False, None, ClaimGuard("capped"))
    receiver = Receiver(plain["receiver"]["operator"], host=choose_host(loss), server_loss=loss, **plain["options"])
    receiver.load_state_dict(plain["receiver"])
    session = RoundAggregator(receiver, model, nodes, noise, None, wrapped.check_missing_votes)
    _restore_parts(session, SESSION_PARTS, plain["session"])
    if plain["pool"] is not None:
        from byzflow.actors.loss_pool import unpack_pool

        receiver.pool = unpack_pool(plain["pool"], loss)
    grace = None if plain["grace"] is None else Grace(plain["grace"])
    stragglers = Stragglers(plain["hung timeouts"])
    run = RobustRun(nodes, session, wrapped, _unpack_trail(plain), None, grace=grace, stragglers=stragglers)
    _restore_parts(run, RUN_PARTS, plain["parts"])
    if session.validators is not None:
        session.validators.names = nodes.names
    if is_older_api(strategy):
        strategy.guard = wrapped.guard
    return run


def _unpack_trail(plain: Plain) -> AuditTrail:
    trail = AuditTrail(None, None, None)
    trail.reputation = Reputation(**unpack_tables(plain["reputation"]))
    trail._kept_reports = {node: Evaluation(**report) for node, report in plain["kept reports"].items()}
    trail.suspect_history = msgspec.convert(plain["suspect history"], SuspectHistory | None)
    return trail


def _unpack_rule(plain: Plain) -> RoundSettings:
    """Keep the stored policy, so that `Robust` sees a change."""
    rule = object.__new__(RoundSettings)
    plain = upgrade_rule(plain)
    policy = {field.name: plain["policy"][field.name] for field in dataclasses.fields(Policy)}
    vars(rule).update(plain, policy=Policy(**policy))
    return rule


def _pack_fields(record: Any) -> Plain:
    return pack_tables({field.name: getattr(record, field.name) for field in dataclasses.fields(record)})


def _pack_parts(root: object, paths: Mapping[str, str]) -> Plain:
    """Return the attributes of each part that exists, except for `REBUILT`, and for references to the other parts."""
    parts = {key: part for key, path in paths.items() if (part := _find_part(root, path)) is not None}
    linked = set(map(id, parts.values()))
    plain = {}
    for key, part in parts.items():
        own = {name: value for name, value in (part.__getstate__() or {}).items() if id(value) not in linked}
        current = {name: value for name, value in own.items() if not isinstance(value, RemovedPart)}
        plain[key] = pack_tables({name: value for name, value in current.items() if name not in REBUILT})
    return plain


def _restore_parts(root: object, paths: Mapping[str, str], plain: Plain) -> None:
    for key, attributes in plain.items():
        part = _find_part(root, paths[key])
        restore = getattr(part, "__setstate__", vars(part).update)
        restore(unpack_tables(attributes))


def _find_part(root: object, path: str) -> Any:
    return reduce(lambda part, name: getattr(part, name, None), filter(None, path.split(".")), root)
