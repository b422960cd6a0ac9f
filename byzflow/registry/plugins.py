"""Loads plugins, and finds operators and backends by name.

A fault of a plugin takes away this part of the plugin alone, and warns. The program goes on. Faults are

- a plugin that does not load
- a hook that is misspelt, lacks its decorator, raises, or returns something else
- a name that two plugins use: it then stands for neither

A name of LATER_NAMES stands for the operator of another package, if there is one: that package may be older.
"""

from __future__ import annotations

import os
import warnings
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from functools import cache, cached_property
from importlib.metadata import EntryPoint, entry_points
from typing import TYPE_CHECKING, Any, TypeVar

import pluggy

from byzflow import hookspecs
from byzflow.errors import BrokenPlugin, UnknownOperator, did_you_mean, one_line
from byzflow.hookspecs import Schema
from byzflow.operators import Attack, Operator, PreAggregator

if TYPE_CHECKING:
    from byzflow.actors.backend import Backend

GROUP = "byzflow"
T = TypeVar("T")
DISABLE = "BYZFLOW_DISABLE_PLUGINS"
KINDS = ("aggregator", "pre-aggregator", "attack")
LATER_NAMES = frozenset({
    "backdoor", "balance", "bridge", "dissensus", "hide_in_noise", "ios", "isolation", "iterative_outlier_scissor",
    "mozi", "remove_then_clip", "rtc", "sign_flipping", "sketchguard", "sparse_alie", "sparse_ipm", "spectral",
    "tr_mean", "ubar",
})  # fmt: skip
"""The names and aliases that byzflow's own operators got after its first release."""


@dataclass(frozen=True)
class Entry:
    """One registered operator class."""

    operator: type[Operator]
    kind: str
    plugin: str
    package: str


@dataclass(frozen=True, eq=False)
class Plugins:
    """The plugins that load, and the faults of all. `packages` maps the name of each plugin to its package."""

    manager: pluggy.PluginManager
    packages: dict[str, str] = field(default_factory=dict)
    faults: list[str] = field(default_factory=list)

    def fault(self, what: str) -> None:
        """Note a fault, and warn of it."""
        self.faults.append(what)
        warnings.warn(what, BrokenPlugin, stacklevel=2)

    def offered(self, hook: str, wanted: str, fits: Callable[[Any], bool]) -> Iterator[tuple[str, Any]]:
        """Yield the things that plugins return from a hook, if they fit. Each comes with its plugin's name."""
        for implementation in getattr(self.manager.hook, hook).get_hookimpls():
            plugin = implementation.plugin_name
            try:
                found = list(implementation.function())
            except Exception as error:
                self.fault(f"{self.told(plugin)} has no list for {hook}: {one_line(error)}; {_without(plugin)}")
                continue
            for each in found:
                if fits(each):
                    yield plugin, each
                else:
                    self.fault(f"{self.told(plugin)} returns {each!r} from {hook}, where {wanted} must be")

    def undisputed(self, what: str, claims: Iterable[tuple[str, str, T]]) -> dict[str, T]:
        """Return things by name, given names, plugins and things. A name of two things stands for neither."""
        found: dict[str, dict[T, str]] = {}
        for name, plugin, thing in claims:
            found.setdefault(name, {}).setdefault(thing, plugin)
        for name, things in found.items():
            if len(things) > 1:
                both = " and ".join(map(self.told, things.values()))
                self.fault(f"{both} both claim the {what} {name!r}: set {DISABLE} to one of them")
        return {name: next(iter(things)) for name, things in found.items() if len(things) == 1}

    def told(self, plugin: str) -> str:
        """Return a plugin's name for a message."""
        return f"plugin {plugin!r} of package {self.packages[plugin]}"


@dataclass(frozen=True, eq=False)
class Registry:
    """Operator classes by name, and backends by scheme. `names` maps every name and alias to its entry."""

    entries: tuple[Entry, ...]
    names: Mapping[str, Entry]
    plugins: Plugins

    def find(self, name: str, kind: str | None = None) -> Entry:
        """Return the entry of a name or alias. Case, `-` and `_` do not matter. Raises UnknownOperator.

        `kind` limits the suggestions of the error: "attack" to attacks, "aggregator" to other operators.
        """
        entry = self.names.get(canonical(name)) or self._run_together.get(canonical(name).replace("_", ""))
        if entry is None:
            known = [n for n, e in self.names.items() if kind is None or (e.kind == "attack") == (kind == "attack")]
            what = "attack" if kind == "attack" else "operator"
            raise UnknownOperator(name, known, what, "`byzflow list` shows what there is", self.missing)
        return entry

    @property
    def missing(self) -> str:
        """The faults of plugins, for the end of an error about an unknown name; "" without a fault."""
        return f" (some are missing: {'; '.join(self.plugins.faults)})" if self.plugins.faults else ""

    @cached_property
    def _run_together(self) -> Mapping[str, Entry]:
        """The entries by names without `_`, as in MultiKrum."""
        return {name.replace("_", ""): entry for name, entry in self.names.items()}

    def of_kind(self, kind: str | None = None) -> tuple[Entry, ...]:
        """Return all entries of one of KINDS, or all entries, sorted by kind and name."""
        chosen = (entry for entry in self.entries if kind is None or entry.kind == kind)
        return tuple(sorted(chosen, key=lambda entry: (KINDS.index(entry.kind), entry.operator.name)))

    @cached_property
    def backends(self) -> Mapping[str, type[Backend]]:
        """Backend classes by scheme. The first access imports their modules."""
        offered = self.plugins.offered(
            "byzflow_backends", "a class with a scheme", lambda each: isinstance(getattr(each, "scheme", None), str)
        )
        return self.plugins.undisputed("backend scheme", ((each.scheme, plugin, each) for plugin, each in offered))

    @cached_property
    def schemas(self) -> tuple[Schema, ...]:
        """The schemas of plugins. The first access imports their modules."""
        offered = self.plugins.offered("byzflow_schemas", "a Schema", lambda each: isinstance(each, Schema))
        return tuple(schema for _, schema in offered)

    def including(self, operators: Iterable[type[Operator]]) -> Registry:
        """Return a registry that also has these classes, except those whose name is taken."""
        new = tuple(Entry(o, "aggregator", "none", "none") for o in operators if canonical(o.name) not in self.names)
        return replace(
            self,
            entries=(*self.entries, *new),
            names={**self.names, **{canonical(e.operator.name): e for e in new}},
        )


