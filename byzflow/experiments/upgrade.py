"""Finds the runs that earlier releases have stored for a sweep: under other ids, or with other defaults.

Ids are translated in memory, so no database is rewritten.
"""

import re
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from byzflow.aggregation.upgrade.rules import EARLIER_DEFAULTS, VALIDATED_MEAN
from byzflow.config.config import Config, is_data_path, replace_keys
from byzflow.config.foreign_formats import find_reader
from byzflow.config.resolved import Resolved
from byzflow.config.typed_file import read_config_file
from byzflow.config.upgrade.configs import apply_earlier_split
from byzflow.config.upgrade.people import find_person
from byzflow.errors import SpecError
from byzflow.experiments import identity
from byzflow.experiments.plan import Plan, PlannedRun, make_plan
from byzflow.parameters import format_spec_value
from byzflow.registry.auto import expand_auto
from byzflow.registry.policies import POLICIES, RunKind
from byzflow.registry.spec import parse_aggregator, parse_literal

EARLIER_TRANSLATION = (
    "the stored runs are of an inexact translation by byzflow 0.3 or earlier, with another network and other inputs: "
    "`byzflow sweep --again` trains the experiment of the file"
)
EARLY_EXCHANGE = (
    "an early byzflow 0.1 began this sweep, so aggregators without an f go on with single gradients; "
    "federation.exchange = 'updates' trains all alike"
)
VALIDATED_DEFAULTS: dict[str, Any] = {"readmission": 0.0, "own_arrays": False, "memory": False, "harm_tolerance": 0.0}
"""The parameters of `validated_mean` after f, with their defaults, in the order of its spec."""
REMOVED_AUTO_RULES = (
    "validated_mean",
    "validated_mean(readmission=0.5, memory=true)",
    "validated_mean(readmission=0.5, memory=true, harm_tolerance=0.3)",
)
""""auto" with validation data in 0.5, 0.6 and 0.7."""


@dataclass(frozen=True)
class StoredPlan:
    """The plan that fits the stored runs of a sweep, and what its user must know of them."""

    plan: Plan
    new_ids: Mapping[str, str] = field(default_factory=dict)
    """Today's id of each run that is stored under another one."""
    notes: Sequence[str] = ()

    def rename[T](self, stored: Mapping[str, T]) -> dict[str, T]:
        """Return stored entries by today's ids. An entry that has such an id replaces the earlier one of its run."""
        return {self.new_ids[id]: entry for id, entry in stored.items() if id in self.new_ids} | dict(stored)


@dataclass(frozen=True)
class _EarlierRun:
    """A run as an earlier release planned it, and the settings by which a note tells it from today's."""

    run: PlannedRun
    settings: tuple[str, ...]


def match_for_training(
    plan: Plan, file: str, overrides: Sequence[str], stored_ids: Collection[str], again: bool
) -> StoredPlan:
    """Return the plan with which a sweep goes on. Runs with earlier defaults are trained again."""
    if _has_only_todays_runs(plan, stored_ids):
        return StoredPlan(_keep_people(plan, stored_ids))
    notes = []
    if not again and (translation := find_earlier_translation(plan, file, overrides, stored_ids)):
        plan = translation
        notes.append(EARLIER_TRANSLATION)
    if earlier := _find_earlier_runs(plan, stored_ids):
        notes.append(_describe_unused_runs(earlier))
    begun = match_early_exchange(plan, stored_ids)
    is_finished = all(_is_stored(run, stored_ids) for run in begun.runs)
    if begun is not plan and (again or not is_finished):
        notes.append(EARLY_EXCHANGE)
    return StoredPlan(_keep_people(begun, stored_ids), _map_ids(begun), notes)


