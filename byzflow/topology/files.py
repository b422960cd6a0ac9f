"""Graphs in files: lists of edges, tables, matrices, and the formats of other programs."""

from __future__ import annotations

import csv
import json
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from io import BytesIO
from pathlib import Path
from typing import Any

import networkx as nx
import numpy as np

from byzflow.common import text_files
from byzflow.errors import SpecError, one_line
from byzflow.topology.sources import each_once, from_matrix, from_networkx, weighted
from byzflow.topology.topology import MOST_EDGES, Node, Topology, checked_nodes

LONGEST = 64 * 2**20  # bytes
ENDS = (
    ("source", "target"), ("from", "to"), ("src", "dst"), ("node1", "node2"), ("node_1", "node_2"), ("id_1", "id_2"),
    ("fromnodeid", "tonodeid"),
)  # fmt: skip
"""Names of the two columns with the nodes of an edge, in lower case."""
TITLES = 5  # rows among which the names of the columns are found


def read(path: Path, nodes: tuple[Node, ...] | None = None) -> Topology:
    """Return the graph of a file. `nodes` gives its ids, in the order of those in the file.

    A text has one line "a b" or "a b weight" for each edge, or is a table with the columns source and target, or a
    matrix. # or % begins a comment. The endings .gml, .graphml, .gexf, .net, .g6, .adjlist, .npy, .json (of nodes and
    links) and .col (of DIMACS) name other formats.

    Raises SpecError with the line if the file cannot be read.
    """
    ending = path.suffix.lower()
    if ending in FORMATS:
        data = text_files.data(path, LONGEST)
        try:
            graph = FORMATS[ending](path, data)
        except SpecError:
            raise
        except Exception as error:  # each reader has its own
            raise SpecError(f"{path} is not {ending[1:]} that can be read: {one_line(error)}") from None
        return _named(graph, nodes) if isinstance(graph, nx.Graph) else from_matrix(graph, nodes)
    rows = list(_rows(path))
    while rows and all(len(row.words) > 1 and not row.words[-1] for row in rows):  # a separator at each end
        rows = [_Row(row.line, row.words[:-1]) for row in rows]
    if (matrix := _matrix(rows)) is not None:
        return _named(matrix, nodes)
    return _of_edges(path, rows, nodes)


def _gml(path: Path, data: bytes) -> nx.Graph:
    lines = text_files.text(path, LONGEST).split("\n")
    labels = any(re.match(r"\s*label\b", line) for line in lines)
    return nx.parse_gml(lines, label="label" if labels else "id")


def _node_link(path: Path, data: bytes) -> nx.Graph:
    """Return the graph that `networkx.node_link_data` and D3 write, with "nodes" and "links" or "edges"."""
    found = json.loads(text_files.text(path, LONGEST))
    links = found["links"] if "links" in found else found["edges"]
    graph = nx.DiGraph() if found.get("directed") else nx.Graph()
    graph.add_nodes_from(each["id"] for each in found["nodes"])
    if strangers := [end for each in links for end in (each["source"], each["target"]) if end not in graph]:
        raise SpecError(f"{path}: a link names {strangers[0]!r}, which is the id of no node")
    for each in links:
        graph.add_edge(each["source"], each["target"], **({"weight": each["weight"]} if "weight" in each else {}))
    return graph


def _dimacs(path: Path, data: bytes) -> nx.Graph:
    """Return the graph of lines "p edge NODES EDGES" and "e a b"."""
    graph = nx.Graph()
    for line in text_files.text(path, LONGEST).split("\n"):
        match line.split():
            case ["p", _, nodes, _]:
                graph.add_nodes_from(checked_nodes(range(1, int(nodes) + 1)))
            case ["e", a, b]:
                graph.add_edge(int(a), int(b))
    return graph


FORMATS: Mapping[str, Callable[[Path, bytes], Any]] = {
    ".gml": _gml,
    ".graphml": lambda path, data: nx.read_graphml(BytesIO(data)),
    ".gexf": lambda path, data: nx.read_gexf(BytesIO(data)),
    ".net": lambda path, data: nx.parse_pajek(text_files.text(path, LONGEST)),
    ".g6": lambda path, data: nx.from_graph6_bytes(data.strip()),
    ".adjlist": lambda path, data: nx.parse_adjlist(text_files.text(path, LONGEST).split("\n")),
    ".json": _node_link,
    ".col": _dimacs,
    ".npy": lambda path, data: np.load(BytesIO(data), allow_pickle=False),
}


