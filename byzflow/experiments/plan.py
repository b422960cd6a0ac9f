"""From a file with a table [sweep] to its runs, each with an id of its content."""

from __future__ import annotations

import re
import tomllib
from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from functools import cache, cached_property
from itertools import product
from math import prod
from pathlib import Path
from typing import Any, TypeVar

import msgspec

from byzflow.config.config import Config, Note, checked, flat, located, plain, put, value_of
from byzflow.config.typed_file import at
from byzflow.errors import SpecError, did_you_mean
from byzflow.experiments import identity

T = TypeVar("T")
ROLES = ("each", "worst", "choose", "mean")
"""What a report does with the values of an axis."""
MOST = 100_000  # runs
PRESETS, DIGITS = Path(__file__).parent / "presets", "-digits"
AGGREGATOR = "aggregation.aggregator"
FILES = ("federation.checkpoint", "federation.ledger", "metrics.file", "metrics.monitors", "model.file")


@dataclass(frozen=True)
class Planned:
    """One run: its values on each axis, and its configuration."""

    point: Mapping[str, Any]
    config: Config
    unnamed: Config | None = None
    """The configuration before `_trained_alike` named its exchange."""

    @cached_property
    def ids(self) -> tuple[str, ...]:
        """The id of its content, and after it those of earlier releases. Raises SpecError for an invalid operator."""
        return identity.ids(self.config)

    @property
    def id(self) -> str:
        """The id under which it is stored."""
        return self.ids[0]

    def found_in(self, stored: Mapping[str, T]) -> T | None:
        """Return the entry of this run, which this release or an earlier one stored."""
        return next((stored[id] for id in self.ids if id in stored), None)

    @cached_property
    def before(self) -> Planned | None:
        """The run as release 7c9663f trained it, with another exchange; None if it trained the same."""
        given = self.config.federation
        if self.unnamed is not None:
            return Planned(self.point, self.unnamed)
        if given.exchange or {given.topology, given.schema} - {"", "star"}:
            return None
        first = identity.first_exchange(self.config)
        named = msgspec.structs.replace(self.config, federation=msgspec.structs.replace(given, exchange=first))
        return Planned(self.point, named) if first else None

    @property
    def work(self) -> int:
        """The samples that its nodes learn from, by which runs of one sweep compare."""
        given = self.config
        steps = given.training.local_steps or 1
        return given.federation.rounds * given.nodes.count * steps * given.training.batch_size


@dataclass(frozen=True)
class Plan:
    """A sweep: its axes by role, each with its values, and all combinations of them."""

    name: str
    axes: Mapping[str, Mapping[str, tuple[Any, ...]]]
    runs: tuple[Planned, ...]

    def as_stored(self, ids: Collection[str]) -> Plan:
        """Return the plan with which the runs with these ids were trained.

        If release 7c9663f began the sweep, the rest trains as it did: a table never mixes two ways.
        """
        own = [{*run.ids} for run in self.runs]
        if set().union(*own).issuperset(ids) or not any(each.isdisjoint(ids) for each in own):
            return self  # without torch, where the ids are known
        earlier = [run.before or run for run in self.runs]
        begun = any(
            run is not old and not {*old.ids}.isdisjoint(ids) for run, old in zip(self.runs, earlier, strict=True)
        )
        return replace(self, runs=tuple(earlier)) if begun else self

    def part(self, place: int, parts: int, trained: Mapping[int, Collection[str]] | None = None) -> list[Planned]:
        """Return the runs of this part of the sweep, each once. All parts have about the same work.

        `trained` are the ids of runs by the part that trained them. If a part has runs of others, release 7c9663f
        divided the sweep, by the ids, and the parts stay as they are.
        """
        runs = list({run.id: run for run in self.runs}.values())
        if parts == 1:
            return runs
        order = sorted(runs, key=lambda run: (run.work, run.ids[-1]))
        places = {id: number % parts for number, run in enumerate(order) for id in run.ids}
        if any(places.get(id, part) != part for part, ids in (trained or {}).items() for id in ids):
            places = {run.id: int(run.ids[-1], 16) % parts for run in runs}
        return [run for run in runs if places[run.id] == place]

    def check(self) -> None:
        """Check the aggregator of each run, and build a federation for each value. Raises SpecError with the run."""
        from byzflow.config import schemas
        from byzflow.config.resolved import Resolved

        met: set[str] | None = None
        for run in self.runs:
            values = [f"{key}={value}" for key, value in run.point.items() if key not in self.axes["mean"]]
            with at(", ".join([self.name, *values])):
                found = schemas.of(run.config)
                if found.make not in schemas.BUILT_IN:
                    raise SpecError(f"federation.schema: {found.name} makes its federation itself: use `byzflow run`")
                Resolved(run.config, schemas.graph(run.config)).check_aggregator()
                run.id  # noqa: B018 (it checks the attack)
                if met is None or not met.issuperset(values):
                    met = {*values}.union(met or ())
                    found(run.config)