def match_for_report(plan: Plan, file: str, overrides: Sequence[str], stored_ids: Collection[str]) -> StoredPlan:
    """Return the plan whose runs a report shows. A table never mixes earlier defaults with today's."""
    notes = []
    if any(map(_names_removed_rule, plan.runs)):
        plan = replace(plan, runs=tuple(map(_replace_removed_rule, plan.runs)))
        notes.append("validated_mean is removed. The report shows its stored runs: write vetted_mean to train more")
    if _has_only_todays_runs(plan, stored_ids):
        return StoredPlan(_keep_people(plan, stored_ids), notes=notes)
    if translation := find_earlier_translation(plan, file, overrides, stored_ids):
        plan = translation
        notes.append(EARLIER_TRANSLATION)
    earlier = _find_earlier_runs(plan, stored_ids)
    if earlier and _has_runs_with_todays_defaults(plan, stored_ids):
        notes.append(_describe_unused_runs(earlier))
    elif earlier:
        runs = (earlier[place].run if place in earlier else run for place, run in enumerate(plan.runs))
        plan = replace(plan, runs=tuple(runs))
        notes.append(f"{_describe_runs(earlier)}. The report shows them, and `byzflow sweep` trains them anew")
    plan = match_early_exchange(plan, stored_ids)
    return StoredPlan(_keep_people(plan, stored_ids), _map_ids(plan), notes)


def select_stored_part(
    plan: Plan, index: int, parts: int, trained: Mapping[int, Collection[str]]
) -> list[PlannedRun] | None:
    """Return the runs of a part if the sweep began with another division than today's; None if it did not.

    `trained` are the stored ids by the part that trained them.
    """

    def is_stored_division(part_of: Mapping[str, int]) -> bool:
        return all(part_of.get(id, part) == part for part, ids in trained.items() for id in ids)

    part_of = plan.divide(parts)
    if is_stored_division(part_of) and all(id in part_of for ids in trained.values() for id in ids):
        return None
    runs = plan.select_part(0, 1)
    ids = {run.id: list_stored_ids(run) for run in runs}
    order = sorted(runs, key=lambda run: (run.cost, ids[run.id][-1]))  # up to 0.15, by the last id
    divisions = [
        {id: part_of[run.id] for run in runs for id in ids[run.id]},
        {id: number % parts for number, run in enumerate(order) for id in ids[run.id]},
    ]
    by_digest = {run.id: int(ids[run.id][-1], 16) % parts for run in runs}  # early 0.1
    division = next(filter(is_stored_division, divisions), by_digest)
    return [run for run in runs if division[run.id] == index]


def upgrade_auto_rules(stored: Mapping[str, str]) -> dict[str, str]:
    """Return the rules for which "auto" stood when a sweep began, by the kind of run. A removed rule is left out."""
    rules = {kind: _read_auto_rule(stored, kind) for kind in POLICIES}
    return {kind: rule for kind, rule in rules.items() if rule and not VALIDATED_MEAN.search(rule)}


def _read_auto_rule(stored: Mapping[str, str], kind: RunKind) -> str:
    if f"{kind} rule" in stored:
        return stored[f"{kind} rule"]
    # Up to 0.15, the entries had the bare kind as their key, and three kinds shared one.
    if kind not in ("server", "fixed f", "validated") or "server" not in stored:
        return stored.get(kind, "")
    rule = stored["server"]
    if rule.startswith(("vetted_mean", "validated_mean")) == (kind == "validated"):
        return rule
    return POLICIES["validated" if kind == "validated" else "fixed f"].rule


def _has_only_todays_runs(plan: Plan, stored_ids: Collection[str]) -> bool:
    return {run.id for run in plan.runs}.issuperset(stored_ids)


# Tables without `data.person` up to 0.16


def _keep_people(plan: Plan, stored_ids: Collection[str]) -> Plan:
    """Return a begun sweep with the column that it took for the person. Its runs keep their ids."""
    lacks_person = any(run.config.data.person is None and is_data_path(run.config.data.name) for run in plan.runs)
    if not lacks_person or not any(_is_stored(run, stored_ids) for run in plan.runs):
        return plan
    return replace(plan, runs=tuple(map(_keep_person, plan.runs)))


def _keep_person(run: PlannedRun) -> PlannedRun:
    data = run.config.data
    person = find_person(run.config)[0] if data.person is None else None
    if person is None:
        return run
    config = replace_keys(run.config, "data", person=person, split="rows" if person == "row" else data.split)
    return _PinnedRun(run.point, config, run.auto, run.exchange_source, run.id)


