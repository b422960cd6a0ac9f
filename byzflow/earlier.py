"""Names of earlier releases. They still work, and a DeprecationWarning tells the new name.

Each table here has old names and their successors: of modules, functions, arguments, configuration keys and commands.
Programs of today need none of them. A name that is renamed gets a line here, and stays for good.
"""

from __future__ import annotations

import asyncio
import sys
import warnings
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import wraps
from importlib import import_module
from importlib.abc import Loader
from importlib.machinery import ModuleSpec
from inspect import signature
from os import PathLike
from types import ModuleType
from typing import Any, TypeVar, cast

from byzflow.errors import ArgumentError, MessageTimeout, SpecError

Kind = TypeVar("Kind", bound=Callable[..., Any])

MOVED = {
    "byzflow.actors.hub": "byzflow.transport.hub",
    "byzflow.actors.link": "byzflow.transport.link",
    "byzflow.federation.datasets": "byzflow.learning.datasets",
    "byzflow.federation.learner_node": "byzflow.federation.nodes",
    "byzflow.federation.models": "byzflow.learning.models",
    "byzflow.federation.node_actor": "byzflow_compat.byzpy.actors",
    "byzflow.federation.parameter_server": "byzflow_compat.byzpy.runners",
    "byzflow.federation.partitions": "byzflow.learning.partitions",
    "byzflow.federation.peer_to_peer": "byzflow_compat.byzpy.runners",
    "byzflow.federation.progress": "byzflow_compat.byzpy.runners",
    "byzflow.federation.report": "byzflow.federation.round_report",
    "byzflow.federation.resources": "byzflow_compat.red.resources",
    "byzflow.federation.schemas": "byzflow.config.schemas",
    "byzflow.federation.sinks": "byzflow.federation.round_report",
    "byzflow.federation.virtual_node": "byzflow.federation.runtime.members",
    "byzflow.gossip": "byzflow.topology",
    "byzflow.gossip.analysis": "byzflow.topology.analysis",
    "byzflow.gossip.topology": "byzflow.topology.topology",
    "byzflow.gossip.weights": "byzflow.topology.mixing_weights",
    "byzflow_flower.audit": "byzflow_flower.audit.round_audit",
    "byzflow_flower.gossip": "byzflow_flower.gossip.strategy",
    "byzflow_lightning.audit": "byzflow_lightning.reducer.step_audit",
    "byzflow_lightning.gossip": "byzflow_lightning.gossip_training",
}
"""Old module -> the module that has its names now."""
LATEST = ("byzflow.federation.report", "byzflow_flower.audit", "byzflow_flower.gossip", "byzflow_lightning.audit",
          "byzflow_lightning.gossip")  # fmt: skip
"""Modules of the latest release. They warn after the next one, so that a program can serve both."""
NAMES = {
    "byzflow.config.build.deploy": "byzflow.config.deployment.deploy",
    "byzflow.actors.hub.Hub": "byzflow.earlier.hub",
    "byzflow.federation.parameter_server.ParameterServer": "byzflow.earlier.parameter_server",
    "byzflow.federation.peer_to_peer.PeerToPeer": "byzflow.earlier.peer_to_peer",
    "byzflow.federation.sinks.CsvFile": "byzflow.federation.round_report.RoundFile",
    "byzflow.federation.sinks.JsonLines": "byzflow.federation.round_report.RoundFile",
    "byzflow.federation.sinks.LogMetrics": "byzflow.earlier.LogMetrics",
    "byzflow.federation.sinks.Monitor": "byzflow_compat.red.monitor.Monitor",
    "byzflow.graph.MessageAwareNodeScheduler": "byzflow_compat.byzpy.steps.MessageAwareNodeScheduler",
    "byzflow.graph.MessageTriggerOp": "byzflow_compat.byzpy.steps.MessageTriggerOp",
    "byzflow.graph.OperatorExecutor": "byzflow_compat.byzpy.applications.OperatorExecutor",
    "byzflow.graph.ParallelScheduler": "byzflow_compat.byzpy.steps.ParallelScheduler",
    "byzflow.graph.RemoteCallableOp": "byzflow_compat.byzpy.steps.RemoteCallableOp",
    "byzflow.graph.graph_input": "byzflow_compat.byzpy.steps.graph_input",
    "byzflow_flower.plain_errors": "byzflow.earlier.plain_errors",
}
"""Old name -> new name, where the module of the old one has no such successor."""
KEYS = {
    "defence.rule": "aggregation.aggregator",
    "defence.f": "aggregation.f",
    "defence.sample_weights": "aggregation.sample_weights",
}
"""Old key of a configuration file -> new key."""
FEDERATION = {
    "rounds": {each: each for each in ["fraction", "quorum", "deadline", "patience", "weights", "sample_cap"]},
    "adversary": {"byzantine": "nodes", "knowledge": "knowledge", "update_byzantines": "receives"},
    "supervision": {"min_nodes": "min_nodes", "backend": "backend", "workers": "workers", "actor_pool": "pool"},
    "checkpoint": {"checkpoint": "folder", "checkpoint_every": "every", "resume": "resume"},
    "reports": {each: each for each in ["evaluate_every", "compare_digests", "sinks", "ledger"]},
}
"""Argument of `Federation` -> the old arguments that it has taken in, each with its name there."""