def preset(name: str) -> str:
    """Return the text of a preset; NAME-digits is NAME with a small network on scikit-learn's digits.

    Raises SpecError with a suggestion for a name that is none.
    """
    known = {each.stem: each for each in PRESETS.glob("*.toml")}
    plain = name.removesuffix(DIGITS)
    if plain not in known:
        raise SpecError(f"no file and no preset {name!r}; {did_you_mean(name, known)}")
    text = known[plain].read_text(encoding="utf-8")
    return text if plain == name else re.sub('"mnist(1d)?"', '"digits"', text).replace('"cnn"', '"mlp"')


def read(name: str, overrides: Iterable[str] = (), note: Note = lambda text: None) -> Plan:
    """Return the sweep of a file or preset; `overrides` set keys, or the values of an axis by a list.

    Raises SpecError with the file, the key, its bound and its value.
    """
    path = Path(name)
    data = plain(path, (), note) if path.exists() or path.suffix else tomllib.loads(preset(name))
    table = data.pop("sweep", {})
    only_tolerated = table.pop("only_tolerated", False) if isinstance(table, dict) else False
    if not isinstance(only_tolerated, bool):
        raise SpecError(f"{path}: sweep.only_tolerated: must be true or false, got {only_tolerated!r}")
    axes = _axes(table, path)
    for role, given in axes.items():
        axes[role] = {key: tuple(located(path, key, value) for value in values) for key, values in given.items()}
    for override in overrides:
        key, equals, text = override.partition("=")
        if not equals:
            raise SpecError(f"--set {override}: write key=value, such as federation.rounds=100")
        value = value_of(key, text)
        if (axis := next((each for each in axes.values() if key in each), None)) is not None:
            axis[key] = tuple(value) if isinstance(value, list) else (value,)
        else:
            put(data, key, value, "--set")
    if not any(axes.values()):
        raise SpecError(f"{path} has no table [sweep], so it is one run: take `byzflow run`, and report metrics.file")
    if axes["choose"] and "validation" not in data.get("data", {}):
        raise SpecError(f"{path}: sweep.choose: no choice is made on test data: set data.validation, such as 0.2")
    for axis in axes.values():  # a value that is there twice is one run
        axis |= {key: _distinct(each) for key, each in axis.items()}
    values = {key: each for axis in axes.values() for key, each in axis.items()}
    if (count := prod(map(len, values.values()))) > MOST:
        raise SpecError(f"{path} has {count} runs, at most {MOST} are made: take fewer values")
    runs = tuple(run for run in _runs(data, values, path) if not only_tolerated or _is_tolerated(run))
    if not runs:
        raise SpecError(f"{path}: each run has more Byzantine nodes than it tolerates: raise aggregation.f")
    return Plan(path.stem, axes, runs)


def _is_tolerated(run: Planned) -> bool:
    """Return whether a run has at most f Byzantine nodes. A baseline has its f on the axis alone."""
    f, byzantine = run.point.get("aggregation.f", run.config.aggregation.f), run.config.nodes.byzantine
    return f is None or (byzantine if isinstance(byzantine, int) else len(set(byzantine))) <= f