# The ids and the exchange of early 0.1


@dataclass(frozen=True)
class _PinnedRun(PlannedRun):
    """A run with a removed setting, or without a required one, from which today's code cannot compute its id."""

    stored_id: str = ""

    @property
    def id(self) -> str:
        return self.stored_id


def list_stored_ids(run: PlannedRun) -> tuple[str, ...]:
    """Return the id of a run, and after it any id under which an early state of 0.1 stored the same run."""
    if isinstance(run, _PinnedRun):
        return (run.id,)
    config = run.config
    if identity.find_graph(config) != "star":
        with suppress(SpecError):  # it took the aggregator of a star for a graph that the schema names
            return tuple(dict.fromkeys([run.id, identity.hash_settings(identity.resolve_settings(config, "star", ""))]))
    elif config.federation.exchange == "gradients" and identity.has_updates_for_attackers_alone(config):
        settings = identity.resolve_id_settings(config)  # "gradients" was the default
        del settings["federation"]["exchange"]
        return run.id, identity.hash_settings(settings)
    return (run.id,)


def _is_stored(run: PlannedRun, stored_ids: Collection[str]) -> bool:
    return run.id in stored_ids or any(id in stored_ids for id in list_stored_ids(run))


def _map_ids(plan: Plan) -> dict[str, str]:
    return {id: run.id for run in plan.runs for id in list_stored_ids(run)[1:]}


def apply_early_exchange(run: PlannedRun) -> PlannedRun:
    """Return the run as an early state of 0.1 trained it: the exchange depended on the aggregator."""
    if run.exchange_source == "given f":
        return PlannedRun(run.point, replace_keys(run.config, "federation", exchange=""))
    is_unnamed = not run.config.federation.exchange and not isinstance(run, _PinnedRun)
    if is_unnamed and identity.has_updates_for_attackers_alone(run.config):
        return replace(run, config=replace_keys(run.config, "federation", exchange="gradients"))
    return run


def match_early_exchange(plan: Plan, stored_ids: Collection[str]) -> Plan:
    """Return the plan with the early exchange if its sweep began so. A table never mixes two exchanges."""
    if all(_is_stored(run, stored_ids) for run in plan.runs):
        return plan
    runs = tuple(map(apply_early_exchange, plan.runs))
    has_begun = any(old is not run and _is_stored(old, stored_ids) for run, old in zip(plan.runs, runs, strict=True))
    return replace(plan, runs=runs) if has_begun else plan


# ByzFL's config.json up to 0.3


def find_earlier_translation(
    plan: Plan, file: str, overrides: Iterable[str], stored_ids: Collection[str]
) -> Plan | None:
    """Return the sweep as 0.3 translated this file of ByzFL, if its runs are the stored ones.

    The result is None as soon as a run of today's `plan` is stored, so that a table never has runs of both.
    """
    path = Path(file)
    data = read_config_file(path) if path.is_file() else {}
    if "benchmark_config" not in data:
        return None
    try:
        earlier = make_plan(_translate_as_0_3(data, file), path, overrides)
        earlier_ids = {id for run in match_early_exchange(earlier, stored_ids).runs for id in list_stored_ids(run)}
    except SpecError:  # that release refused the file
        return None
    current_ids = {id for run in plan.runs for id in list_stored_ids(run)}
    has_earlier_runs = not (earlier_ids - current_ids).isdisjoint(stored_ids)
    has_current_runs = not (current_ids - earlier_ids).isdisjoint(stored_ids)
    return earlier if has_earlier_runs and not has_current_runs else None