@dataclass(frozen=True)
class _Row:
    """The words of one line, and its number."""

    line: int
    words: list[str]


def _rows(path: Path) -> Iterator[_Row]:
    """Yield the words of each line that is no comment. The first line shows the separator."""
    separator, sizes = None, False
    for number, line in enumerate(text_files.text(path, LONGEST).split("\n"), 1):
        sizes = sizes or line.startswith("%%MatrixMarket")
        line, _, attributes = line.partition("#")[0].partition("{")  # networkx writes {'weight': 2}
        if not line.strip() or line.startswith("%") or re.fullmatch(r"sep=.?\s*", line):  # the last one by Excel
            continue
        if sizes:  # the first line of numbers in a Matrix Market file
            sizes = False
            continue
        if separator is None:
            separator = next((each for each in "\t;," if each in line.strip()), " ")
        if separator == " ":
            words = line.split()
        else:
            words = [word.strip() for word in next(csv.reader([line], delimiter=separator, skipinitialspace=True))]
            if separator == ";":  # spreadsheets write it where numbers have a comma
                words = [re.sub(r"^(-?\d+),(\d+)$", r"\1.\2", word) for word in words]
        if not any(words):
            continue
        if weight := re.search(r"'weight': ([-+.\w]+)", attributes):
            words.append(weight[1])
        yield _Row(number, words)


def _number(word: str) -> float | None:
    try:
        return float(word)
    except ValueError:
        return None


def _matrix(rows: Sequence[_Row]) -> nx.Graph | None:
    """Return the graph of a symmetric matrix, whose first row and column may have names; None for other rows."""
    names = None
    words = [row.words for row in rows]
    square = len(words) > 3 and all(len(row) == len(words) for row in words)
    if square and words[0] == ["", *(row[0] for row in words[1:])] and len({*words[0]}) == len(words):
        names, words = words[0][1:], [row[1:] for row in words[1:]]
    if len(words) < 3 or any(len(row) != len(words) for row in words):
        return None
    numbers = [[_number(word) for word in row] for row in words]
    if any(number is None for row in numbers for number in row):
        return None
    matrix = np.array(numbers, dtype=np.float64)
    if len(matrix) == 3 and ((matrix != matrix.T).any() or matrix.diagonal().any()):
        return None  # three edges with weights
    graph = from_matrix(matrix)
    made = graph.graph()
    if graph.weights is not None:
        nx.set_edge_attributes(made, dict(zip(graph.edges, graph.weights, strict=True)), "weight")
    return nx.relabel_nodes(made, dict(enumerate(names))) if names else made


def _of_edges(path: Path, rows: list[_Row], nodes: tuple[Node, ...] | None) -> Topology:
    """Return the graph of a list or table of edges."""
    columns, rows, size = _columns(path, rows)
    edges: list[tuple[Any, ...]] = []
    directed = False
    for row in rows:
        try:
            a, b, *weight = row.words if columns.only else [row.words[place] for place in columns.ends]
            if len(weight) != len(columns.ends) - 2:
                raise ValueError
            value = [float(each) for each in weight]
            directed |= columns.kind is not None and row.words[columns.kind].lower() == "directed"
        except (IndexError, ValueError):
            raise SpecError(
                f"{path}, line {row.line}: {' '.join(row.words)[:40]!r} is not 'a b' or 'a b weight'"
            ) from None
        edges.append((a, b, *value))
    if len(edges) > MOST_EDGES:
        raise SpecError(f"{path} has {len(edges)} edges, a graph at most {MOST_EDGES}")
    numbers = [_number(word) for edge in edges for word in edge[:2]]
    if all(number is not None and number.is_integer() for number in numbers):  # numpy writes 0.0e+00
        edges = [(int(float(a)), int(float(b)), *weight) for a, b, *weight in edges]
    if not directed:
        edges = each_once(edges)
    found = dict.fromkeys(end for edge in edges for end in edge[:2])
    if size is not None and all(isinstance(node, int) for node in found):
        first = min(found, default=0) and 1
        found = dict.fromkeys([*checked_nodes(range(first, first + size)), *found])
    labels = sorted(found) if all(isinstance(node, int) for node in found) else list(found)
    ids = _ids(labels, nodes, path)
    pairs = [(ids[a], ids[b]) for a, b, *_ in edges]
    weights = [edge[2] for edge in edges] if edges and len(edges[0]) == 3 else None
    return weighted(nodes or tuple(ids.values()), pairs, weights, directed=directed)


