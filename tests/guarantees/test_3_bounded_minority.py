"""A tolerated minority stays bounded."""

import math

import pytest

from tests.guarantees.bounds import assert_bounded_statistics, assert_bounded_steps
from tests.guarantees.hosts import run
from tests.guarantees.setups import Setup, on_setups
from tests.guarantees.sites import LIES, MEAN, Sites


@on_setups(3)
def test_crafted_replies_keep_the_bounds(setup):
    lies = [str(Sites(setup).make_rng().choice(LIES))]
    lies.append("overshoot" if MEAN in Sites(setup).make_model() else "huge")
    attacks = [Sites(setup, rounds=30, lie=lie) for lie in dict.fromkeys(lies)]
    for sites, trace in zip(attacks, run(*attacks), strict=True):
        assert_bounded_steps(sites, trace)
        assert_bounded_statistics(sites, trace)
        if sizes := trace.metrics.get("robust-size"):
            short_rounds = sum(len(sent) <= 2 * f for sent, f in zip(trace.weights, trace.tolerances, strict=True))
            assert sum(map(math.isnan, sizes)) <= short_rounds
            assert all(size < 61 for size in sizes if not math.isnan(size))
        assert all(0.49 < score < 0.61 for score in trace.metrics.get("robust-score", ()))
        assert len(trace.metrics.get("robust-score", ())) == len(trace.metrics.get("score", ()))


VALIDATED = Setup("Robust", f="omitted", validation="server_loss", model="BatchNorm(0.1)")
SAMPLED = VALIDATED._replace(participation="sampled")
OWN_LOOP = VALIDATED._replace(entry="RobustServer(start)")


@pytest.mark.medium
@pytest.mark.parametrize("setup", [SAMPLED, OWN_LOOP, OWN_LOOP._replace(f="given")], ids=str)
def test_restored_shares_keep_their_bound_if_the_loss_favours_the_attackers(setup):
    sites = Sites(setup, rounds=12, lie="backdoor", has_complicit_loss=True)
    (trace,) = run(sites)
    ratios = assert_bounded_steps(sites, trace)
    is_restored = ratios[2:].max() > 3 * ratios[:2].max()
    assert is_restored == setup.tolerates_any_minority
    assert_bounded_statistics(sites, trace)


@pytest.mark.medium
@pytest.mark.parametrize(
    "setup",
    [
        SAMPLED,
        SAMPLED._replace(entry="legacy.Robust", validation="none"),
        OWN_LOOP._replace(f="given", validation="none", participation="dropouts"),
        Setup("Federation", participation="sampled"),
    ],
    ids=str,
)
def test_attackers_that_are_trusted_up_to_a_norm_stay_bounded(setup):
    sites = Sites(setup, rounds=8, lie="backdoor", trusted_norm=20.0)
    (trace,) = run(sites)
    assert_bounded_steps(sites, trace)
    assert all(share > 0 for weights in trace.weights for site, share in weights.items() if site in sites.attackers)
    assert_bounded_statistics(sites, trace)
