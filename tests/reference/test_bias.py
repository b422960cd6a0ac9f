"""Each step of `monitored_mean(detect_bias=true, discount_repeats=true)` equals its reference."""

import numpy as np
import pytest

from byzflow.aggregation.bias_test import BiasTest
from byzflow.aggregation.participation import aggregate_round
from byzflow.aggregation.sender_history import HISTORY, SenderHistory
from byzflow_aggregators.auto.monitored_mean import MonitoredMean
from tests.reference.bias import BiasReference

SIZES = (300, 7, 1, 40)


def draw_steps(case, n, f):
    generator = np.random.default_rng(0)
    scales = generator.lognormal(size=sum(SIZES))
    rows = scales * (1 + generator.normal(size=(200, n, sum(SIZES))))
    offsets = scales * generator.normal(size=(n, sum(SIZES)))
    rows[5:40, :f] += 0.5 * offsets[:f]
    if case == "accomplices and a fault":
        rows[:, 1] = rows[:, 0]
        rows[30:50, -1] *= -1
    elif case == "spikes":
        rows[::15, 0] *= 50
    elif case == "fixed shards":
        rows += 0.15 * offsets
        rows[100:, 0] += 1.5 * offsets[0]
    elif case == "repeated batches":
        rows = rows[::5].repeat(5, 0)
        rows[100:, 0] *= -10
    return rows


@pytest.mark.medium
@pytest.mark.parametrize(
    ("case", "n", "f"),
    [
        ("bias", 3, 1),
        ("accomplices and a fault", 7, 2),
        ("spikes", 4, 1),
        ("fixed shards", 5, 1),
        ("repeated batches", 4, 1),
    ],
)
def test_each_step_equals_the_reference(case, n, f, monkeypatch):
    shares, add_step, add_scores = [], BiasTest.add_step, SenderHistory.add_scores

    def record_shares(self, gram, step_shares, *rest):
        shares[:] = step_shares
        add_step(self, gram, step_shares, *rest)

    def pass_scores(self, scores, *rest, **options):
        reference.add_scores(scores)
        add_scores(self, scores, *rest, **options)

    monkeypatch.setattr(SenderHistory, "add_scores", pass_scores)
    monkeypatch.setattr(BiasTest, "add_step", record_shares)
    reference, state, was_faulty, excluded = BiasReference(n, f, SIZES), {}, np.zeros(n, bool), []
    for rows in draw_steps(case, n, f):
        arrays = [np.split(row, np.cumsum(SIZES)[:-1]) for row in rows]
        result = aggregate_round(MonitoredMean(f, detect_bias=True, discount_repeats=True), arrays, extras=state)
        state = result.state
        test = BiasTest.from_entries(state[HISTORY], discount_repeats=True)
        is_faulty = test.history.excluded_steps > 0
        reference.add_step(rows, np.array(shares), was_faulty, is_faulty)
        was_faulty = is_faulty
        np.testing.assert_allclose(test._sums, reference.sums, atol=1e-4)
        np.testing.assert_allclose(test._evidence, reference.evidence, atol=1e-3)
        np.testing.assert_allclose(test.history.evidence, reference.symptom_evidence, atol=1e-3)
        np.testing.assert_allclose(test._persistence, reference.persistence, rtol=1e-4)
        assert test.excluded_steps.tolist() == reference.steps.tolist()
        assert (result.weights == 0).tolist() == (is_faulty | (reference.steps > 0)).tolist()
        excluded.append(is_faulty[0] if case == "repeated batches" else reference.steps.any())
    assert any(excluded)
    assert reference.persistence > 1.5 or case not in ("fixed shards", "repeated batches")
