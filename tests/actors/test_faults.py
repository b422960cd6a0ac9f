"""Each fault of the campaign, a few times: `python -m tests.campaigns.faults` repeats them by the hundred."""

import sys

import pytest

from tests.campaigns.faults import FAULTS, repeat_fault
from tests.tiers import weekly_except

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="processes are killed, and /proc says what is left")


@pytest.mark.slow
@pytest.mark.parametrize("name", weekly_except(FAULTS, set(FAULTS) - {"a_server_is_killed"}))
def test_after_a_fault_everything_works_and_nothing_is_left(name: str) -> None:
    record = repeat_fault(name, 2)
    assert not record.failures
    assert not record.left
