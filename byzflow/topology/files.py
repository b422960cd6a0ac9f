"""Graphs in files: lists of edges, tables, matrices, and the formats of other programs."""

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

from byzflow.common.files import text_files
from byzflow.errors import SpecError, format_error
from byzflow.topology.graph import MAX_EDGES, Node, Topology, validate_node_ids
from byzflow.topology.sources import build_weighted_topology, convert_matrix, convert_networkx, merge_mirrored_edges

MAX_FILE_BYTES = 64 * 2**20
NODE_COLUMN_NAMES = (
    ("source", "target"), ("from", "to"), ("src", "dst"), ("node1", "node2"), ("node_1", "node_2"), ("id_1", "id_2"),
    ("fromnodeid", "tonodeid"),
)  # fmt: skip
"""Names of the two columns with the nodes of an edge, in lower case."""
MAX_HEADER_ROWS = 5  # the column names are searched in this many rows


def read_graph_file(path: Path, nodes: tuple[Node, ...] | None = None) -> Topology:
    """Return the graph of a file. `nodes` gives its ids, in the order of those in the file.

    A text has one line "a b" or "a b weight" for each edge, or is a table with the columns source and target, or a
    matrix. # or % begins a comment. The endings .gml, .graphml, .gexf, .net, .g6, .adjlist, .npy, .json (of nodes and
    links) and .col (of DIMACS) name other formats.

    Raises SpecError with the line if the file cannot be read.
    """
    suffix = path.suffix.lower()
    if suffix in PARSERS:
        data = text_files.read_file_bytes(path, MAX_FILE_BYTES)
        try:
            graph = PARSERS[suffix](path, data)
        except SpecError:
            raise
        except Exception as error:  # each parser has its own errors
            raise SpecError(f"{path} is not valid {suffix[1:]}: {format_error(error)}") from None
        return _convert_parsed_graph(graph, nodes) if isinstance(graph, nx.Graph) else convert_matrix(graph, nodes)
    rows = list(_read_text_rows(path))
    while rows and all(len(row.words) > 1 and not row.words[-1] for row in rows):  # each line ends in a separator
        rows = [_Row(row.line, row.words[:-1]) for row in rows]
    if (matrix := _parse_adjacency_matrix(rows)) is not None:
        return _convert_parsed_graph(matrix, nodes)
    return _parse_edge_list(path, rows, nodes)


def _parse_gml(path: Path, data: bytes) -> nx.Graph:
    lines = text_files.read_file_text(path, MAX_FILE_BYTES).split("\n")
    labels = any(re.match(r"\s*label\b", line) for line in lines)
    return nx.parse_gml(lines, label="label" if labels else "id")


def _parse_node_link_json(path: Path, data: bytes) -> nx.Graph:
    """Return the graph that `networkx.node_link_data` and D3 write, with "nodes" and "links" or "edges"."""
    document = json.loads(text_files.read_file_text(path, MAX_FILE_BYTES))
    links = document["links"] if "links" in document else document["edges"]
    graph = nx.DiGraph() if document.get("directed") else nx.Graph()
    graph.add_nodes_from(node["id"] for node in document["nodes"])
    if unknown_nodes := [end for link in links for end in (link["source"], link["target"]) if end not in graph]:
        raise SpecError(f"{path}: a link names the unknown node {unknown_nodes[0]!r}")
    for link in links:
        graph.add_edge(link["source"], link["target"], **({"weight": link["weight"]} if "weight" in link else {}))
    return graph


def _parse_dimacs(path: Path, data: bytes) -> nx.Graph:
    """Return the graph of lines "p edge NODES EDGES" and "e a b"."""
    graph = nx.Graph()
    for line in text_files.read_file_text(path, MAX_FILE_BYTES).split("\n"):
        match line.split():
            case ["p", _, nodes, _]:
                graph.add_nodes_from(validate_node_ids(range(1, int(nodes) + 1)))
            case ["e", a, b]:
                graph.add_edge(int(a), int(b))
    return graph


