"""`adaptive_mean` equals its reference on drawn rounds, and none of its thresholds can change unnoticed."""

import numpy as np
import pytest

from byzflow.aggregation.participation import aggregate_round
from byzflow_aggregators.auto import adaptive_mean
from byzflow_aggregators.auto.steps import gross_faults, stretch_without_loss
from tests.reference.adaptive import AdaptiveMeanReference

THRESHOLDS = [
    (module, name)
    for module in (stretch_without_loss, gross_faults)
    for name in vars(module)
    if name.isupper() and name not in ("TINY", "MAX_NORM_RATIO")
]


def assert_run_matches_reference(seed):
    """From a drawn round on, three senders have another norm, direction, count or statistic."""
    random = np.random.default_rng(seed)
    n = random.choice([4, 7, 10, 10])
    d = random.choice([12, 400])
    shared, own = random.normal(size=(2, d))
    examples = np.ones(n)
    examples[: random.choice([1, 3])] = random.choice([1, 2, 20])
    onset = random.choice([0, 0, 2])
    factor = 100 ** random.random()
    direction = random.uniform(-0.5, 1) * shared + random.choice([0, 2]) * own
    rounds = []
    for number in range(5):
        updates = shared + 0.5 * random.normal(size=(n, d))
        updates[examples > 1] *= 8
        statistics = np.ones(n)
        if number >= onset:
            updates[:3] = factor * (direction + random.normal(size=(1 if seed % 9 == 0 else 3, d)))
            statistics[:3] = 200 ** random.random()
        if number == 3 and seed % 2:
            updates *= -random.uniform(1, 3)
        rounds.append((updates, statistics))
    assert_rounds_match_reference(rounds, examples)


def assert_rounds_match_reference(rounds, examples):
    reference = AdaptiveMeanReference(2)
    state = {}
    for updates, statistics in rounds:
        model_norm = 50 * updates.shape[1] ** 0.5
        facts = {"reported_examples": examples, "statistics_norms": statistics, "model_norm": model_norm}
        result = aggregate_round(adaptive_mean.AdaptiveMean(f=2), updates, 1, extras=state | facts)
        state = dict(result.state)
        expected = reference.run_round(2, updates, *facts.values())
        assert state.get("raised_f", 2) == reference.f
        assert np.allclose(result.value, expected.step, 1e-7, 1e-7)
        names = ("usual_norm", "peak_median", "stretch_limit")
        expected_state = (reference.usual_norm, reference.peak_median, reference.limit)
        assert [state[name] for name in names] == pytest.approx(expected_state)


def assert_runs_match_reference(count):
    ones = np.ones(10)
    noise = np.random.default_rng(0).normal(size=(5, 10, 1000))
    examples = np.array([20] + [1] * 9)
    updates = np.sqrt(examples)[:, None] * (1 + noise)
    updates[0] *= -1  # one reversal lowers the ceiling of the stretch
    assert_rounds_match_reference([(rows, ones) for rows in updates], examples)
    for share in np.linspace(0.03, 0.15, 9):  # the long updates agree more and more with the others
        assert_rounds_match_reference([(np.vstack([20 * (share + noise[0, :3]), 1 + noise[0, 3:]]), ones)], ones)
    for seed in range(count):
        assert_run_matches_reference(seed)


@pytest.mark.parametrize("count", [20, pytest.param(600, marks=[pytest.mark.slow, pytest.mark.weekly])])
def test_each_round_equals_the_reference(count):
    assert_runs_match_reference(count)


@pytest.mark.slow
@pytest.mark.weekly
@pytest.mark.parametrize("factor", [0.75, 1.25])
@pytest.mark.parametrize(("module", "name"), THRESHOLDS)
def test_a_threshold_that_changes_by_a_quarter_is_noticed(module, name, factor, monkeypatch):
    monkeypatch.setattr(module, name, factor * getattr(module, name))
    with pytest.raises(AssertionError):
        assert_runs_match_reference(600)
