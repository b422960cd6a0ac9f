"""A healthy run equals the unprotected one."""

from dataclasses import replace

import pytest

from tests.guarantees.hosts import assert_same_models, run
from tests.guarantees.setups import STARS, on_setups
from tests.guarantees.sites import COUNTER, Sites


def run_beside_baseline(sites):
    setup = sites.setup._replace(participation="all")  # plain DDP survives no dropout
    return run(sites, replace(sites, setup=setup, protection="none"))


@on_setups(1)
def test_identical_participants_give_the_same_model(setup):
    robust, plain = run_beside_baseline(Sites(setup, spread=0))
    if (setup.entry, setup.participation) == ("gossip", "dropouts"):  # a peer returns in round 4, with an older model
        del robust.models[4:], plain.models[4:]
    assert_same_models(robust, plain, setup)


@on_setups(
    1,
    entry=[*STARS, "VirtualWorkers", "RobustDDP"],
    rule=["auto"],
    f=["given"],
    validation=["none"],
    participation=["all"],
    sizes=["equal", "declared", "reported", "latest"],
)
def test_f_0_gives_the_same_model(setup):
    robust, plain = run_beside_baseline(Sites(setup, protection="f=0"))
    robust.models[0].pop(COUNTER, None)  # it stays an integer
    if setup.model == "BatchNorm(None)" and setup.sizes != "equal":  # from round 2 on, that counter sets the momentum
        del robust.models[2:], plain.models[2:]
    assert_same_models(robust, plain, setup)


@on_setups(1, entry=["RobustDDP"], rule=["auto"], participation=["all"], model=["plain"])
def test_a_test_gives_the_same_scores(setup):
    robust, plain = run_beside_baseline(Sites(setup))
    names = [name for name in plain.metrics if name.startswith("test/")]
    assert len(names) > 15
    assert [name for name in names if robust.metrics[name] != pytest.approx(plain.metrics[name], rel=1e-5)] == []