@dataclass(frozen=True)
class _Columns:
    """The places of two nodes and perhaps a weight in a row, and of a word that says whether an edge is directed."""

    ends: tuple[int, ...]
    kind: int | None = None
    only: bool = False
    """Whether there are no other columns."""


def _columns(path: Path, rows: list[_Row]) -> tuple[_Columns, list[_Row], int | None]:
    """Return the columns, the rows of edges, and the number of nodes if the first line has it."""
    if not rows:
        raise SpecError(f"{path} holds no edge: write a line 'a b' for each")
    for place, row in enumerate(rows[:TITLES]):  # spreadsheets may have a title above the names
        heads = [word.lower() for word in row.words]
        ends = next((pair for pair in ENDS if set(pair) <= set(heads)), None)
        if ends is None:
            continue
        weight = [heads.index("weight")] if "weight" in heads else []
        kind = heads.index("type") if "type" in heads else None
        return _Columns((*map(heads.index, ends), *weight), kind), rows[place + 1 :], None
    first, rest = rows[0], rows[1:]
    if len(first.words) == 1 and first.words[0].isdecimal() and rest:
        return _columns(path, rest)[0], rest, int(first.words[0])
    width = next((len(row.words) for row in (*rest[:1], first) if len(row.words) in (2, 3)), 0)
    if not width:
        step = "name the columns of the nodes source and target, or end the name of an adjacency list in .adjlist"
        told = f"{' '.join(first.words)[:40]!r} is not 'a b' or 'a b weight'"
        raise SpecError(f"{path}, line {rows[0].line}: {told}: {step}")
    columns = _Columns(tuple(range(width)), only=True)
    if width == 3 and rest and _number(first.words[-1]) is None and _number(rest[0].words[-1]) is not None:
        return columns, rest, None
    if rest and all(_number(word) is not None for row in rest for word in row.words[:2]):
        if any(_number(word) is None for word in first.words):
            return columns, rest, None  # other names of columns
        if _counts(path, first, rest):
            return columns, rest, int(first.words[0])
    return columns, rows, None


def _counts(path: Path, first: _Row, rest: Sequence[_Row]) -> bool:
    """Return whether the first line has the numbers of nodes and edges. Raises SpecError if it may be an edge, too."""
    known = {word for row in rest for word in row.words[:2]}
    if len(first.words) != 2 or first.words != [str(len(known)), str(len(rest))] or first.words[1] in known:
        return False
    if first.words[0] in known and int(first.words[1]) == int(first.words[0]) + 1:
        told = f"is {' '.join(first.words)!r} an edge, or the numbers of nodes and edges?"
        raise SpecError(f"{path}, line {first.line}: {told} Write # before numbers, or an edge further down")
    return True


def _named(graph: nx.Graph, nodes: tuple[Node, ...] | None) -> Topology:
    """Return a graph of networkx, with numbers where its ids are. Parallel edges count once."""
    if graph.is_multigraph():
        graph = nx.DiGraph(graph) if graph.is_directed() else nx.Graph(graph)
    if all(isinstance(label, str) and label.isdecimal() for label in graph):
        graph = nx.relabel_nodes(graph, int)
    return from_networkx(graph, nodes)


def _ids(labels: Sequence[Any], nodes: tuple[Node, ...] | None, path: Path) -> dict[Any, Node]:
    """Return the id of each node in a file. Other names than those in the file are given in its order."""
    if nodes is None:
        return {label: label for label in labels}
    known = {str(node): node for node in nodes}
    if all(str(label) in known for label in labels):
        return {label: known[str(label)] for label in labels}
    if len(labels) != len(nodes):
        raise SpecError(f"{path} has {len(labels)} nodes, not {len(nodes)}: set nodes.count to {len(labels)}")
    return dict(zip(labels, nodes, strict=True))
