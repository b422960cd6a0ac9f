"""`advise` and `byzflow advise`: the robustness bound, and the verdicts on known graphs."""

import json
import math
import re
from typing import Any

import pytest
import torch
from click.testing import CliRunner

import byzflow
from byzflow import AttackNode, Federation
from byzflow.cli import group
from byzflow.errors import SpecError
from byzflow.federation import Reports
from byzflow.topology.advice import advise
from byzflow.topology.topology import Topology, topology
from tests.federation.stub_nodes import FixedModelNode


@pytest.mark.medium
@pytest.mark.parametrize("aggregator", ["cs_plus", "gts"])
def test_attackers_move_a_node_no_further_than_rho_says(aggregator: str) -> None:
    generator = torch.Generator().manual_seed(0)
    for case in range(200):
        f, honest = 1 + case % 3, 8 + case % 5
        n = 1 + honest + f
        x = (
            torch.randn(1 + honest, 3, generator=generator, dtype=torch.float64)
            * torch.rand(1, generator=generator)
            * 5
        )
        size = 10 ** (3 * torch.rand(1, generator=generator) - 1.5)
        attack_rows = x[0] + size * torch.randn(1, 3, generator=generator, dtype=torch.float64).expand(f, -1)
        rule = byzflow.parse(aggregator, f=f)
        moved = rule(torch.cat([x, attack_rows])) - (x[0] + (x[1:] - x[0]).sum(0) / n)
        rho = rule.bounds(n, f, None).rho
        assert rho is not None
        assert float(moved.norm()) <= math.sqrt(rho * f / n * float((x[1:] - x[0]).square().sum()) / n) * (1 + 1e-9)


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize(
    ("graph", "n", "aggregator", "byzantine", "verdict"),
    [
        ("full", 20, "cs_plus", 3, "certified"),
        ("full", 20, None, 3, "heuristic"),
        ("two_worlds(h=8)", 26, "cs_plus", 1, "certified"),
        ("two_worlds(h=8)", 26, "gts", 1, "heuristic"),
        ("full", 20, "median", 1, "heuristic"),
        ("ring", 12, "cs_plus", 2, "broken"),
        ("line", 12, "cs_plus", 1, "broken"),
        ("full", 5, "cs_plus", 3, "broken"),
        ("random_senders:20", 100, None, 10, "certified"),
        ("random_senders:20", 100, "cs_plus", 10, "heuristic"),
        ("random_senders:15", 100, None, 10, "broken"),
    ],
)
def test_verdicts(graph: str, n: int, aggregator: str | None, byzantine: int, verdict: str) -> None:
    assert advise(topology(graph, n), aggregator, byzantine, rounds=500).verdict == verdict


@pytest.mark.slow
@pytest.mark.parametrize("attack", ["dissensus(epsilon=20)", "spectral", "sparse_ipm"])
def test_nodes_agree_on_a_graph_that_is_certified(attack: str) -> None:
    graph = topology("full", 9)
    assert advise(graph, "cs_plus").verdict == "certified"
    nodes: list[Any] = [*map(FixedModelNode, range(8)), AttackNode(attack)]
    Federation(nodes, graph, "cs_plus", f=1, begin="own", reports=Reports(evaluate_every=0)).train(15)
    values = [float(node.x[0]) for node in nodes[:8]]
    assert max(values) - min(values) < 0.01


@pytest.mark.medium
def test_the_edges_to_add_are_enough() -> None:
    graph = topology("two_worlds(h=8)", 26)
    assert isinstance(graph, Topology)
    advice = advise(graph, "gts")
    assert advice.add
    assert advise(graph.changed(advice.add), "gts").verdict == "certified"
    assert advise(graph.changed(advice.add[:-1]), "gts").verdict == "heuristic"


def test_advice_for_too_few_senders_names_a_sufficient_number() -> None:
    enough = advise(topology("random_senders:6", 100), None, 10, rounds=500).sample
    assert enough is not None
    assert advise(topology(f"random_senders:{enough}", 100), None, 10, rounds=500).verdict == "certified"
    assert advise(topology(f"random_senders:{enough - 1}", 100), None, 10, rounds=500).verdict == "broken"


def test_advise_rejects_unsupported_input() -> None:
    with pytest.raises(SpecError, match=r"byzantine .*1 to 11.*got 12"):
        advise(topology("ring", 12), byzantine=12)
    with pytest.raises(SpecError, match="sampled ones, such as"):
        advise(topology("exponential", 12))


@pytest.mark.medium
@pytest.mark.parametrize(
    ("graph", "n", "byzantine", "reason"),
    [
        ("k_regular:4", 10, 2, r"a third.*weigh 0.4"),
        ("k_regular:8", 16, 1, r"nothing is proven.*ios, cs_plus or gts"),
        ("k_regular:12", 16, 1, r"use cs_plus.*certified"),
    ],
)
def test_the_advice_names_an_aggregator_only_if_it_is_certified(
    graph: str, n: int, byzantine: int, reason: str
) -> None:
    advice = advise(topology(graph, n), byzantine=byzantine)
    assert re.search(reason, advice.reason)
    assert (advise(topology(graph, n), "cs_plus", byzantine).verdict == "certified") == ("use cs_plus" in reason)
    assert not advice.weakest, "all nodes are equal"


def test_a_run_warns_where_f_neighbours_weigh_too_much_for_ios(caplog: pytest.LogCaptureFixture) -> None:
    nodes = [*map(FixedModelNode, range(10))]
    Federation(nodes, "k_regular:6", "ios", f=2)
    assert not caplog.text
    Federation(nodes, "k_regular:4", "ios", f=2)
    assert re.search(r"ios\(f=2\): .*a third", caplog.text)


def test_the_command() -> None:
    def invoke_advise(*arguments: str) -> str:
        result = CliRunner().invoke(group, ["advise", *arguments])
        assert result.exit_code == 0, result.output
        return result.stdout

    assert invoke_advise("full", "--nodes", "20", "--rule", "cs_plus", "--byzantine", "3").startswith("certified: ")
    advice = json.loads(invoke_advise("ring", "--nodes", "12", "--byzantine", "2", "--json"))
    assert (advice["verdict"], advice["f"]) == ("broken", 2)


def test_random_senders_draws_the_neighbours_of_each_node() -> None:
    graph = topology("random_senders:3", 10, seed=4)
    assert not isinstance(graph, Topology)
    rounds = [graph.at(t) for t in range(200)]
    assert all(round_graph.degree(node) == 3 for round_graph in rounds for node in round_graph.nodes)
    counts = [sum(other in round_graph.in_neighbours(0) for round_graph in rounds) for other in range(1, 10)]
    assert min(counts) > 40, "all are heard, about as often"
    assert rounds[5].edges == topology("random_senders:3", 10, seed=4).at(5).edges  # type: ignore[union-attr]


def test_the_advice_for_auto_says_what_is_proven():
    advice = advise(topology("k_regular:12", 16), "auto")
    assert advice.verdict == "heuristic"
    assert re.search(r"never increases.*norm", advice.reason)
    assert "cs_plus" in advice.reason