def warn(old: str, new: str) -> None:
    """Warn the program that a name has a successor. The program is three frames further up."""
    then = f"is from an earlier release: use {new}" if new else "has no effect any more: leave it out"
    warnings.warn(f"{old} {then}", DeprecationWarning, stacklevel=4)


# Modules and names


def find(module: str, name: str) -> Any:
    """Return the successor of an old name of a module. Raises AttributeError for a name without a successor."""
    new = NAMES.get(f"{module}.{name}") or (f"{MOVED[module]}.{name}" if module in MOVED else "")
    home, _, last = new.rpartition(".")
    if not home or (name.startswith("__") and name.endswith("__")):
        raise AttributeError(f"module {module!r} has no attribute {name!r}")
    found = getattr(import_module(home), last)
    if module not in LATEST:
        warn(f"{module}.{name}", new)
    return found


class _Moved(Loader):
    """Finds modules by their old names, after all other finders."""

    def find_spec(self, name: str, path: Any = None, target: Any = None) -> ModuleSpec | None:
        return ModuleSpec(name, self, is_package=name == "byzflow.gossip") if name in MOVED else None

    def create_module(self, spec: ModuleSpec) -> ModuleType | None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        module.__doc__ = f"The old name of {MOVED[module.__name__]}."
        module.__getattr__ = lambda name: find(module.__name__, name)  # type: ignore[method-assign]


if not any(isinstance(each, _Moved) for each in sys.meta_path):
    sys.meta_path.append(_Moved())


def parameter_server(*nodes: Any, f: int | None = None, **settings: Any) -> Any:
    """Return ByzPy's `ParameterServer`. It also takes f beside the mean, for which f has no effect."""
    return _runner("ParameterServer", nodes, f, settings)


def peer_to_peer(*nodes: Any, f: int | None = None, **settings: Any) -> Any:
    """Return ByzPy's `PeerToPeer`. It also takes f beside the mean, for which f has no effect."""
    return _runner("PeerToPeer", nodes, f, settings)


def _runner(name: str, nodes: Sequence[Any], f: int | None, settings: Mapping[str, Any]) -> Any:
    kind = getattr(import_module("byzflow_compat.byzpy.runners"), name)
    try:
        return kind(*nodes, f=f, **settings)
    except SpecError as error:
        try:
            return kind(*nodes, **settings)
        except SpecError:
            raise error from None


def hub(listen: str | None = None, serve: Callable[..., Any] | None = None, **settings: Any) -> Any:
    """Return a `Hub` whose `serve` takes each link with the greeting of the other side."""
    make = import_module("byzflow.transport.hub").Hub
    return make(listen, serve and (lambda link: serve(link, link)), **settings)


class LogMetrics:
    """Gives the numbers of each round to a function. Use `lambda report: function(metrics_of(report))`."""

    def __init__(self, log_metrics: Callable[[Mapping[str, float]], Any]) -> None:
        self.log_metrics = log_metrics

    def __call__(self, report: Any) -> None:
        """Call the function."""
        self.log_metrics(import_module("byzflow.federation.round_report").metrics_of(report))

    def close(self) -> None:
        """Do nothing, as nothing is open."""


def plain_errors() -> None:
    """Do nothing: `Robust` makes errors in Flower's log short by itself."""


# Arguments


