"""Named, custom and time-varying graphs, and the errors for invalid ones."""

from pathlib import Path
from typing import Any

import networkx as nx
import numpy as np
import pytest

from byzflow.errors import SpecError
from byzflow.topology.mixing_weights import metropolis_hastings
from byzflow.topology.topology import Topology, topology
from tests.topology.graphs import make_static_graph, make_varying_graph


@pytest.mark.sweep(quick=12)
@pytest.mark.parametrize(
    ("spec", "n", "degrees", "edges"),
    [
        ("ring", 2, {1}, 1),
        ("ring", 3, {2}, 3),
        ("ring", 100, {2}, 100),
        ("line", 10, {1, 2}, 9),
        ("star", 2, {1}, 1),
        ("star", 10, {1, 9}, 9),
        ("mesh", 10, {9}, 45),
        ("complete", 2, {1}, 1),
        ("k_regular:4", 10, {4}, 20),
        ("k-regular(k=3)", 8, {3}, 12),
        ("k_regular:4", 5, {4}, 10),
        ("random_regular:3", 10, {3}, 15),
        ("random_regular(k=9)", 10, {9}, 45),
        ("random_regular(k=8)", 10, {8}, 40),
        ("small_world(k=4, beta=0)", 10, {4}, 20),
        ("torus", 9, {4}, 18),
        ("torus(rows=2)", 10, {3}, 15),
        ("grid", 9, {2, 3, 4}, 12),
        ("two_worlds(m=13, h=8)", 26, {20}, 2 * 78 + 104),
        ("clusters(sizes=4+4+2, links=2)", 10, {3, 4}, 6 + 6 + 1 + 6),
        ("erdos_renyi:1", 5, {4}, 10),
    ],
)
def test_named_graphs(spec: str, n: int, degrees: set[int], edges: int) -> None:
    graph = make_static_graph(spec, n)
    assert {graph.degree(node) for node in graph.nodes} == degrees
    assert (len(graph), len(graph.edges)) == (n, edges)
    assert graph.connected


@pytest.mark.sweep(quick=0, ci=1)
@pytest.mark.parametrize("spec", ["ring", "k_regular:4", "star", "random_regular:4"])
def test_ten_thousand_nodes(spec: str) -> None:
    graph = make_static_graph(spec, 10_000)
    assert len(graph.neighbours(7)) in (1, 2, 4)


INVALID_GRAPHS: list[tuple[Any, Any, str]] = [
    ("ring", 1, "2 to 10000 nodes, got 1"),
    ("ring", 10_001, "got 10001"),
    ("ring", None, "number of nodes is missing"),
    ("full", 10_000, "49995000 edges, at most 2000000"),
    ("two_worlds", 10_000, "at most 2000000"),
    ("clusters(sizes=9000+1000)", 10_000, "at most 2000000"),
    ("k_regular:3", 9, r"n \* K even: n \* K = 9 \* 3 = 27"),
    ("k_regular:8", 8, "2 <= K < 8, got 8"),  # with 2k >= n a peer's ring has edges twice
    ("random_regular:9", 9, "2 <= K < 9, got 9"),
    ("small_world(k=3, beta=0.1)", 9, "even K"),
    ("small_world(k=4)", 9, "needs beta"),
    ("erdos_renyi:0", 9, "0 < p <= 1"),
    ("erdos_renyi:0.001", 50, r"not connected.*100 tries"),
    ("torus", 7, "n = 7 and 1 rows"),
    ("two_worlds(m=4)", 9, "has n = 8 nodes"),
    ("two_worlds(h=5)", 8, "1 <= h <= m"),
    ("clusters(sizes=3+3)", 7, "sum to n = 7"),
    ("clusters(sizes=3+x)", 7, "sizes such as"),
    ("clusters(sizes=3+3, links=4)", 6, r"links .*1 to 3"),
    ("rings", 4, "did you mean ring"),
    ("k_regular:4,4", 9, "invalid argument '4'"),
    ("k_regular(j=4)", 9, "expected k: int"),
    ("ring", ["a", "b", "a"], r"two nodes .*id 'a'"),
    ("ring", ["a", 1.5], r"str .*int, got 1.5"),
    (np.ones((2, 3)), None, r"square, got shape \(2, 3\)"),
    (np.triu(np.ones((3, 3)), 1), None, r"not symmetric: \[0, 1\] is 1, \[1, 0\] is 0"),
    (np.ones((3, 3)), None, r"3 self loops.*at 0"),
    (np.full((3, 3), np.nan), None, "NaN or Inf"),
    (np.array([["a", "b"], ["b", "a"]]), None, "matrix of numbers"),
    (np.zeros((3, 3)), None, r"not connected: 3 parts.*of 1"),
    (np.ones((3, 3)) - np.eye(3), 4, r"3 rows.*4 nodes"),
    (-(np.ones((3, 3)) - np.eye(3)), None, r"weights .*>= 0"),
    ([("a", "b"), ("b", "b")], None, r"edge 1 .*'b' to itself"),
    ([("a", "b"), ("b", "a")], None, "edges 0 and 1"),
    ([("a", "b"), ("b", "z")], ["a", "b"], r"unknown node 'z'.*of 2"),
    ([("a", "b", 1), ("b", "c")], None, r"1 of 2 .*weights"),
    ([("a", "b", "x")], None, "not a number"),
    ([("a",)], None, "edge 0 is"),
    ([(0, 1), (2, 3)], None, r"2 parts.*of 2"),
    (nx.MultiGraph([(0, 1), (0, 1)]), None, "multigraphs"),
    (nx.Graph([(0, 1), (1, 1)]), None, "joins node 1 to itself"),
    (nx.DiGraph([(0, 1)]), None, "not connected"),
    (Path("no such file"), None, "cannot be read"),
    (lambda t: "ring", None, "number of nodes is missing"),
    (3.5, 4, "got float"),
]


