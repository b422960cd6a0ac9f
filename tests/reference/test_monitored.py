"""Each step of `monitored_mean` has the weights and the evidence of its reference."""

import numpy as np
import pytest

from byzflow.aggregation.bias_test import BiasTest
from byzflow.aggregation.sender_history import HISTORY, SenderHistory
from byzflow_aggregators.auto.monitored_mean import MonitoredMean
from tests.reference.bias import BiasReference
from tests.reference.monitored import MonitoredMeanReference

SIZE = 60


def draw_steps(case, n, steps):
    """The norms vary from step to step, and shrink. Faults begin in the fifth step."""
    generator = np.random.default_rng(0)
    rows = 1 + generator.normal(size=(steps, n, SIZE))
    offsets = generator.normal(size=(n, SIZE))
    if case == "repeated batches":
        rows = rows[::6].repeat(6, 0)
        rows[4:, 0] *= -3
    elif case == "bias":
        rows[4:, :2] += 1.5 * offsets[:2]
        rows[30:, -1] *= -1
    else:
        rows *= generator.lognormal(0, 0.5, (steps, n, 1)) * 0.9 ** np.arange(steps)[:, None, None]
        rows[4:, 0] *= -4
        rows[4:, 1] *= 1e-4
        rows[6:, 2] *= np.geomspace(2, 1e6, steps - 6)[:, None]
    return rows


@pytest.mark.parametrize(
    ("case", "n", "f", "votes", "steps", "detect_bias"),
    [
        ("gross faults", 7, 2, 0, 25, False),
        ("gross faults", 7, 3, 1, 25, False),
        ("gross faults", 4, 1, 0, 25, False),
        ("bias", 7, 2, 0, 50, True),
        ("repeated batches", 4, 1, 0, 48, True),
    ],
)
def test_each_step_equals_the_reference(case, n, f, votes, steps, detect_bias):
    rule = MonitoredMean(f, detect_bias=detect_bias, discount_repeats=detect_bias)
    reference = MonitoredMeanReference(n, f, BiasReference(n, f, [SIZE]) if detect_bias else None)
    state = {}
    for step, rows in enumerate(draw_steps(case, n, steps)):
        rows[n - votes :] = 0
        result = rule.explain(rows, neutral_votes=votes, **state)
        state = result.state
        assert np.allclose(result.weights, reference.compute_weights(rows, n - votes), 1e-4, 1e-12), step
        history = SenderHistory.from_entries(state[HISTORY])
        for name in ("evidence", "mean_norms", "peak_norms", "peak_ratios", "excess"):
            assert np.allclose(getattr(history, name), getattr(reference, name), 1e-4, 1e-4), (step, name)
        assert history.excluded_steps.tolist() == reference.steps.tolist(), step
        if detect_bias:
            bias = BiasTest.from_entries(state[HISTORY], discount_repeats=True)
            for name in ("evidence", "persistence", "pair_squares", "walks"):
                assert np.allclose(getattr(bias, f"_{name}"), getattr(reference.bias, name), 1e-3, 1e-3), (step, name)
    assert reference.steps.any()
    assert case != "bias" or reference.bias.steps.any()
    assert case != "repeated batches" or reference.bias.persistence > 2
