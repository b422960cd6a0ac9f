"""Every aggregator of gossip trains real nodes over a graph, malicious ones among them."""

from typing import Any

import pytest

from byzflow import AttackNode, Federation, LearnerNode
from byzflow.federation import Reports
from byzflow.learning import datasets
from byzflow.learning.models import make_model
from byzflow.learning.partitions import partition
from byzflow.topology.advice import advise
from byzflow.topology.topology import topology
from tests.tiers import weekly_except


@pytest.fixture(scope="module")
def digits_split() -> datasets.Split:
    return datasets.load("digits", seed=0)


def make_learners(split: datasets.Split, n: int) -> list[Any]:
    parts = partition("iid", split.train_y, n, seed=0)
    return [
        LearnerNode(
            make_model("softmax", split.shape, split.classes, 0),
            (split.train_x[part], split.train_y[part]),
            test=(split.test_x, split.test_y),
            lr=0.5,
            momentum=0.0,
            seed=k,
        )
        for k, part in enumerate(parts)
    ]


@pytest.mark.sweep(quick=0, ci=2)
@pytest.mark.parametrize(
    "aggregator",
    weekly_except(
        [
            "cs_plus",
            "gts",
            "clipped_gossip",
            "monna",
            "ios",
            "rtc",
            "balance",
            "sketchguard",
            "ubar(rho=0.7)",
            "bridge",
            "clamped_gossip",
        ],
        ["cs_plus", "balance", "ubar(rho=0.7)", "clamped_gossip"],
    ),
)
def test_nodes_learn_beside_a_malicious_one(digits_split: datasets.Split, aggregator: str) -> None:
    nodes = [*make_learners(digits_split, 7), AttackNode("sign_flip(scale=10)")]
    f = None if aggregator.startswith(("balance", "sketchguard", "ubar")) else 1
    history = Federation(nodes, "full", aggregator, f=f, reports=Reports(evaluate_every=12)).train(12)
    assert not history[-1].errors
    assert history[-1].metrics["accuracy"] > 0.7, history[-1]


@pytest.mark.medium
def test_nodes_learn_from_random_others_in_each_round(digits_split: datasets.Split) -> None:
    """RPEL: each node hears others that nobody chooses, for an f that no sample exceeds."""
    graph = topology("random_senders:8", 12)
    assert advise(graph, byzantine=1, rounds=12).f == 1
    nodes = [*make_learners(digits_split, 11), AttackNode("sign_flip(scale=10)")]
    history = Federation(nodes, graph, "nnm | trimmed_mean", f=1, reports=Reports(evaluate_every=12)).train(12)
    assert not history[-1].errors
    assert history[-1].metrics["accuracy"] > 0.7, history[-1]
