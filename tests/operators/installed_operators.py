"""Builds any installed operator with valid parameters, and parametrizes tests over the operators."""

from collections.abc import Iterable
from typing import Any

import pytest

import byzflow
from byzflow.operators import Operator
from byzflow.parameters import list_parameters
from byzflow.registry.auto import ADVISED
from byzflow.registry.plugins import Entry
from byzflow.registry.spec import build_operator
from tests.tiers import weekly_except

REQUIRED_PARAMETERS: dict[str, Any] = {
    "tau": 1.0,
    "reference_index": 3,
    "threshold": 1.5,
}  # parameters without a default, by name
INNER_SPECS = {
    "first": "ipm",
    "second": "gaussian",
    "attack": "min_max",
    "rule": "trimmed_mean",
}  # operators inside one
# The defaults, and some of each kind of operator. Broad sweeps take the others once a week.
TYPICAL_NAMES = (
    "mean median trimmed_mean meamed krum geometric_median centered_clipping caf "
    "fltrust layerwise clamped_gossip arc nnm bucketing clipping alie ipm gaussian mimic"
)
AUTO_STAGE_NAMES = [stage.name for spec in ADVISED.values() for stage in byzflow.parse(spec, f=1).parts]
TYPICAL_ENTRIES = [byzflow.installed().find(name) for name in (*TYPICAL_NAMES.split(), *AUTO_STAGE_NAMES)]


def parametrize_operators_by_tier(entries: Iterable[Entry]) -> pytest.MarkDecorator:
    """Run a test for each of these operators, but only once a week for those that are not typical."""
    entries = list(entries)
    cases = weekly_except(entries, [entry for entry in entries if entry in TYPICAL_ENTRIES])
    return pytest.mark.parametrize("entry", cases, ids=lambda entry: entry.operator.name)


def make_operator(entry: Entry, f: int) -> Operator:
    names = {parameter.name for parameter in list_parameters(entry.operator)}
    inner = {name: byzflow.parse(spec, f=f) for name, spec in INNER_SPECS.items()}
    return build_operator(
        entry.operator, {name: value for name, value in (REQUIRED_PARAMETERS | inner).items() if name in names}, f
    )
