"""The benchmark of the interfaces' overhead runs, and tells linear growth from faster growth."""

import pytest

from benchmarks.speed.overhead.timing import Row, Size, time_round

pytestmark = pytest.mark.filterwarnings("ignore::DeprecationWarning")  # of Flower's dependencies, on their import


@pytest.mark.slow
@pytest.mark.weekly
def test_each_row_runs_beside_its_baseline():
    from benchmarks.speed.overhead.__main__ import ROWS

    for row in ROWS:
        assert min(time_round(row, row.small, repeats=1)) > 0, row.name


@pytest.mark.slow
def test_only_growth_beyond_linear_and_beyond_the_baseline_is_a_fault():
    from benchmarks.speed.overhead.__main__ import check_growth

    def linear(size):
        return [size.clients * size.numbers] * size.rounds

    def quadratic(size):
        return [size.clients**2] * size.rounds

    size = Size(3, 4, 5)
    jobs = {"linear": (linear, linear), "mesh": (quadratic, quadratic), "pairs": (quadratic, linear)}
    rows = [Row(name, job, "", baseline, size, size, axes=("clients",)) for name, (job, baseline) in jobs.items()]
    table, faults = check_growth(rows)
    assert "| linear | 10.0, 1.0 | - | - |" in table
    assert faults == ["pairs: 100.0 times the time at 10 times the clients"]
