"""The cost grows as the job needs."""

from tests.guarantees.hosts import run
from tests.guarantees.setups import on_setups
from tests.guarantees.sites import Sites

ROUNDS = 3
MAX_LOSS_CALLS = 32
MAX_SAMPLED_CALLS = 55


@on_setups(6, model=["plain", "BatchNorm(0.1)"])
def test_four_times_the_participants(setup):
    (few,), (many,) = (run(Sites(setup, ROUNDS, scale, lie="reversed")) for scale in (1, 4))
    assert 0 < many.state_bytes <= 5 * few.state_bytes
    if setup.entry == "RobustDDP":
        assert 0 < many.calls <= few.calls
    else:
        assert bool(many.calls) == (setup.validation != "none")
        assert many.calls <= ROUNDS * (MAX_SAMPLED_CALLS if setup.participation == "sampled" else MAX_LOSS_CALLS)
