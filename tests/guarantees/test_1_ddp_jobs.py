"""A Lightning job of healthy ranks equals plain DDP in its weights, buffers, logged values and chosen checkpoint."""

import pytest

from tests.guarantees.ddp_jobs import AXES, DIFFERENCES, RANKS, draw_jobs, run_job
from tests.lightning.shared_ranks import call_on_ranks


def select_cases():
    """Return the drawn jobs. Those that add a value to the earlier ones are slow, and the others weekly."""
    covered = set()
    for job in draw_jobs():
        marks = [pytest.mark.weekly] if covered >= set(job) else []
        covered |= set(job)
        yield pytest.param(job, id=str(job), marks=marks)


@pytest.mark.slow
@pytest.mark.parametrize("job", list(select_cases()))
def test_a_healthy_job_equals_plain_ddp(job):
    plain, robust = (call_on_ranks(RANKS, run_job, job, is_plain) for is_plain in (True, False))
    assert robust.keys() == plain.keys()
    assert [name for name in plain if robust[name] != pytest.approx(plain[name], rel=1e-4, abs=1e-5)] == []


def test_each_difference_belongs_to_an_axis():
    assert DIFFERENCES.keys() <= set().union(*AXES.values())