@pytest.mark.sweep(quick=12)
@pytest.mark.parametrize(("spec", "nodes", "message"), INVALID_GRAPHS, ids=[message for *_, message in INVALID_GRAPHS])
def test_invalid_graphs_raise_one_line_errors(spec: Any, nodes: Any, message: str) -> None:
    with pytest.raises(SpecError, match=message) as refused:
        topology(spec, nodes)
    assert "\n" not in str(refused.value)


def test_an_unknown_node_is_an_error_with_a_name() -> None:
    graph = make_static_graph("ring", ["a", "b", "c"])
    for call in (graph.neighbours, graph.in_neighbours, graph.degree, graph.place):
        with pytest.raises(SpecError, match=r"unknown node 'd'.*'a', 'b', 'c'"):
            call("d")
    assert "a" in graph
    assert "d" not in graph


def test_equal_content_is_equal_whatever_the_order() -> None:
    graph, reordered = make_static_graph([(0, 1), (1, 2)], 3), make_static_graph([(2, 1), (1, 0)], 3)
    assert graph == reordered
    assert hash(graph) == hash(reordered)
    assert graph != graph.with_edges(graph.edges)
    assert graph != make_static_graph("ring", 3)
    assert make_static_graph("line", 3) == graph
    assert (
        make_static_graph("random_regular:4", 50, 1)
        == make_static_graph("random_regular:4", 50, 1)
        != make_static_graph("random_regular:4", 50, 2)
    )


def test_a_change_is_the_next_version() -> None:
    graph = make_static_graph("line", ["a", "b", "c"])
    ring = graph.changed(add=[("c", "a")])
    assert (ring.version, ring.neighbours("a")) == (1, ("b", "c"))
    assert graph.neighbours("a") == ("b",)
    restored = ring.changed(remove=[("a", "c")])
    assert (restored.version, restored.edges) == (2, graph.edges)
    assert not restored.changed(remove=[("b", "a")]).connected
    with pytest.raises(SpecError, match=r"no edge .*'a' and 'c'"):
        graph.changed(remove=[("a", "c")])
    with pytest.raises(SpecError, match="both join"):
        graph.changed(add=[("b", "a")])
    extended = graph.with_edges([*graph.edges, ("c", "d")], nodes=["a", "b", "c", "d"])
    assert (len(extended), extended.version) == (4, 1)


def test_directed_edges_have_a_sender_and_a_receiver() -> None:
    graph = make_static_graph(nx.DiGraph([("a", "b"), ("b", "c"), ("c", "a")]))
    assert graph.neighbours("a") == ("b",)
    assert graph.in_neighbours("a") == ("c",)
    assert graph.changed(remove=[("a", "b")], add=[("b", "a")]).in_neighbours("a") == ("b", "c")