def _distinct(values: tuple[Any, ...]) -> tuple[Any, ...]:
    """Return each value once, lists and tables in a form that can be a key of a report's cells."""
    kinds: dict[type, type] = {list: _HashableList, dict: _HashableTable}
    return tuple(dict.fromkeys(kinds[type(value)](value) if type(value) in kinds else value for value in values))


class _HashableList(list[Any]):
    def __hash__(self) -> int:  # type: ignore[override]
        return len(self)


class _HashableTable(dict[Any, Any]):
    def __hash__(self) -> int:  # type: ignore[override]
        return hash(frozenset(self))


def _axes(given: Any, path: Path) -> dict[str, dict[str, tuple[Any, ...]]]:
    """The axes of the table [sweep], by role."""
    if not isinstance(given, Mapping) or not given.keys() <= set(ROLES):
        raise SpecError(
            f"{path}: sweep: each key stands in [sweep.each], [sweep.worst], [sweep.choose] or [sweep.mean], which say "
            "what a report does with its values"
        )
    axes: dict[str, dict[str, tuple[Any, ...]]] = {role: {} for role in ROLES}
    seen = set()
    for role in ROLES:
        for key, values in flat(given.get(role, {})):
            if not isinstance(values, list) or not values:
                raise SpecError(f"{path}: sweep.{role}.{key}: must be a list of at least one value, got {values!r}")
            if key in seen:
                raise SpecError(f"{path}: sweep.{role}.{key}: has a role already: leave one out")
            seen.add(key)
            axes[role][key] = tuple(values)
    return axes


def _runs(data: dict[str, Any], axes: Mapping[str, tuple[Any, ...]], path: Path) -> Iterator[Planned]:
    """The run of each combination of values."""
    for number, chosen in enumerate(product(*axes.values())):
        point = dict(zip(axes, chosen, strict=True))
        changed = _copy(data)
        for key, value in point.items():
            put(changed, key, value, "sweep")
        try:  # all runs have the keys of the first one
            config = msgspec.convert(changed, Config, str_keys=True) if number else None
        except msgspec.ValidationError:
            config = None
        if config is None or config.data.task == "regression":  # `checked` knows its default step size
            told = ", ".join(f"{key}={value}" for key, value in point.items())
            config = checked(changed, f"{path} with {told}" if told else str(path))
        for key in FILES:
            section, _, name = key.partition(".")
            if getattr(getattr(config, section), name):
                raise SpecError(f"{path}: {key}: a sweep keeps its figures itself: leave it out")
        given = config.aggregation
        if AGGREGATOR in point and given.f is not None and not _takes_f(given.aggregator):
            config = msgspec.structs.replace(config, aggregation=msgspec.structs.replace(given, f=None))
            if given.f and (alike := _trained_alike(config)) is not config:
                yield Planned(point, alike, config)
                continue
        yield Planned(point, config)


def _trained_alike(config: Config) -> Config:
    """Return a run without Byzantine nodes that exchanges updates, as those beside it do for their f > 0."""
    federation, alone = config.federation, not config.nodes.byzantine and not config.training.worker_momentum
    if federation.exchange or not alone or {federation.topology, federation.schema} - {"", "star"}:
        return config
    return msgspec.structs.replace(config, federation=msgspec.structs.replace(federation, exchange="updates"))


@cache
def _takes_f(aggregator: str) -> bool:
    """Return whether an aggregator withstands anybody. Others are baselines, beside which f is for the rest."""
    from byzflow.registry.spec import parse_rule

    try:
        return parse_rule(aggregator, 1).made_for is not None
    except SpecError:
        return True  # `check` tells what is wrong


def _copy(table: Mapping[str, Any]) -> dict[str, Any]:
    """A copy of nested tables, whose values are shared."""
    return {key: _copy(value) if isinstance(value, dict) else value for key, value in table.items()}
