"""The exams of the verdict and of gossip, on one small federation each."""

from dataclasses import replace

from benchmarks.graphs.attacks import ATTACKS
from benchmarks.graphs.drift import measure_drift
from benchmarks.graphs.federations import Graph
from benchmarks.graphs.training import list_matrices, train_graph
from benchmarks.verdicts.__main__ import find_named_sites
from benchmarks.verdicts.faults import FAULTS
from benchmarks.verdicts.federations import draw_federation
from benchmarks.verdicts.training import Run

GRAPH = Graph("k_regular:4", 12, 1, 2, "clusters", 1.0, rounds=15)


def test_no_node_hears_more_than_f_attackers():
    for seed in range(3):
        assert (list_matrices(GRAPH, seed)[0][:, : GRAPH.attackers] > 0).sum(1).max() == GRAPH.f


def test_an_attack_that_searches_its_length_passes_a_rule_that_stops_a_fixed_one():
    fixed, searched = (train_graph(GRAPH, 0, "ios", ATTACKS[name]) for name in ("back, 2 times", "back, searched"))
    assert len(fixed) == GRAPH.nodes - GRAPH.attackers
    assert searched.mean() < fixed.mean() - 3


def test_the_verdict_names_flipped_labels_and_nobody_in_peace():
    federation = replace(draw_federation("alike", 0), data="clusters", sites=7, f=1)
    peaceful, faulty = Run(federation, "mean"), Run(federation, "mean")
    FAULTS["labels flipped"](faulty)
    assert find_named_sites([peaceful.run_round() for _ in range(30)]) == (set(), set())
    assert find_named_sites([faulty.run_round() for _ in range(30)])[1] == {0}


def test_the_advised_rule_is_free_in_peace_and_better_than_ios_under_a_search():
    unlike = Graph("complete", 8, 1, 1, "digits", 0.1, rounds=30)
    plain, advised, ios = (train_graph(unlike, 0, rule).mean() for rule in ("gossip", "auto", "ios"))
    assert advised > plain - 1 > ios
    advised, ios = (train_graph(unlike, 0, rule, ATTACKS["back, searched"]).mean() for rule in ("auto", "ios"))
    assert advised > ios + 5


def test_attackers_drive_the_nodes_of_a_ring_apart_under_ios_only():
    ring = Graph("ring", 8, 1, 1, "digits", 0.3, rounds=40)
    assert measure_drift(ring, "auto")[0][-1] < 10 < 1000 < measure_drift(ring, "ios")[0][-1]
