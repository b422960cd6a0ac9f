"""With declared sizes, sites of unequal size get the model of their pooled data."""

import pytest

from benchmarks.sites.site_sizes import draw_sites, federated_accuracy, pooled_accuracy
from byzflow.learning import load


@pytest.mark.weekly
@pytest.mark.slow
def test_declared_sizes_reach_the_pooled_model_also_when_a_small_site_attacks():
    data = load("digits")
    sites = draw_sites(data, [1000, 200, 100, 40], seed=0)
    pooled = pooled_accuracy(data, sites)

    def measure_accuracy(declared, attack=None):
        return federated_accuracy(data, sites, declared, attack, rounds=40, lr=2.0)

    assert measure_accuracy(declared=False, attack="sign_flip(scale=10)") < pooled - 2.5
    assert measure_accuracy(declared=True) > pooled - 1.5
    assert measure_accuracy(declared=True, attack="sign_flip(scale=10)") > pooled - 2.5