def arguments(**successors: str) -> Callable[[Kind], Kind]:
    """Let a function, or a class, take arguments by old names. An old name without a successor ("") has no effect."""

    def translated(name: str, given: dict[str, Any]) -> dict[str, Any]:
        for old, new in successors.items():
            if old in given:
                value = given.pop(old)
                if new in given:
                    raise ArgumentError(f"{name}() got {old} and {new}, which are the same: leave {old} out")
                warn(f"{old}= of {name}", new and f"{new}=")
                if new:
                    given[new] = value
        return given

    return _translating(successors, translated)


def federation(init: Kind) -> Kind:
    """Let `Federation` take the arguments of its earlier releases, and with them the exchange of that time."""
    parameters = signature(init).parameters

    def translated(name: str, given: dict[str, Any]) -> dict[str, Any]:
        new = {key: given.pop(key) for key in ("checkpoint", "supervision") if not _is_old(given.get(key))}
        given.pop("supervision", None)
        old = False
        for section, names in FEDERATION.items():
            if found := {names[key]: given.pop(key) for key in names.keys() & given.keys()}:
                words = ", ".join(f"{key}=..." for key in found)
                was = ", ".join(f"{key}=" for key, each in names.items() if each in found)
                warn(f"{was} of {name}", f"{section}={section.capitalize()}({words})")
                default = new.get(section, given.get(section, parameters[section].default))
                new[section] = replace(default, **{key: each for key, each in found.items() if each is not None})
                old = True
        if "defence" in given:
            warn(f"defence= of {name}", "aggregator=")
            new["aggregator"], old = given.pop("defence"), True
        return ({"exchange": "gradients"} if old else {}) | given | new

    old = {name for names in FEDERATION.values() for name in names} | {"defence", "supervision"}
    return _translating(dict.fromkeys(old, ""), translated)(init)


def _is_old(value: Any) -> bool:
    return isinstance(value, str | PathLike | None)


def _translating(
    successors: Mapping[str, str], translated: Callable[[str, dict[str, Any]], dict[str, Any]]
) -> Callable[[Kind], Kind]:
    """Translate the keyword arguments of each call that has an old one."""
    old = frozenset(successors)

    def decorate(function: Kind) -> Kind:
        if isinstance(function, type):
            function.__init__ = decorate(function.__init__)  # type: ignore[misc]
            return cast(Kind, function)
        name = function.__qualname__.removesuffix(".__init__")

        @wraps(function)
        def call(*args: Any, **kwargs: Any) -> Any:
            return function(*args, **(kwargs if old.isdisjoint(kwargs) else translated(name, kwargs)))

        vars(call)["successors"] = successors
        return cast(Kind, call)

    return decorate


# Configuration files and commands


def renamed(data: Mapping[str, Any], source: str, note: Callable[[str], None]) -> tuple[dict[str, Any], bool]:
    """Return the data of a configuration file in today's keys, and whether it had an old one.

    Raises SpecError for a file with the old and the new section.
    """
    if "defence" not in data:
        return dict(data), False
    if "aggregation" in data:
        raise SpecError(f"{source}: [defence] is the old name of [aggregation]: keep one of them")
    note("[defence] is from an earlier release, whose defaults hold in this file: write [aggregation]")
    new = {key: value for key, value in data.items() if key != "defence"}
    given = data["defence"]
    if isinstance(given, Mapping):  # a mistake is told when the keys are checked
        given = {KEYS.get(f"defence.{key}", f".{key}").partition(".")[2]: value for key, value in given.items()}
    return new | {"aggregation": given}, True


def defaults(data: dict[str, Any]) -> None:
    """Write the defaults that a file with [defence] had into its data, where it has no other value."""
    for section in ("aggregation", "federation", "training"):
        if not isinstance(data.setdefault(section, {}), dict):
            return
    training, federation = data["training"], data["federation"]
    data["aggregation"].setdefault("aggregator", "nnm | trimmed_mean")
    training.setdefault("momentum", 0.9)
    if "local_epochs" not in training:
        training.setdefault("local_steps", 1)
    star = {federation.get(key, "star") for key in ("schema", "topology")} <= {"star", ""}
    if star and not federation.get("exchange"):
        plain = {"local_steps": 1, "prox_mu": 0, "weight_decay": 0, "server_lr": 1, "server_momentum": 0}
        local = "local_epochs" in training or any(training.get(key, each) != each for key, each in plain.items())
        federation["exchange"] = "updates" if local else "gradients"


