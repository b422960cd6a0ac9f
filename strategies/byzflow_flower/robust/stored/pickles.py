"""The private parts of a `Robust` in a pickle: the arguments of their constructors, and their states.

A stored run holds no grid, and resumes from its checkpoint.
"""

import dataclasses
from typing import Any

from flwr.serverapp import RdpAccountant

from byzflow_flower.arrays.sent_model import SentModel
from byzflow_flower.audit.trail import AuditTrail
from byzflow_flower.internals import drop_array_caches
from byzflow_flower.robust.client_loss import Validators
from byzflow_flower.robust.nodes.participants import Participants
from byzflow_flower.robust.nodes.round_settings import RoundSettings
from byzflow_flower.robust.nodes.sizes import SIZES_BY_NAME, NodeSizes
from byzflow_flower.robust.options import DEFAULT_BUFFERS
from byzflow_flower.robust.replies.differences import ReplyReader
from byzflow_flower.robust.replies.server_model import ServerModel
from byzflow_flower.robust.results.inner_strategy import InnerStrategy
from byzflow_flower.robust.run import RobustRun
from byzflow_flower.robust.step import RoundAggregator, build_receiver
from byzflow_flower.robust.upgrade import upgrade_arguments
from byzflow_flower.robust.waits.grace import Grace
from byzflow_flower.robust.waits.stragglers import Stragglers
from byzflow_flower.robust.wrapped.privacy import ServerNoise

Plain = dict[str, Any]
SIZES = {"declared": NodeSizes, **SIZES_BY_NAME}
PACKED_CLASSES: tuple[type, ...] = RobustRun, type(DEFAULT_BUFFERS), RdpAccountant
"""Those of the private attributes of a `Robust`, and of its strategy's accountant, whose modules cannot be pickled."""


def pack_part(part: Any) -> tuple[str, Any]:
    if isinstance(part, RobustRun):
        return "run", pack_run(part)
    if type(part) is RdpAccountant:
        return "accountant", {"arguments": {"config": part.config}, "state": part.state_dict()}
    return "default buffers", None


def unpack_part(kind: str, plain: Any) -> Any:
    """Return the plain data of 0.14 and 0.15 as they are, for `upgrade_pickles`."""
    if kind == "default buffers":
        return DEFAULT_BUFFERS
    if kind == "accountant":
        accountant = RdpAccountant(**plain["arguments"])
        accountant.load_state_dict(plain["state"])
        return accountant
    return unpack_run(plain) if "arguments" in plain else plain


def pack_run(run: RobustRun) -> Plain:
    host = run.aggregator
    receiver = run.receiver
    requested = [record for message in run.nodes.requests for record in message.content.array_records.values()]
    drop_array_caches([host.model.record, *requested])
    arguments = {
        "strategy": run.wrapped.strategy,
        "rule": {field.name: getattr(run.rule, field.name) for field in dataclasses.fields(run.rule) if field.init},
        "is_plain_mean": run.wrapped.is_plain_mean,
        "strategy_metrics": run.wrapped.metrics,
        "sizes": next((name for name, kind in SIZES.items() if type(run.nodes.sizes) is kind), None),
        "noise": host.noise and host.noise.wrapper,
        "differences": host.reader.patterns,
        "server_update": host.server_update,
        "server_loss": host.server_loss if host.validators is None else None,
        "client_loss": host.validators and host.validators.settings,
        "max_validated": receiver.max_validated,
        "trusted_nodes": receiver.trusted,
        "heads": receiver.heads,
        "audit": host.needs_audit,
        "pool": receiver.pool and receiver.pool.__getstate__(),
        "checkpoint": run.checkpoint,
        "grace": run.grace and run.grace.seconds,
        "hung_timeouts": run.stragglers.hung_timeouts,
        "contributions": receiver.contributions,
    }
    state = {key: part.state_dict() for key, part in _get_parts(run).items()}
    if hasattr(host.model, "sent"):
        state["sent"] = {field.name: getattr(host.model.sent, field.name) for field in dataclasses.fields(SentModel)}
    return {"arguments": arguments, "state": state}


def unpack_run(plain: Plain) -> RobustRun:
    state = plain["state"]
    run = _build_run(upgrade_arguments(plain["arguments"], state))
    for key, part in _get_parts(run).items():
        part.load_state_dict(state.get(key, {}))
    if "sent" in state:
        run.aggregator.model.sent = SentModel(**state["sent"])
    if run.aggregator.validators is not None:
        run.aggregator.validators.names = run.nodes.names
    return run


def _get_parts(run: RobustRun) -> dict[str, Any]:
    """Return each part with a state, by its key in pickles."""
    host = run.aggregator
    parts = {
        "run": run,
        "session": host,
        "receiver": run.receiver,
        "model": host.model,
        "ties": host.model.ties,
        "reader": host.reader,
        "nodes": run.nodes,
        "members": run.nodes.members,
        "sizes": run.nodes.sizes,
        "wrapped repeats": run.wrapped.repeats,
        "trail": run.trail,
        "validators": host.validators,
    }
    return {key: part for key, part in parts.items() if part is not None}


def _build_run(stored: Plain) -> RobustRun:
    """Turn plain arguments back into objects. The constructor of `Robust` would also log, and open files."""
    rule = RoundSettings(**stored["rule"])
    noise = None if stored["noise"] is None else ServerNoise(stored["noise"])
    grace = None if stored["grace"] is None else Grace(stored["grace"])
    loss = stored["server_loss"] if stored["client_loss"] is None else Validators(stored["client_loss"])
    nodes = Participants(None if stored["sizes"] is None else object.__new__(SIZES[stored["sizes"]]))
    options = {name: stored.get(name) for name in ("max_validated", "heads", "contributions")}
    receiver = build_receiver(rule, nodes, loss, trusted=stored["trusted_nodes"], **options)
    if stored["pool"] is not None:
        from byzflow.actors.loss_pool import unpack_pool

        receiver.use_pool(unpack_pool(stored["pool"], loss))
    model = ServerModel(None)
    strategy = stored["strategy"]
    wrapped = InnerStrategy(strategy, model, nodes, noise, stored["is_plain_mean"], stored["strategy_metrics"])
    reader = ReplyReader(stored["differences"], strategy)
    host = RoundAggregator(rule, receiver, model, nodes, noise, stored["server_update"], reader, loss, stored["audit"])
    trail = AuditTrail(None, None, None)
    stragglers = Stragglers(stored["hung_timeouts"])
    return RobustRun(nodes, host, wrapped, trail, stored["checkpoint"], grace=grace, stragglers=stragglers)