def _translate_as_0_3(data: Mapping[str, Any], source: str) -> dict[str, Any]:
    byzfl = find_reader(data, tables=())  # the module byzflow_compat.byzfl
    tables = byzfl._read_tables(data, source, lambda text: None)
    if byzfl._as_list(tables["model"].get("optimizer_name", "SGD")) != ["SGD"]:
        raise SpecError(f"{source}: model.optimizer_name: byzflow 0.3 had only SGD")
    krums = {"Krum": "krum(neighbors=n-f-1)", "MultiKrum": "multi_krum(neighbors=n-f-1)"}
    searches = {
        "Optimal_InnerProductManipulation": "opt_ipm(evaluations=20)",
        "Optimal_ALittleIsEnough": "opt_alie(evaluations=20)",
    }
    vocabulary = byzfl._Vocabulary(
        models={"cnn_mnist": "cnn", "fc_mnist": "mlp", "logreg_mnist": "softmax"},
        operators=byzfl.OPERATORS | krums,
        attacks=byzfl.ATTACKS | searches,
        weight_decay=0.0,
        batch_size=25,
    )
    return dict(byzfl._translate_sweep(tables, byzfl._drop_null_keys(data), vocabulary, source))


# The defaults, `validated_mean` and `data.reader` up to 0.15


def _find_earlier_runs(plan: Plan, stored_ids: Collection[str]) -> dict[int, _EarlierRun]:
    """Return the stored runs that have other settings than the plan's, by their place in the plan."""
    found = {}
    for place, run in enumerate(plan.runs):
        for earlier in _list_earlier_runs(run):
            old = earlier.run
            if old.id != run.id and (_is_stored(old, stored_ids) or _is_stored(apply_early_exchange(old), stored_ids)):
                found[place] = earlier
                break
    return found


def _has_runs_with_todays_defaults(plan: Plan, stored_ids: Collection[str]) -> bool:
    """Return whether a stored run is one of the plan that the same file did not give up to 0.15."""
    earlier_ids = set()
    for run in plan.runs:
        earlier = next(_list_earlier_runs(run), None)
        earlier_ids.add(run.id if earlier is None else earlier.run.id)
    removed = _find_earlier_runs(plan, stored_ids)
    replaced_ids = {plan.runs[place].id for place in removed}
    return any(run.id in stored_ids and (run.id in replaced_ids or run.id not in earlier_ids) for run in plan.runs)


def _describe_runs(earlier: Mapping[int, _EarlierRun]) -> str:
    settings = dict.fromkeys(setting for run in earlier.values() for setting in run.settings)
    if not settings:
        return f"{len(earlier)} stored runs exchanged gradients, but beside aggregators with an f they exchange updates"
    return f"{len(earlier)} stored runs have earlier defaults or removed settings: {', '.join(settings)}"


def _describe_unused_runs(earlier: Mapping[int, _EarlierRun]) -> str:
    note = f"{_describe_runs(earlier)}. They stay in the database"
    if any(old.run.config.data.reader or old.run.config.data.screening for old in earlier.values()):
        return note
    if any(old.settings for old in earlier.values()):
        return f"{note}: set these values in the file, and `byzflow report` shows them"
    return f"{note}: remove those aggregators from the file to see them"


def _list_earlier_runs(run: PlannedRun) -> Iterator[_EarlierRun]:
    """Yield what the same file gave up to 0.15, and then the runs with settings that are removed since."""
    if isinstance(run, _PinnedRun):
        return
    with suppress(SpecError):  # that release refused the run too
        resolved = identity.resolve_config(run.config)
        earlier = _apply_earlier_defaults(run, resolved)
        yield earlier
        if is_data_path(run.config.data.name):
            yield _apply_legacy_reader(earlier)
            yield _apply_screening(_EarlierRun(run, ()))
            yield _apply_screening(earlier)
        if run.auto is not None and run.auto.kind == "validated":
            for rule in REMOVED_AUTO_RULES:
                spec = _expand_earlier_auto(run, resolved, rule)
                old = replace(earlier.run, config=replace_keys(earlier.run.config, "aggregation", aggregator=spec))
                yield _EarlierRun(_replace_removed_rule(old), (repr(spec), *_list_split_settings(old.config)))


def _get_earlier_f(resolved: Resolved) -> int:
    """An omitted f was the number of attackers."""
    f = resolved.config.aggregation.f
    return resolved.group.attackers if f is None else f


