"""Finds the runs that earlier releases have stored for a sweep whose file leaves a changed default to byzflow."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import replace
from typing import TYPE_CHECKING

from byzflow.config.config import replace_keys
from byzflow.errors import SpecError
from byzflow.registry.policies import POLICIES, RunKind

if TYPE_CHECKING:
    from byzflow.experiments.plan import Plan, PlannedRun


def read_stored_rule(stored_rules: Mapping[str, str], kind: RunKind) -> str:
    """Return the rule for which "auto" stood in a kind of run when the sweep began; "" if it has no such run."""
    if f"{kind} rule" in stored_rules:
        return stored_rules[f"{kind} rule"]
    # Up to 0.15, the entries had the bare kind as their key, and three kinds shared one.
    if kind not in ("server", "fixed f", "validated") or "server" not in stored_rules:
        return stored_rules.get(kind, "")
    rule = stored_rules["server"]
    if rule.startswith(("vetted_mean", "validated_mean")) == (kind == "validated"):
        return rule
    return POLICIES["validated" if kind == "validated" else "fixed f"].rule


def find_earlier_runs(plan: Plan, stored_ids: Collection[str]) -> dict[int, PlannedRun]:
    """Return the stored runs that an earlier release trained with other defaults, by their place in the plan."""
    if set().union(*(run.ids for run in plan.runs)).issuperset(stored_ids):
        return {}  # without torch, where the ids are known
    earlier = {}
    for place, run in enumerate(plan.runs):
        try:
            old = _apply_earlier_defaults(run)
            candidates = [old] if old.legacy_run is None else [old, old.legacy_run]
            if old.id != run.id and any(id in stored_ids for candidate in candidates for id in candidate.ids):
                earlier[place] = old
        except SpecError:  # that release refused the run too
            continue
    return earlier


def select_reported_plan(plan: Plan, stored_ids: Collection[str]) -> tuple[Plan, str]:
    """Return the plan whose runs a report shows, and a note. A table never mixes earlier defaults with today's."""
    earlier = find_earlier_runs(plan, stored_ids)
    has_todays_runs = any(id in stored_ids for place in earlier for id in plan.runs[place].ids)
    if not earlier or has_todays_runs:
        return plan, describe_earlier_runs(earlier)
    runs = tuple(earlier.get(place, run) for place, run in enumerate(plan.runs))
    note = f"{_describe_defaults(earlier)}. The report shows them, and `byzflow sweep` trains today's defaults"
    return replace(plan, runs=runs), note


def describe_earlier_runs(earlier: Mapping[int, PlannedRun]) -> str:
    """Return a note on stored runs that are not used; "" without any."""
    if not earlier:
        return ""
    return f"{_describe_defaults(earlier)}. They stay in the database: set these values in the file to see them"


def _describe_defaults(earlier: Mapping[int, PlannedRun]) -> str:
    specs = dict.fromkeys(repr(run.config.aggregation.aggregator) for run in earlier.values())
    for run in earlier.values():
        if run.config.data.split == "rows":
            specs['data.split = "rows"'] = None
        if run.config.data.test_files is False:
            specs["data.test_files = false"] = None
    return f"{len(earlier)} stored runs have earlier defaults for the aggregator, f or the split: {', '.join(specs)}"


def _apply_earlier_defaults(run: PlannedRun) -> PlannedRun:
    """Return a run that names the split and aggregator of 0.15, where an omitted f was the number of attackers."""
    from byzflow.aggregation.upgrade import EARLIER_DEFAULTS
    from byzflow.config.resolved import Resolved
    from byzflow.config.schemas import resolve_topology
    from byzflow.config.stored_split import apply_earlier_split
    from byzflow.registry.auto import expand_auto
    from byzflow.registry.spec import parse_aggregator

    section = run.config.aggregation
    resolved = Resolved(run.config, resolve_topology(run.config))
    f = resolved.group.attackers if section.f is None else section.f
    spec = section.aggregator
    if spec is None:
        spec = EARLIER_DEFAULTS[resolved.kind] if f else "mean"
    elif run.auto is not None:
        spec = expand_auto(run.auto.spec, run.auto.rule, f)
    config = replace_keys(run.config, "aggregation", aggregator=str(parse_aggregator(spec, f)))
    if run.follows_default_f:
        config = replace_keys(config, "federation", exchange="")
    return replace(run, config=apply_earlier_split(config))
