"""Choose between the usual mean and one that reacts to this round alone."""

import numpy as np

from byzflow.gram import Floats
from byzflow_aggregators.auto.steps.directions import Directions
from byzflow_aggregators.auto.steps.effects import Harms
from byzflow_aggregators.auto.steps.exclude import Decision, Excluded, ExclusionState
from byzflow_aggregators.auto.steps.notation import Mask
from byzflow_aggregators.auto.steps.outliers import damp_outliers
from byzflow_aggregators.auto.steps.validation import Validation


def choose_mean(
    validation: Validation,
    directions: Directions,
    harms: Harms,
    excluded: Excluded,
    is_in_group: Mask,
    damping: Floats,
    state: ExclusionState,
) -> Floats:
    """Return the factor of each vote, (n,), and record who is left out."""
    usual = np.where(excluded.is_harmful | excluded.is_opposed | is_in_group, 0.0, 1.0)
    if not harms.is_validated:
        usual *= damp_outliers(validation.updates, directions)
    alternative = np.where(excluded.is_worst | is_in_group, 0.0, damping)
    factors = validation.choose_better(usual * damping, alternative, harms.allowance)
    reasons = [excluded.is_harmful, excluded.is_opposed & (factors == 0), is_in_group]
    state.decision = np.select(reasons, [Decision.HARMFUL, Decision.OPPOSED, Decision.IN_GROUP], Decision.INCLUDED)
    return factors