def _expand_earlier_auto(run: PlannedRun, resolved: Resolved, rule: str) -> str:
    assert run.auto is not None
    return expand_auto(run.auto.spec, rule, _get_earlier_f(resolved))


def _apply_earlier_defaults(run: PlannedRun, resolved: Resolved) -> _EarlierRun:
    """Return a run that names the split and the aggregator of 0.15."""
    spec, f = run.config.aggregation.aggregator, _get_earlier_f(resolved)
    if spec is None:
        spec = EARLIER_DEFAULTS[resolved.kind] if f else "mean"
    elif run.auto is not None:
        spec = _expand_earlier_auto(run, resolved, run.auto.rule)
    spec = str(parse_aggregator(spec, f))
    config = replace_keys(run.config, "aggregation", aggregator=spec)
    if run.exchange_source == "default f":
        config = replace_keys(config, "federation", exchange="")
    config = apply_earlier_split(config)
    settings = [] if spec == str(resolved.aggregator) else [repr(spec)]
    return _EarlierRun(replace(run, config=config), (*settings, *_list_split_settings(config)))


def _list_split_settings(config: Config) -> list[str]:
    settings = []
    if config.data.split == "rows":
        settings.append('data.split = "rows"')
    if config.data.test_files is False:
        settings.append("data.test_files = false")
    return settings


def _pin(run: PlannedRun, config: Config, settings: Mapping[str, Any]) -> _PinnedRun:
    return _PinnedRun(run.point, config, run.auto, run.exchange_source, identity.hash_settings(settings))


def _apply_legacy_reader(earlier: _EarlierRun) -> _EarlierRun:
    split_settings = _list_split_settings(earlier.run.config)
    config = replace_keys(earlier.run.config, "data", reader="legacy", split=None, test_files=None)
    settings = identity.resolve_id_settings(config)
    settings["data"]["reader"] = "legacy"
    others = (setting for setting in earlier.settings if setting not in split_settings)
    return _EarlierRun(_pin(earlier.run, config, settings), (*others, 'data.reader = "legacy"'))


def _apply_screening(earlier: _EarlierRun) -> _EarlierRun:
    settings = identity.resolve_id_settings(earlier.run.config)
    settings["data"]["screening"] = "sites"
    config = replace_keys(earlier.run.config, "data", screening="sites")
    return _EarlierRun(_pin(earlier.run, config, settings), (*earlier.settings, 'data.screening = "sites"'))


def _names_removed_rule(run: PlannedRun) -> bool:
    return VALIDATED_MEAN.search(run.config.aggregation.aggregator or "") is not None


def _replace_removed_rule(run: PlannedRun) -> PlannedRun:
    """Return a run of `validated_mean` with its stored id. Its configuration has `vetted_mean`, which still parses."""
    spec = run.config.aggregation.aggregator or ""
    if (stage := VALIDATED_MEAN.search(spec)) is None:
        return run
    arguments = re.findall(r"([\w-]+)\s*=\s*([^\s,]+)", stage["arguments"] or "")
    values = {name.replace("-", "_"): parse_literal(text) for name, text in arguments}
    successor = f"vetted_mean(f={values['f']})" if "f" in values else "vetted_mean"
    config = replace_keys(run.config, "aggregation", aggregator=spec.replace(stage[0], successor))
    f = _get_earlier_f(identity.resolve_config(config))
    config = replace_keys(config, "aggregation", aggregator=str(parse_aggregator(spec.replace(stage[0], successor), f)))
    config = apply_earlier_split(config)
    written = ""
    for name, default in VALIDATED_DEFAULTS.items():
        value = values.get(name, default)
        if value != default:
            written += f", {name}={format_spec_value(float(value) if type(value) is int else value)}"
    settings = identity.resolve_id_settings(config)
    table = settings["aggregation"]
    table["aggregator"] = re.sub(r"vetted_mean\((f=\d+)\)", rf"validated_mean(\1{written})", table["aggregator"])
    return _pin(run, config, settings)