PARSERS: Mapping[str, Callable[[Path, bytes], Any]] = {
    ".gml": _parse_gml,
    ".graphml": lambda path, data: nx.read_graphml(BytesIO(data)),
    ".gexf": lambda path, data: nx.read_gexf(BytesIO(data)),
    ".net": lambda path, data: nx.parse_pajek(text_files.read_file_text(path, MAX_FILE_BYTES)),
    ".g6": lambda path, data: nx.from_graph6_bytes(data.strip()),
    ".adjlist": lambda path, data: nx.parse_adjlist(text_files.read_file_text(path, MAX_FILE_BYTES).split("\n")),
    ".json": _parse_node_link_json,
    ".col": _parse_dimacs,
    ".npy": lambda path, data: np.load(BytesIO(data), allow_pickle=False),
}


@dataclass(frozen=True)
class _Row:
    """The words of one line, and its number."""

    line: int
    words: list[str]


def _read_text_rows(path: Path) -> Iterator[_Row]:
    """Yield the words of each line that is not a comment. The first line shows the separator."""
    separator, expects_sizes = None, False
    for number, line in enumerate(text_files.read_file_text(path, MAX_FILE_BYTES).split("\n"), 1):
        expects_sizes = expects_sizes or line.startswith("%%MatrixMarket")
        line, _, attributes = line.partition("#")[0].partition("{")  # networkx writes {'weight': 2}
        if not line.strip() or line.startswith("%") or re.fullmatch(r"sep=.?\s*", line):  # Excel writes sep=
            continue
        if expects_sizes:  # the first line of numbers in a Matrix Market file
            expects_sizes = False
            continue
        if separator is None:
            separator = next((char for char in "\t;," if char in line.strip()), " ")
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


def _parse_float(word: str) -> float | None:
    try:
        return float(word)
    except ValueError:
        return None


def _parse_adjacency_matrix(rows: Sequence[_Row]) -> nx.Graph | None:
    """Return the graph of a symmetric matrix, whose first row and column may have names; None for other rows."""
    names = None
    words = [row.words for row in rows]
    square = len(words) > 3 and all(len(row) == len(words) for row in words)
    if square and words[0] == ["", *(row[0] for row in words[1:])] and len({*words[0]}) == len(words):
        names, words = words[0][1:], [row[1:] for row in words[1:]]
    if len(words) < 3 or any(len(row) != len(words) for row in words):
        return None
    numbers = [[_parse_float(word) for word in row] for row in words]
    if any(number is None for row in numbers for number in row):
        return None
    matrix = np.array(numbers, dtype=np.float64)
    if len(matrix) == 3 and ((matrix != matrix.T).any() or matrix.diagonal().any()):
        return None  # three edges with weights
    graph = convert_matrix(matrix)
    nx_graph = graph.graph()
    if graph.weights is not None:
        nx.set_edge_attributes(nx_graph, dict(zip(graph.edges, graph.weights, strict=True)), "weight")
    return nx.relabel_nodes(nx_graph, dict(enumerate(names))) if names else nx_graph


def _parse_edge_list(path: Path, rows: list[_Row], nodes: tuple[Node, ...] | None) -> Topology:
    """Return the graph of a list or table of edges."""
    columns, rows, size = _detect_columns(path, rows)
    edges: list[tuple[Any, ...]] = []
    directed = False
    for row in rows:
        try:
            a, b, *weight = row.words if columns.is_exhaustive else [row.words[index] for index in columns.indices]
            if len(weight) != len(columns.indices) - 2:
                raise ValueError
            value = [float(word) for word in weight]
            directed |= columns.type_index is not None and row.words[columns.type_index].lower() == "directed"
        except IndexError, ValueError:
            raise SpecError(
                f"{path}, line {row.line}: {' '.join(row.words)[:40]!r} is not 'a b' or 'a b weight'"
            ) from None
        edges.append((a, b, *value))
    if len(edges) > MAX_EDGES:
        raise SpecError(f"{path} has {len(edges)} edges, expected at most {MAX_EDGES}")
    numbers = [_parse_float(word) for edge in edges for word in edge[:2]]
    if all(number is not None and number.is_integer() for number in numbers):  # numpy writes 0.0e+00
        edges = [(int(float(a)), int(float(b)), *weight) for a, b, *weight in edges]
    if not directed:
        edges = merge_mirrored_edges(edges)
    endpoints = dict.fromkeys(end for edge in edges for end in edge[:2])
    if size is not None and all(isinstance(node, int) for node in endpoints):
        first = min(endpoints, default=0) and 1
        endpoints = dict.fromkeys([*validate_node_ids(range(first, first + size)), *endpoints])
    labels = sorted(endpoints) if all(isinstance(node, int) for node in endpoints) else list(endpoints)
    ids = _map_labels_to_nodes(labels, nodes, path)
    pairs = [(ids[a], ids[b]) for a, b, *_ in edges]
    weights = [edge[2] for edge in edges] if edges and len(edges[0]) == 3 else None
    return build_weighted_topology(nodes or tuple(ids.values()), pairs, weights, directed=directed)


