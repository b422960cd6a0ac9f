"""The only site that keeps raising the validation loss is suspect, if it also lags behind the others' progress."""

import pytest

from benchmarks.accuracy.misnumbered_classes import MISNUMBERED, SKEWED_VALIDATION, run_task
from benchmarks.accuracy.verdicts import list_clinic_suspects

pytestmark = pytest.mark.medium


@pytest.mark.parametrize(("seed", "index"), [(9201, 11), (9203, 10), (9203, 14)])
def test_misnumbered_classes_make_a_suspect_in_a_slow_training(seed: int, index: int) -> None:
    outcome = run_task(seed, index, MISNUMBERED)
    assert outcome.unused_share > 0.9
    assert outcome.suspects == ["node 0"]


@pytest.mark.parametrize(("seed", "index"), [(9201, 18), (9301, 12), (9403, 3)])
def test_skewed_validation_data_do_not(seed: int, index: int) -> None:
    assert run_task(seed, index, SKEWED_VALIDATION).suspects == []


def test_another_prevalence_does_not() -> None:
    assert list_clinic_suspects(9401, 10, 0, "", validation=True) == []