def canonical(name: str) -> str:
    """Return a name in the form that is compared: lower case, with `_` for `-`."""
    return name.strip().lower().replace("-", "_")


@cache
def installed() -> Registry:
    """Return the operators of all installed plugins, which are loaded once in each process."""
    return load(tuple(entry_points(group=GROUP)))


def load(points: tuple[EntryPoint, ...]) -> Registry:
    """Return a registry of these entry points. Warns of each fault."""
    disabled = {canonical(name) for name in os.environ.get(DISABLE, "").split(",") if name.strip()}
    claimed: dict[str, dict[tuple[str, str], EntryPoint]] = {}  # some are found twice, as the package itself may be
    for point in points:
        if canonical(point.name) not in disabled:
            claimed.setdefault(point.name, {})[_package(point), point.value] = point
    plugins = Plugins(pluggy.PluginManager(GROUP))
    plugins.manager.add_hookspecs(hookspecs)
    for name, found in claimed.items():
        if len(found) > 1:
            packages = " and ".join(package for package, _ in found)
            plugins.fault(
                f"packages {packages} both claim the plugin name {name!r}: uninstall one, or {_without(name)}"
            )
        else:
            _register(plugins, *found.values())
    offered = tuple(_operators(plugins))
    taken = _find_taken_names(offered, plugins)
    entries = tuple(entry for entry in offered if entry.package != GROUP or entry.operator.name not in taken)
    names = (
        (name, entry.plugin, entry)
        for entry in entries
        for name in _list_names(entry)
        if entry.package != GROUP or name not in taken
    )
    return Registry(entries, plugins.undisputed("operator name", names), plugins)


def _list_names(entry: Entry) -> list[str]:
    return [canonical(name) for name in (entry.operator.name, *entry.operator.aliases)]


def _find_taken_names(entries: tuple[Entry, ...], plugins: Plugins) -> set[str]:
    """Return those of LATER_NAMES that byzflow and another package both use, and warn of each."""
    own = {name for entry in entries if entry.package == GROUP for name in _list_names(entry)} & LATER_NAMES
    taken = {name: entry for entry in entries if entry.package != GROUP for name in _list_names(entry) if name in own}
    for name, entry in taken.items():
        hidden = f"{plugins.told(entry.plugin)} hides byzflow's own {name!r}"
        warnings.warn(f"{hidden}: rename it, or {_without(entry.plugin)} to use byzflow's", BrokenPlugin, stacklevel=2)
    return set(taken)


def _register(plugins: Plugins, point: EntryPoint) -> None:
    plugins.packages[point.name] = _package(point)
    told = plugins.told(point.name)
    try:
        module = point.load()
        plugins.manager.register(module, name=point.name)
    except (Exception, SystemExit) as error:
        plugins.fault(f"{told} does not load: {one_line(error)}; fix or uninstall it, or {_without(point.name)}")
        return
    known = [name for name in vars(hookspecs) if name.startswith("byzflow_")]
    for name, value in vars(module).items():
        if hasattr(value, f"{GROUP}_impl") and name not in known:
            plugins.fault(f"{told} has no such hook to fill: {name!r}; {did_you_mean(name, known)}")
        elif name in known and callable(value) and not hasattr(value, f"{GROUP}_impl"):
            plugins.fault(f"{told} has {name} without its decorator: write @byzflow.hookimpl above it")


def _operators(plugins: Plugins) -> Iterator[Entry]:
    for kind, base in zip(KINDS, (Operator, PreAggregator, Attack), strict=True):
        wanted = f"a subclass of {base.__name__} with a name"

        def fits(each: Any, base: type[Operator] = base) -> bool:
            return isinstance(each, type) and issubclass(each, base) and bool(each.name)

        for plugin, operator in plugins.offered(f"byzflow_{kind.replace('-', '')}s", wanted, fits):
            yield Entry(operator, kind, plugin, plugins.packages[plugin])


def _package(point: EntryPoint) -> str:
    return point.dist.name if point.dist is not None else point.value.partition(".")[0]


def _without(plugin: str) -> str:
    return f"set {DISABLE}={plugin}"
