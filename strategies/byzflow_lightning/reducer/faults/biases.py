"""Tells since when a rank has had a bias and in which arrays, and when the test for a bias stands down."""

from logging import getLogger
from weakref import WeakKeyDictionary

import numpy as np

from byzflow import Aggregation
from byzflow.aggregation.bias_test import BIAS, EXCLUDED_STEPS, PERSISTENCE, SCALARS, WIDTH, BiasTest, measure_bias
from byzflow.aggregation.sender_history import COLUMNS, HISTORY, stack_entries
from byzflow.common.text.name_lists import join_names
from byzflow.engine.passes.sketch import Placement, count_buckets, find_placement
from byzflow.errors import sanitize_line
from byzflow.gram import Floats
from byzflow.layout import Layout
from byzflow.operators import Exclusion
from byzflow_lightning.reducer.faults.fault_log import FaultLog

log = getLogger("byzflow_lightning")
# Only "auto" on real ranks has the argument.
KEEP_RANKS = "pass exchangeable=False, or use the aggregator monitored_mean(exchangeable=false)"
CHECK_BIASED = (
    "resume from a checkpoint from before the deviation began, or start anew: exclusion does not remove a backdoor "
    "that is already learned. Check this rank's data, code and device. If the cause is harmless, such as a term of "
    f"the loss that only it has, or its own running normalizer or other state, {KEEP_RANKS}"
)
DRIFT = (
    "most ranks drift apart, so a rank that keeps deviating in one direction is now excluded only in extreme cases. "
    "The other tests go on. Likely causes are several steps on one batch, a fixed shard for each rank, a missing "
    "call of the sampler's set_epoch, or state that each rank keeps, such as a replay buffer or a hidden state. Next: "
    "shuffle the data over all ranks in each epoch; if the cause is intended, do nothing"
)
# Above `MAX_PERSISTENCE`, which three healthy ranks may pass for a while.
MIN_REPORTED_PERSISTENCE = 2.0
# It is divided by the buckets: the persistence of a few parameters varies far more by chance.
CHANCE_PERSISTENCE = 10.0
# The evidence begins to grow only once the sum has found its direction.
ONSET_LAG_STEPS = 10
MAX_NAMED_ARRAYS = 3
MIN_ARRAY_RATIO = 0.5  # of the largest array's part in the bias


class BiasLog:
    """Reads the `BiasTest` of each aggregation of a reduction."""

    def __init__(self, fault_log: FaultLog) -> None:
        self._fault_log = fault_log
        self._biases: dict[int, tuple[float, list[str]]] = {}  # the age in reductions and the arrays, by row
        self._counts = WeakKeyDictionary[object, tuple[int, int]]()  # each source's first step, and reductions since
        self._has_reported_drift = False

    def add_aggregation(self, result: Aggregation, layout: Layout) -> None:
        entries = result.state[HISTORY]
        scalars = stack_entries(entries, COLUMNS + SCALARS)[:, COLUMNS:]
        max_persistence = MIN_REPORTED_PERSISTENCE + CHANCE_PERSISTENCE / max(float(scalars[:, WIDTH].max()), 1)
        if scalars[:, PERSISTENCE].max() > max_persistence and not self._has_reported_drift:
            self._has_reported_drift = True
            if self._fault_log.is_writer:
                log.warning("step %d: %s", self._fault_log.step, DRIFT)
        if not scalars[:, EXCLUDED_STEPS].any():
            return
        test = BiasTest.from_entries(entries)
        placement = find_placement(layout)
        for row in np.flatnonzero(test.excluded_steps).tolist():
            steps, difference = measure_bias(test, row)
            age = steps + ONSET_LAG_STEPS
            earlier_age, arrays = self._biases.get(row, (0.0, []))
            self._biases[row] = max(age, earlier_age), arrays + _list_biased_arrays(difference, placement)

    def add_details(self, exclusions: dict[int, Exclusion], source: object) -> dict[int, Exclusion]:
        """End a reduction, and return its exclusions by row, with the onset and the arrays of each bias."""
        step = self._fault_log.step
        first_step, count = self._counts.get(source, (step, 0))
        self._counts[source] = first_step, count + 1
        steps_per_reduction = (step - first_step) / count if count else 1  # each optimizer adds to `global_step`
        biases, self._biases = self._biases, {}
        detailed = dict(exclusions)
        for row, (age, arrays) in biases.items():
            if row in exclusions and exclusions[row].reason == BIAS:
                reason = f"{BIAS}, since about step {max(0, step - age * steps_per_reduction):.0f}"
                if arrays:
                    reason += f", most in {join_names(arrays, MAX_NAMED_ARRAYS)}"
                detailed[row] = Exclusion(sanitize_line(reason))
        return detailed


def _list_biased_arrays(difference: Floats, placement: Placement) -> list[str]:
    """Return the names of the arrays in which a sum is furthest from the others, the furthest first."""
    counts = count_buckets(placement.sizes)
    squares = difference**2
    if len(squares) != counts.sum():  # an aggregation without a sketch keeps the earlier sums
        return []
    parts = np.bincount(np.repeat(np.arange(len(counts)), counts), squares)
    largest = [k for k in np.argsort(-parts)[:MAX_NAMED_ARRAYS] if parts[k] >= MIN_ARRAY_RATIO * parts.max()]
    return [placement.names[k] for k in largest if placement.names[k]]
