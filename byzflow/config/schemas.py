"""Schemas: kinds of federation by name. A schema is a function of a configuration, registered under a name.

    @schema.register("two_rings", aliases=("TwoRings",))
    def two_rings(config):
        return Federation(...)                          # or a History, or any result of a run

    schema_factory.register("MyCustomSchema", executor) # the same for an existing function

A package provides its own schemas by the hook `byzflow_schemas`, which returns a list of `Schema`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from functools import partial
from typing import Any, TypeVar, overload

from byzflow.config.build import build
from byzflow.config.config import Config
from byzflow.config.typed_file import at
from byzflow.errors import PluginError, SpecError, UnknownOperator
from byzflow.federation.federation import Federation
from byzflow.hookspecs import Schema
from byzflow.registry.plugins import canonical, installed

Make = TypeVar("Make", bound=Callable[..., Any])


class Schemas:
    """Schemas by name and alias. `-`, `_` and case do not matter. Plugins are loaded at the first search."""

    def __init__(self, plugins: Callable[[], Iterable[Schema]] = tuple) -> None:
        self._plugins, self._known, self._asked = plugins, dict[str, Schema](), False

    @overload
    def register(self, name: str, make: Make, *, aliases: tuple[str, ...] = ()) -> Make: ...

    @overload
    def register(self, name: str, make: None = None, *, aliases: tuple[str, ...] = ()) -> Callable[[Make], Make]: ...

    def register(self, name: str, make: Make | None = None, *, aliases: tuple[str, ...] = ()) -> Any:
        """Add a schema, or return a decorator if no function is given. Raises PluginError for a name that is taken."""
        if make is None:
            return partial(self.register, name, aliases=aliases)
        self.add(Schema(name, make, aliases))
        return make

    def add(self, schema: Schema) -> None:
        """Add a schema. Adding it again changes nothing. Raises PluginError for a name that is taken."""
        if not callable(schema.make):
            raise PluginError(f"schema {schema.name!r} must be a function of a config, got {schema.make!r}")
        keys = [_key(name) for name in (schema.name, *schema.aliases)]
        for key in keys:
            other = self._known.get(key, schema)
            if other.make is not schema.make:
                raise PluginError(f"the schema name {key!r} is taken by {other.name!r}: choose another one")
        self._known |= dict.fromkeys(keys, schema)

    def find(self, name: str) -> Schema:
        """Return the schema of a name or alias. Raises UnknownOperator with a suggestion."""
        known = self._all()
        if _key(name) not in known:
            names = {spelt for each in known.values() for spelt in (each.name, *each.aliases)}
            raise UnknownOperator(name, names, "schema", missing=installed().missing)
        return known[_key(name)]

    def _all(self) -> Mapping[str, Schema]:
        if not self._asked:
            self._asked = True
            for each in self._plugins():
                self.add(each)
        return self._known


def _key(name: str) -> str:
    return canonical(name).replace("_", "")


schema = schema_factory = Schemas(lambda: installed().schemas)
"""The schemas of this process. The second name is Red's."""


def of(config: Config) -> Schema:
    """Return the schema that a configuration names. By default it is star or custom, depending on the topology."""
    named = config.federation.schema or ("star" if config.federation.topology in ("", "star") else "custom")
    with at("federation.schema"):
        return schema.find(named)


def over_its_graph(config: Config) -> Federation:
    """Build a federation over the topology of its configuration."""
    return build(config, graph(config))


BUILT_IN = frozenset({over_its_graph})
"""Functions that only build a federation and do not run it. Building one checks a configuration."""
GRAPHS = {
    "star": ("star",),
    "ring": ("ring",),
    "mesh": ("mesh", "full", "complete"),
    "k_regular": ("k_regular:4", "k_regular", "random_regular"),
    "cluster": ("cluster", "clusters", "two_worlds"),
    "custom": ("ring",),
}
"""The default topology of each schema, and other names that fit. Any graph without a centre fits custom."""
for _name, *_aliases in (
    ("star", "StarFederatedLearning", "TraditionalFederatedLearning"),
    ("ring", "RingFederatedLearning"),
    ("mesh", "MeshFederatedLearning"),
    ("k_regular", "KConnectFederatedLearning"),
    ("cluster", "ClusterFederatedLearning"),
    ("custom", "DecentralizedFederatedLearning", "CustomFederatedLearning"),
):
    schema.add(Schema(_name, over_its_graph, tuple(_aliases)))


def graph(config: Config) -> str:
    """Return the topology of a configuration.

    Raises SpecError if it does not fit the schema, and for a schema that is a user's own function.
    """
    found = of(config)
    if found.make not in BUILT_IN:
        raise SpecError(f"federation.schema: {found.name} makes its federation itself: `byzflow run` runs it")
    default, *_ = fitting = GRAPHS[found.name]
    given = config.federation.topology or default
    name = canonical(given.partition(":")[0].partition("(")[0])
    if found.name == "custom" and name == "star":
        raise SpecError("federation.topology: a star has a centre: set federation.schema to star")
    if found.name != "custom" and name not in fitting:
        raise SpecError(
            f"federation.topology: the schema {config.federation.schema!r} has the topology "
            f"{' or '.join(each for each in fitting if ':' not in each)}, got {given!r}: leave one of them out"
        )
    return given
