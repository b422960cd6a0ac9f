"""Graphs with a name, as edges between the node indices 0 to n - 1.

A function NAME_edges serves the spec NAME, and has its parameters. Random graphs use a `random.Random`, and are drawn
until one is connected, at most MAX_DRAWS times.
"""

import math
import re
from collections.abc import Callable, Iterable, Mapping
from itertools import combinations
from random import Random
from typing import Any, get_type_hints

import networkx as nx

from byzflow.common.type_hints import read_signature
from byzflow.errors import SpecError, suggest_names
from byzflow.topology.graph import MAX_EDGES, Node, Topology

MAX_DRAWS = 100
SPEC_HINT = "write ring, star, complete, k_regular:4 or another name of docs/gossip_reference.md, or a file of edges"


def ring_edges(n: int) -> Iterable[tuple[int, int]]:
    """Join each node to the next, and the last to the first."""
    return list(nx.cycle_graph(n).edges) if n > 2 else [(0, 1)]


def line_edges(n: int) -> Iterable[tuple[int, int]]:
    """Join each node to the next."""
    return ((index, index + 1) for index in range(n - 1))


def star_edges(n: int) -> Iterable[tuple[int, int]]:
    """Join the first node to all others."""
    return ((0, index) for index in range(1, n))


def full_edges(n: int) -> Iterable[tuple[int, int]]:
    """Join every two nodes."""
    _check_edge_count(n * (n - 1) // 2, f"full of {n} nodes")
    return combinations(range(n), 2)


class _DefaultDegree(int):
    """A default that may be reduced to fit the graph. A number in the spec is another object."""


DEFAULT_DEGREE = _DefaultDegree(4)


def k_regular_edges(n: int, k: int = DEFAULT_DEGREE) -> Iterable[tuple[int, int]]:
    """Join each node of a circle to its k nearest, by default 4. If k is odd, one of them is the opposite node."""
    k = min(k, n - 1) if k is DEFAULT_DEGREE else k
    _check_regular_degree("k_regular", n, k)
    return list(nx.circulant_graph(n, [*range(1, k // 2 + 1), *([n // 2] if k % 2 else [])]).edges)


def random_regular_edges(n: int, k: int, *, rng: Random) -> Iterable[tuple[int, int]]:
    """Draw a random graph in which each node has k neighbours."""
    _check_regular_degree("random_regular", n, k)
    sparse_degree = min(k, n - 1 - k)  # it is faster to draw the complement of a dense graph

    def draw_graph() -> nx.Graph:
        graph = nx.random_regular_graph(sparse_degree, n, seed=rng) if sparse_degree else nx.empty_graph(n)
        return graph if sparse_degree == k else nx.complement(graph)

    return _draw_connected_edges(draw_graph, f"random_regular(k={k}) of {n} nodes", "use k >= 3")


def erdos_renyi_edges(n: int, p: float, *, rng: Random) -> Iterable[tuple[int, int]]:
    """Join every two nodes with probability p."""
    if not 0 < p <= 1:
        raise SpecError(f"erdos_renyi needs 0 < p <= 1, got {p}")
    _check_edge_count(int(p * n * (n - 1) / 2), f"erdos_renyi(p={p}) of {n} nodes")
    hint = f"p above ln(n)/n = {math.log(n) / n:.2g} usually gives a connected graph"
    name = f"erdos_renyi(p={p}) of {n} nodes"
    return _draw_connected_edges(lambda: nx.fast_gnp_random_graph(n, p, seed=rng), name, hint)


def small_world_edges(n: int, k: int, beta: float, *, rng: Random) -> Iterable[tuple[int, int]]:
    """Join each node of a circle to its k nearest, and rewire each edge with probability beta (Watts and Strogatz)."""
    if not (2 <= k < n and k % 2 == 0 and 0 <= beta <= 1):
        raise SpecError(f"small_world of {n} nodes needs an even K, 2 <= K < {n}, and 0 <= beta <= 1, got {k}, {beta}")
    _check_edge_count(n * k // 2, f"small_world of {n} nodes")
    name = f"small_world(k={k}) of {n} nodes"
    return _draw_connected_edges(lambda: nx.watts_strogatz_graph(n, k, beta, seed=rng), name, "use k >= 4")


def torus_edges(n: int, rows: int = 0) -> Iterable[tuple[int, int]]:
    """Join the neighbours in a lattice of rows x columns, and opposite borders. By default it is nearly square."""
    return _build_lattice_edges("torus", n, rows, True)


def grid_edges(n: int, rows: int = 0) -> Iterable[tuple[int, int]]:
    """Join the neighbours in a lattice of rows x columns."""
    return _build_lattice_edges("grid", n, rows, False)


def two_worlds_edges(n: int, m: int = 0, h: int = 1) -> Iterable[tuple[int, int]]:
    """Join two full graphs of m nodes each. Each node also has h links into the other graph."""
    m = m or n // 2
    if 2 * m != n or not 1 <= h <= m:
        raise SpecError(f"two_worlds(m={m}, h={h}) has n = {2 * m} nodes and needs 1 <= h <= m, got n = {n}")
    _check_edge_count(m * (m - 1 + h), f"two_worlds of {n} nodes")
    within = [(base + a, base + b) for base in (0, m) for a, b in combinations(range(m), 2)]
    return [*within, *((a, m + (a + step) % m) for a in range(m) for step in range(h))]


def clusters_edges(n: int, sizes: Any, links: int = 1) -> Iterable[tuple[int, int]]:
    """Join full graphs of these sizes ("4+4+2") in a circle, each to the next by `links` edges."""
    try:
        counts = [int(size) for size in (str(sizes).split("+") if isinstance(sizes, str | int) else sizes)]
    except TypeError, ValueError:
        raise SpecError(f"clusters: expected sizes such as 4+4+2, got {sizes!r}") from None
    if sum(counts) != n or len(counts) < 2 or min(counts) < 1:
        raise SpecError(f"clusters: expected 2 or more sizes >= 1 that sum to n = {n}, got {counts}, sum {sum(counts)}")
    starts = [sum(counts[:k]) for k in range(len(counts))]
    pairs = [(k, (k + 1) % len(counts)) for k in range(len(counts) if len(counts) > 2 else 1)]
    max_links = min(min(counts[a], counts[b]) for a, b in pairs)
    if not 1 <= links <= max_links:
        raise SpecError(f"clusters: links must be 1 to {max_links}, the smallest size, got {links}")
    _check_edge_count(sum(size * (size - 1) // 2 + links for size in counts), f"clusters of {n} nodes")
    within = [(start + a, start + b) for start, size in zip(starts, counts, strict=True)
              for a, b in combinations(range(size), 2)]  # fmt: skip
    return [*within, *((starts[a] + counts[a] - 1 - k, starts[b] + k) for a, b in pairs for k in range(links))]


FIXED_GRAPHS: dict[str, Callable[..., Iterable[tuple[int, int]]]] = {
    function.__name__.removesuffix("_edges"): function
    for function in (ring_edges, line_edges, star_edges, full_edges, k_regular_edges, random_regular_edges,
                     erdos_renyi_edges, small_world_edges, torus_edges, grid_edges, two_worlds_edges, clusters_edges)
}  # fmt: skip
ALIASES = {"complete": "full", "mesh": "full", "path": "line", "watts_strogatz": "small_world", "gnp": "erdos_renyi"}
SPEC_PATTERN = re.compile(r"\s*(?P<name>[A-Za-z_0-9-]+)\s*(?::(?P<bare>[^()]*)|\((?P<called>[^()]*)\))?\s*")


def build_named_graph[V](
    spec: str, nodes: tuple[Node, ...], seed: int, varying_graphs: Mapping[str, Callable[..., V]]
) -> Topology | V:
    """Return the graph of "name", "name:4", "name:4,0.1" or "name(k=4, beta=0.1)". Raises SpecError."""
    match = SPEC_PATTERN.fullmatch(spec[:1000])
    name = match["name"].lower().replace("-", "_") if match else ""
    name = ALIASES.get(name, name)
    if match is None or name not in FIXED_GRAPHS.keys() | varying_graphs.keys():
        suggestion = suggest_names(name, [*FIXED_GRAPHS, *ALIASES, *varying_graphs])
        hint = f"{suggestion} {SPEC_HINT}" if suggestion.startswith("did") else SPEC_HINT
        raise SpecError(f"unknown graph {spec[:60]!r}; {hint}")
    arguments = (match["bare"] if match["bare"] is not None else match["called"]) or ""
    if name in varying_graphs:
        changing = varying_graphs[name]
        return changing(nodes, **_parse_arguments(spec, changing, arguments), seed=seed)
    function = FIXED_GRAPHS[name]
    values = _parse_arguments(spec, function, arguments)
    if "rng" in read_signature(function).parameters:
        values["rng"] = Random(f"{seed}/{name}")  # a str is seeded by its digest, which is equal on every machine
    edges = tuple((nodes[a], nodes[b]) for a, b in function(len(nodes), **values))
    return Topology(nodes, edges)


def _parse_arguments(spec: str, function: Callable[..., Any], text: str) -> dict[str, Any]:
    """Return the arguments in a text by name. A spec sets neither the first parameter nor keyword-only ones."""
    from byzflow.registry.spec import parse_literal  # it imports torch, which reports of sweeps do not need

    _, *signature = read_signature(function).parameters.values()
    hints = get_type_hints(function)
    parameters = {param.name: param for param in signature if param.kind is param.POSITIONAL_OR_KEYWORD}
    values: dict[str, Any] = {}
    for index, part in enumerate(text.split(",") if text.strip() else []):
        key, equals, value = part.partition("=")
        name = key.strip() if equals else [*parameters, ""][min(index, len(parameters))]
        parsed = parse_literal((value if equals else key).strip())
        annotation = hints.get(name)
        is_valid = annotation is Any or type(parsed) is annotation or (annotation is float and type(parsed) is int)
        if name not in parameters or name in values or not is_valid:
            expected = ", ".join(f"{k}: {hints[k].__name__}" for k in parameters) or "nothing"
            raise SpecError(
                f"graph {spec[:60]!r}: invalid argument {part.strip()[:30]!r}, expected {expected}; {SPEC_HINT}"
            )
        values[name] = parsed
    missing = [name for name, param in parameters.items() if param.default is param.empty and name not in values]
    if missing:
        raise SpecError(f"graph {spec[:60]!r} needs {', '.join(missing)}; {SPEC_HINT}")
    return values


def _check_regular_degree(name: str, n: int, k: int) -> None:
    if n == 2 and k == 1:
        return
    if not 2 <= k < n:
        raise SpecError(f"{name}:K of {n} nodes needs 2 <= K < {n}, got {k}")
    if n * k % 2:
        raise SpecError(
            f"{name}:K needs n * K even: n * K = {n} * {k} = {n * k}; try k_regular:{k - 1} or one node more"
        )
    _check_edge_count(n * k // 2, f"{name}:{k} of {n} nodes")


def _check_edge_count(num_edges: int, graph_name: str) -> None:
    if num_edges > MAX_EDGES:
        raise SpecError(f"{graph_name} has {num_edges} edges, at most {MAX_EDGES} are allowed: use a sparser graph")


def _draw_connected_edges(draw_graph: Callable[[], nx.Graph], graph_name: str, hint: str) -> list[tuple[int, int]]:
    for _ in range(MAX_DRAWS):
        if nx.is_connected(graph := draw_graph()):
            return list(graph.edges)
    raise SpecError(f"{graph_name} was not connected in {MAX_DRAWS} tries; {hint}")


def _build_lattice_edges(name: str, n: int, rows: int, periodic: bool) -> Iterable[tuple[int, int]]:
    rows = rows or max(count for count in range(1, math.isqrt(n) + 1) if n % count == 0)
    if rows < 1 or n % rows or ((rows == 1 or rows == n) and n > 3):
        raise SpecError(f"{name} needs n = rows * columns with both >= 2, got n = {n} and {rows} rows")
    columns = n // rows
    steps = [(row, column, row + down, column + right) for row in range(rows) for column in range(columns)
             for down, right in ((0, 1), (1, 0))]  # fmt: skip
    inside = (s for s in steps if periodic or (s[2] < rows and s[3] < columns))
    pairs = ((a * columns + b, c % rows * columns + d % columns) for a, b, c, d in inside)
    return {(min(pair), max(pair)) for pair in pairs if pair[0] != pair[1]}
