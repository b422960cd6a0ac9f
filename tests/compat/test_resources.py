"""Red's resource plans never overcommit CPUs or GPUs."""

import json
from collections import defaultdict
from fractions import Fraction

import pytest

from byzflow.errors import FederationError
from byzflow_compat.red.resources import plan


def to_fraction(value):
    return Fraction(str(value))


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("cpus", [0.5, 1, 2, 4, 8, 128])
@pytest.mark.parametrize("split", ["uniform", "random"])
def test_cpus_are_never_overcommitted(cpus, split):
    for n in range(1, 65):
        allocation = plan(n, cpus, 0, split, seed=n)
        shares = [to_fraction(bundle.cpus) for bundle in allocation.bundles]
        assert len(shares) == n
        assert min(shares) > 0
        assert to_fraction(allocation.broker) == min(Fraction(2), to_fraction(cpus) / 10)
        assert sum(shares) + to_fraction(allocation.broker) <= to_fraction(cpus)
        assert sum(shares) + to_fraction(allocation.broker) > to_fraction(cpus) - Fraction(2 * n, 10_000)
        if split == "uniform":
            assert len(set(shares)) == 1


def test_random_shares_differ_and_depend_on_the_seed_alone():
    first, same, other = (plan(8, 4, 0, "random", seed=seed) for seed in (1, 1, 2))
    assert first == same != other
    assert len({bundle.cpus for bundle in first.bundles}) == 8


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("gpus", [1, 2, 3, 8])
def test_gpus_are_never_overcommitted_card_by_card(gpus):
    for n in range(1, 65):
        for gpus_per_node in (None, 0.5, 0.25, 0.3, 1, 2):
            try:
                allocation = plan(n, 8, gpus, gpus_per_node=gpus_per_node)
            except FederationError as error:
                assert str(n) in str(error)  # noqa: PT017
                assert gpus_per_node is not None
                nodes_per_gpu = int(1 / gpus_per_node) if gpus_per_node < 1 else 1 / gpus_per_node
                assert n > nodes_per_gpu * gpus
                continue
            cards = defaultdict(Fraction)
            for bundle in allocation.bundles:
                assert bundle.gpus > 0
                for card in bundle.gpu_ids:
                    cards[card] += to_fraction(bundle.gpus) / len(bundle.gpu_ids)
            assert max(cards.values()) <= 1
            assert max(cards) < gpus
            assert sum(to_fraction(bundle.gpus) for bundle in allocation.bundles) <= gpus


def test_an_overcommitted_plan_raises_with_numbers():
    with pytest.raises(FederationError, match=r"2 nodes.*1 CPUs.*0.2.*on 2.*0.9"):
        plan(2, 2, 0, cpus_per_node=1)
    assert plan(2, 2, 0, cpus_per_node=0.9).bundles[0].cpus == 0.9
    with pytest.raises(FederationError, match=r"5 nodes.*0.5 GPUs.*4 fit.* 2"):
        plan(5, 2, 2, gpus_per_node=0.5)
    with pytest.raises(FederationError, match=r"3 nodes.*1 GPUs.*2 fit.* 2"):
        plan(3, 2, 2, gpus_per_node=1)
    for options in ({"gpus_per_node": 1.5}, {"split": "even"}, {"strategy": "SCATTER"}, {"cpus_per_node": 0}):
        with pytest.raises(FederationError):
            plan(2, 2, 2, **options)
    for nodes, cpus, gpus in ((0, 1, 0), (1, 0, 0), (1, float("nan"), 0), (1, 1, -1), (20_000, 1, 0)):
        with pytest.raises(FederationError, match=str(nodes)):
            plan(nodes, cpus, gpus)


def test_without_a_gpu_nodes_run_on_cpus_with_a_warning():
    with pytest.warns(UserWarning, match=r"no GPU: 2 .*0.5"):
        allocation = plan(2, 2, 0, gpus_per_node=0.5)
    assert [bundle.gpus for bundle in allocation.bundles] == [0, 0]
    assert plan(2, 2, 0).bundles[0].gpu_ids == ()


def test_a_plan_as_data():
    allocation = plan(3, 4, 1, strategy="SPREAD")
    assert json.loads(json.dumps(allocation.as_dict()))["strategy"] == "SPREAD"
    assert allocation.broker == 0.4
    assert [(bundle.cpus, bundle.gpus) for bundle in allocation.bundles] == [(1.2, 0.3333)] * 3
