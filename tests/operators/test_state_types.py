"""The types of `state` name exactly the parts that the aggregators declare."""

from typing import get_type_hints

import pytest

from byzflow.engine.declared_state import get_declared_state
from byzflow_aggregators.auto.adaptive_mean import AdaptiveMean
from byzflow_aggregators.auto.screened_mean import ScreenedMean
from byzflow_aggregators.auto.states import AdaptiveState, BySender, ScreeningState, VettedState
from byzflow_aggregators.auto.vetted_mean import VettedMean


@pytest.mark.parametrize(
    ("aggregator", "state_type"),
    [(AdaptiveMean, AdaptiveState), (ScreenedMean, ScreeningState), (VettedMean, VettedState)],
)
def test_the_type_has_the_declared_parts(aggregator, state_type):
    typed = {name: hint is BySender for name, hint in get_type_hints(state_type).items()}
    declared = {name: part.is_by_sender and not part.is_vector for name, part in get_declared_state(aggregator).items()}
    assert typed == declared