def run_config(given: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return a Flower app's run-config in today's keys."""
    if "byzantine-fraction" not in given:
        return given
    warn("byzantine-fraction in a run-config", "fraction")
    return {"fraction": given["byzantine-fraction"], **given}


def node_command(words: Sequence[str]) -> Any:
    """Return the command that takes the options of ByzPy's script, as `byzflow node` did, if there are some."""
    old = any(each.partition("=")[0] == "--config" for each in words)
    return import_module("byzflow_compat.byzpy.ps_node").command if old else None


def check_command(words: Sequence[str]) -> None:
    """Raise SpecError, with the new command, for the words of one that is gone."""
    given = {word.partition("=")[0] for word in words}
    match words:
        case ["study", *_]:
            raise SpecError("`byzflow study` is from an earlier release: use `byzflow sweep study`")
        case ["run", *_] if "--sweep" in given:
            where = "write the values into [sweep.each] of the file"
            raise SpecError(f"--sweep is an option of an earlier release: {where}, and use `byzflow sweep FILE`")


# Attributes and methods: each class here is a base of the class with these old names


class Federation:
    """Old attributes of `byzflow.Federation`."""

    @property
    def node_ids(self) -> tuple[Any, ...]:
        """The ids of all nodes."""
        return tuple(_told(self, "node_ids", "members").members)

    @property
    def num_nodes(self) -> int:
        """The number of nodes."""
        return len(_told(self, "num_nodes", "len(members)").members)

    @property
    def rule(self) -> str:
        """The aggregator with its f."""
        return str(_told(self, "rule", "aggregator").aggregator)

    @property
    def resources(self) -> Any:
        """A plan for how the nodes share this machine."""
        members = _told(self, "resources", "byzflow_compat.red.resources.plan").members
        return import_module("byzflow_compat.red.resources").plan(len(members))

    async def pull_version(
        self, ids: Sequence[Any] | None = None, timeout: float | None = None
    ) -> list[dict[str, Any]]:
        """Return the current model of these nodes, or of all, each as {"model": vector}."""
        ask = import_module("byzflow.federation.rounds.node_context").ask
        nodes: Any = _told(self, "pull_version()", "federation[id].get_parameters()")
        asked = (ask(nodes[id], "get_parameters") for id in (nodes.members if ids is None else ids))
        try:
            async with asyncio.timeout(timeout):
                return [{"model": model} for model in await asyncio.gather(*asked)]
        except TimeoutError:
            raise MessageTimeout(f"not all nodes gave their models within {timeout:g} seconds") from None


class Message:
    """Old attributes of `byzflow.graph.Message`."""

    @property
    def message_type(self) -> str:
        """The type."""
        return str(_told(self, "message_type", "type").type)

    @property
    def payload(self) -> Any:
        """The value."""
        return _told(self, "payload", "value").value


class RobustReducer:
    """Old attributes of `byzflow_lightning.RobustReducer`."""

    @property
    def operator(self) -> Any:
        """The aggregator."""
        return _told(self, "operator", "aggregator").aggregator

    @property
    def times_left_out(self) -> dict[int, int]:
        """Rank -> the number of steps in which its gradient could not be used."""
        return dict(_told(self, "times_left_out", "record.rejected").record.rejected)

    @property
    def times_skipped(self) -> int:
        """The number of steps that changed nothing."""
        return int(_told(self, "times_skipped", "record.skipped").record.skipped)


class RoundAudit:
    """Old methods of `byzflow_flower.RoundAudit`."""

    def metrics(self) -> dict[str, int | float]:
        """Return all figures by node, with the prefix "robust-"."""
        found = _told(self, "metrics()", "totals() or by_node()").by_node()
        return {f"robust-{name}": value for name, value in found.items()}


def attribute(owner: Any, old: str, new: str) -> Any:
    """Return the successor of an attribute that a class finds by `__getattr__`."""
    warn(f"{type(owner).__name__}.{old}", new)
    return getattr(owner, new)


def _told(owner: Any, old: str, new: str) -> Any:
    """Warn of an old attribute, and return its owner."""
    warn(f"{type(owner).__name__}.{old}", new)
    return owner