@dataclass(frozen=True)
class _Columns:
    """The columns of two nodes and perhaps a weight, and of the word that says whether an edge is directed."""

    indices: tuple[int, ...]
    type_index: int | None = None
    is_exhaustive: bool = False
    """Whether there are no other columns."""


def _detect_columns(path: Path, rows: list[_Row]) -> tuple[_Columns, list[_Row], int | None]:
    """Return the columns, the rows of edges, and the number of nodes if the first line has it."""
    if not rows:
        raise SpecError(f"{path} has no edges: write one line 'a b' for each edge")
    for index, row in enumerate(rows[:MAX_HEADER_ROWS]):  # spreadsheets may have a title above the names
        header = [word.lower() for word in row.words]
        ends = next((pair for pair in NODE_COLUMN_NAMES if set(pair) <= set(header)), None)
        if ends is None:
            continue
        weight = [header.index("weight")] if "weight" in header else []
        type_index = header.index("type") if "type" in header else None
        return _Columns((*map(header.index, ends), *weight), type_index), rows[index + 1 :], None
    first, rest = rows[0], rows[1:]
    if len(first.words) == 1 and first.words[0].isdecimal() and rest:
        return _detect_columns(path, rest)[0], rest, int(first.words[0])
    width = next((len(row.words) for row in (*rest[:1], first) if len(row.words) in (2, 3)), 0)
    if not width:
        hint = "name the node columns source and target, or give an adjacency list the suffix .adjlist"
        problem = f"{' '.join(first.words)[:40]!r} is not 'a b' or 'a b weight'"
        raise SpecError(f"{path}, line {rows[0].line}: {problem}: {hint}")
    columns = _Columns(tuple(range(width)), is_exhaustive=True)
    if width == 3 and rest and _parse_float(first.words[-1]) is None and _parse_float(rest[0].words[-1]) is not None:
        return columns, rest, None
    if rest and all(_parse_float(word) is not None for row in rest for word in row.words[:2]):
        if any(_parse_float(word) is None for word in first.words):
            return columns, rest, None  # a header with other column names
        if _is_size_header(path, first, rest):
            return columns, rest, int(first.words[0])
    return columns, rows, None


def _is_size_header(path: Path, first: _Row, rest: Sequence[_Row]) -> bool:
    """Return whether the first line has the numbers of nodes and edges. Raises SpecError if it may be an edge, too."""
    labels = {word for row in rest for word in row.words[:2]}
    if len(first.words) != 2 or first.words != [str(len(labels)), str(len(rest))] or first.words[1] in labels:
        return False
    if first.words[0] in labels and int(first.words[1]) == int(first.words[0]) + 1:
        question = f"is {' '.join(first.words)!r} an edge, or the numbers of nodes and edges?"
        raise SpecError(f"{path}, line {first.line}: {question} Write # before numbers, or an edge further down")
    return True


def _convert_parsed_graph(graph: nx.Graph, nodes: tuple[Node, ...] | None) -> Topology:
    """Return a graph of networkx, with numbers where its ids are. Parallel edges count once."""
    if graph.is_multigraph():
        graph = nx.DiGraph(graph) if graph.is_directed() else nx.Graph(graph)
    if all(isinstance(label, str) and label.isdecimal() for label in graph):
        graph = nx.relabel_nodes(graph, int)
    return convert_networkx(graph, nodes)


def _map_labels_to_nodes(labels: Sequence[Any], nodes: tuple[Node, ...] | None, path: Path) -> dict[Any, Node]:
    """Return the id of each node in a file. Other names than those in the file are given in its order."""
    if nodes is None:
        return {label: label for label in labels}
    nodes_by_text = {str(node): node for node in nodes}
    if all(str(label) in nodes_by_text for label in labels):
        return {label: nodes_by_text[str(label)] for label in labels}
    if len(labels) != len(nodes):
        raise SpecError(f"{path} has {len(labels)} nodes, expected {len(nodes)}: set nodes.count to {len(labels)}")
    return dict(zip(labels, nodes, strict=True))
