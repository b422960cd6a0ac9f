"""A tolerated minority stays bounded."""

import math

from tests.guarantees.bounds import assert_bounded_statistics, assert_bounded_steps
from tests.guarantees.hosts import run
from tests.guarantees.setups import on_setups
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
