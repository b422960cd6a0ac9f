"""A setting has the same range as a key of a file and as an argument in Python."""

from __future__ import annotations

from dataclasses import fields
from typing import Any

import msgspec
import pytest

from byzflow.config import config
from byzflow.config.typed_file import get_fields
from byzflow.errors import ByzflowError
from byzflow.federation.clusters import Clusters
from byzflow.federation.rounds.schedule import Rounds
from byzflow.federation.runtime.supervision import Supervision
from byzflow.learning.optimizer import OptimizerStep

BOTH = {
    Rounds: config.FederationSection,
    Clusters: config.ClustersSection,
    Supervision: config.NodesSection,
    OptimizerStep: config.TrainingSection,
}
"""Arguments of these classes that are keys of the same name in a table."""
BESIDE = {"staleness": {"latency": 1.0}}
"""Further arguments without which some have no effect."""


def refused(make: Any, *given: Any, **settings: Any) -> bool:
    try:
        make(*given, **settings)
    except (ByzflowError, msgspec.ValidationError):
        return True
    return False


@pytest.mark.parametrize("component", BOTH, ids=lambda each: each.__name__)
def test_a_key_and_its_argument_have_one_range(component: type) -> None:
    keys, tried = get_fields(BOTH[component]), set()
    for name in (field.name for field in fields(component)):
        if name not in keys or all(refused(msgspec.convert, value, keys[name].type) for value in (0, 1)):
            continue  # holds no number
        for value in (-1, 0, 1, 2, -0.5, 0.5, 1.5):
            if isinstance(value, float) and refused(msgspec.convert, 1.5, keys[name].type):
                continue  # a whole number, or below 1
            as_key = refused(msgspec.convert, value, keys[name].type)
            as_argument = refused(component, **{name: value, **BESIDE.get(name, {})})
            assert as_key == as_argument, f"{name} = {value}: refused as a key: {as_key}, as an argument: {as_argument}"
            tried.add(name)
    assert tried