def test_graphs_from_user_sources(tmp_path: Path) -> None:
    names = ["a", "b", "c"]
    line = make_static_graph([("a", "b"), ("b", "c")])
    assert make_static_graph(nx.path_graph(names)) == line
    assert make_static_graph(nx.to_numpy_array(nx.path_graph(names)), names) == line
    assert make_static_graph(line.graph()) == line == make_static_graph(line)
    file = tmp_path / "edges.txt"
    file.write_text("a b  # the first\n\nb c\n")
    assert make_static_graph(file) == line
    file.write_text("0 1 0.5\n1 2 0.25\n")
    assert make_static_graph(file) == make_static_graph([(0, 1, 0.5), (1, 2, 0.25)])
    assert make_static_graph(file).weights == (0.5, 0.25)
    file.write_text("0 1\n1\n")
    with pytest.raises(SpecError, match="line 2: '1' is not"):
        make_static_graph(file)
    w = np.array([[0.5, 0.5, 0], [0.5, 0.25, 0.25], [0, 0.25, 0.75]])
    assert make_static_graph(w, names).weights == (0.5, 0.25)
    assert make_static_graph(nx.grid_2d_graph(2, 2)).nodes == (0, 1, 2, 3)


def test_a_function_of_the_round() -> None:
    graph = make_varying_graph(lambda t: "star" if t % 2 else "ring", ["a", "b", "c", "d"])
    assert [graph.at(t).degree("a") for t in range(3)] == [2, 3, 2]
    assert [graph.at(t).version for t in range(3)] == [0, 1, 2]
    assert graph.at(5) == graph.at(5)
    with pytest.raises(SpecError, match=">= 0, got -1"):
        graph.at(-1)
    with pytest.raises(SpecError, match="same 3 nodes"):
        make_varying_graph(lambda t: Topology(("a", "b"), (("a", "b"),)), ["a", "b", "c"]).at(0)
    with pytest.raises(SpecError, match="4 nodes, expected 3"):
        make_varying_graph(lambda t: nx.path_graph(4), ["a", "b", "c"]).at(0)


@pytest.mark.sweep(quick=6)
@pytest.mark.parametrize("spec", ["random_regular_each:4", "random_matchings", "one_peer_exponential", "exponential"])
@pytest.mark.parametrize("n", [8, 9, 64])
def test_graphs_of_each_round_come_from_the_seed_alone(spec: str, n: int) -> None:
    if spec == "random_regular_each:4" or n != 9:
        graph = make_varying_graph(spec, n, 3)
        again = make_varying_graph(spec, n, 3)
        assert [graph.at(t) for t in (4, 2)] == [again.at(4), again.at(2)]
    graph = make_varying_graph(spec, n)
    degrees = [graph.at(t).degree(node) for t in range(6) for node in range(n)]
    expected = {"random_regular_each:4": 4, "exponential": (n - 1).bit_length()}.get(spec, 1)
    assert set(degrees) == ({0, 1} if spec == "random_matchings" and n % 2 else {expected})
    if spec.startswith("random"):
        assert graph.at(0).edges != graph.at(1).edges
        assert graph.at(0) != make_varying_graph(spec, n, 1).at(0)


@pytest.mark.parametrize("n", [2, 8, 64])
def test_one_peer_exponential_agrees_after_log_n_rounds(n: int) -> None:
    graph = make_varying_graph("one_peer_exponential", n)
    x = np.arange(float(n))
    for t in range(n.bit_length() - 1):
        x = (x + nx.to_numpy_array(graph.at(t).graph()).T @ x) / 2
    np.testing.assert_allclose(x, (n - 1) / 2, rtol=1e-12)


def test_fed_dec_mixes_all_nodes_in_each_fourth_round() -> None:
    graph, x = make_varying_graph("fed_dec(k=2, every=4)", 5), np.array([0.0, 1.0, 5.0, 2.0, 12.0])
    expected = x
    for t in range(3):
        expected = (np.roll(expected, 1) + expected + np.roll(expected, -1)) / 3
        x = metropolis_hastings(graph.at(t)).matrix @ x
    np.testing.assert_allclose(x, expected, rtol=1e-12)
    np.testing.assert_allclose(metropolis_hastings(graph.at(3)).matrix @ x, 4.0, rtol=1e-12)
    assert [graph.at(t).degree(0) for t in range(4, 9)] == [2, 2, 2, 4, 2]
    with pytest.raises(SpecError, match=r"every >= 1.*got 0"):
        topology("fed_dec(k=2, every=0)", 5)
