"""A setting has the same range as a key of a file and as an argument in Python."""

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

SECTION_BY_CLASS = {
    Rounds: config.FederationSection,
    Clusters: config.ClustersSection,
    Supervision: config.NodesSection,
    OptimizerStep: config.TrainingSection,
}
"""Arguments of these classes that are keys of the same name in a table."""
PREREQUISITES = {"staleness": {"latency": 1.0}}
"""Further arguments without which some have no effect."""


def is_rejected(make: Any, *arguments: Any, **settings: Any) -> bool:
    try:
        make(*arguments, **settings)
    except ByzflowError, msgspec.ValidationError:
        return True
    return False


@pytest.mark.parametrize("component", SECTION_BY_CLASS, ids=lambda component: component.__name__)
def test_a_key_and_its_argument_have_one_range(component: type) -> None:
    keys, checked_names = get_fields(SECTION_BY_CLASS[component]), set()
    for name in (field.name for field in fields(component)):
        if name not in keys or all(is_rejected(msgspec.convert, value, keys[name].type) for value in (0, 1)):
            continue  # holds no number
        for value in (-1, 0, 1, 2, -0.5, 0.5, 1.5):
            if isinstance(value, float) and is_rejected(msgspec.convert, 1.5, keys[name].type):
                continue  # a whole number, or below 1
            as_key = is_rejected(msgspec.convert, value, keys[name].type)
            as_argument = is_rejected(component, **{name: value, **PREREQUISITES.get(name, {})})
            assert as_key == as_argument, f"{name} = {value}: refused as a key: {as_key}, as an argument: {as_argument}"
            checked_names.add(name)
    assert checked_names
