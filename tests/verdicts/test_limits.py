"""Each limit that keeps a healthy participant out of the verdict, or a faulty one in it, with a case on either side."""

import numpy as np
import pytest

from byzflow.aggregation.monitor import suspects
from byzflow.aggregation.monitor.suspects import Ratings, judge_updates, list_suspects
from byzflow.engine.declared_state import LossReport, make_exclusion
from byzflow.verdicts.evidence import Source
from byzflow.verdicts.rounds import Round
from byzflow.verdicts.training import describe_badly_served, judge_training


@pytest.mark.parametrize(("remaining_loss", "expected"), [(0.3, [0]), (0.2, [])])
def test_near_the_optimum_the_only_harmful_site_may_lag(remaining_loss, expected):
    rng = np.random.default_rng(0)
    common = rng.normal(size=400)
    options = {"exclusions": {0: make_exclusion(Source.VALIDATION, False, rounds=8)}}
    options |= {"validation": LossReport(1.0, remaining_loss), "ratings": Ratings(2, harmful=[0])}
    state = {}
    for _ in range(6):
        rows = common + 0.3 * rng.normal(size=(7, 400))
        rows[0] = 0.3 * common + rng.normal(size=400)
        state |= judge_updates(rows, range(7), state, **options)
    assert list(list_suspects(state)) == expected


@pytest.mark.parametrize(
    ("sizes", "is_noise"), [([0.2, 1, 1, 3, 12], [True, True, True, False, False]), ([0.2, 1, 1, 3, 8], [False] * 5)]
)
def test_a_short_update_is_excused_as_noise_only_beside_a_site_of_ten_times_the_size(sizes, is_noise):
    updates = [suspects._Update(0.1, 1.0, size, 0.5, 0.5, 0.0, False) for size in sizes]
    sample = np.random.default_rng(0).normal(size=(5, 20))
    suspects._mark_size_effects([{} for _ in sizes], updates, sample, peak_norm=10.0)
    assert [update.is_noise for update in updates] == is_noise


def make_metrics(accuracy, balanced, samples):
    recalls = {"recall/no": balanced, "recall/yes": balanced}
    return {"samples": samples, "accuracy": accuracy, "balanced_accuracy": balanced, **recalls}


@pytest.mark.parametrize(
    ("usual", "own", "is_named"),
    [
        pytest.param(0.9, (0.35, 0.35, 60), True, id="MIN_SKILL_GAP, beyond"),
        pytest.param(0.9, (0.42, 0.42, 60), False, id="MIN_SKILL_GAP, within"),
        pytest.param(0.9, (0.45, 0.45, 2000), True, id="MIN_SKILL_ERRORS, beyond"),
        pytest.param(0.9, (0.48, 0.48, 2000), False, id="MIN_SKILL_ERRORS, within"),
        pytest.param(1.0, (0.005, 0.5, 200), True, id="ERROR_RATE_SLACK, mirrored"),
        pytest.param(1.0, (0.02, 0.5, 200), False, id="ERROR_RATE_SLACK, other class shares"),
        pytest.param(0.9, (0.16, 0.5, 40), True, id="MIN_SKILL_ERRORS, mirrored by chance"),
    ],
)
def test_a_site_is_served_badly_only_if_the_model_is_clearly_worse_than_guessing(usual, own, is_named):
    sites = dict.fromkeys("abc", make_metrics(usual, usual, 200)) | {"d": make_metrics(*own)}
    assert list(describe_badly_served([Round(1, "abcd", sites=sites)])) == (["d"] if is_named else [])


@pytest.mark.parametrize(("recall", "is_missed"), [(0.04, True), (0.06, False)])
def test_a_class_is_missed_if_no_site_finds_a_twentieth_of_it(recall, is_missed):
    recalls = {"recall/a": 0.9, "recall/b": 0.9, "recall/c": recall}
    metrics = {"accuracy": 0.6, "balanced_accuracy": 0.6, **recalls}
    assert ("missed class" in judge_training([Round(1, "a", metrics=metrics)], False)) == is_missed
