"""A step ends in the same way, however its gradients were exchanged."""

import pytest

from tests.lightning.step_endings import NAN_STEPS, SKIPPED_STEP, STEPS

pytestmark = pytest.mark.slow


@pytest.fixture
def reports(run_on_ranks):
    return run_on_ranks(4, "step_endings")


@pytest.mark.parametrize("exchange", ["deferred", "reduce", "FSDP"])
def test_each_exchange_gives_the_same_report(reports, exchange):
    report = reports[exchange]
    assert report == reports["overlapped"]
    assert report["blocked"] == [SKIPPED_STEP]
    assert "NaN" in report["evidence"]["rank 1"]
    assert "running statistics" in report["evidence"]["rank 3"]


def test_the_verdict_has_the_last_step_of_a_fault_and_of_an_exclusion(reports):
    evidence = reports["reversed"]["evidence"]
    assert evidence["rank 1"].endswith(f"last in step {NAN_STEPS[-1]}")
    assert evidence["rank 3"].startswith("excluded")
    assert evidence["rank 3"].endswith(f"last in step {STEPS - 1}")


def test_the_verdict_of_two_ranks_says_what_they_cannot_show(reports):
    assert "scaled inputs" in reports["two ranks"]["text"]
    assert "Two ranks" not in reports["overlapped"]["text"]
