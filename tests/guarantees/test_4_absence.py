"""Absence never weakens the protection."""

from tests.guarantees.bounds import assert_bounded_statistics, assert_bounded_steps
from tests.guarantees.hosts import run
from tests.guarantees.setups import REPORTED, on_setups
from tests.guarantees.sites import Sites


@on_setups(4)
def test_the_tolerance_never_falls(setup):
    lie = "reversed" if setup.sizes in REPORTED else "huge"  # with true sizes
    sites = Sites(setup, rounds=9, lie=lie, has_blackout=True)
    (trace,) = run(sites)
    assert len(trace.tolerances) == sites.rounds
    assert trace.tolerances == sorted(trace.tolerances)
    assert trace.tolerances[0] >= len(sites.attackers)
    assert_bounded_steps(sites, trace)
    assert_bounded_statistics(sites, trace)
