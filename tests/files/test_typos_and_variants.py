"""Typos and format variants in tables and graph files are either tolerated or reported."""

import json
from pathlib import Path

import networkx as nx
import pytest

from byzflow.errors import ByzflowError, DataError
from byzflow.learning.splits import data_files
from byzflow.topology.topology import topology

PATIENTS_CSV = """age,weight,outcome
34,71.5,healthy
51,80.25,ill
46,66.0,healthy
62,90.5,ill
29,55.75,healthy
58,88.0,ill
41,70.5,healthy
66,93.25,ill
"""
RING_EDGES = ((1, 2), (1, 4), (2, 3), (3, 4))


def read_classes_and_width(folder: Path, text: str, label: str = "outcome") -> tuple[tuple[str, ...], int]:
    (folder / "patients.csv").write_text(text, encoding="utf-8")
    split = data_files.load_file(str(folder / "patients.csv"), label=label)
    return split.names, split.shape[0]


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("34,71.5,healthy", "34,71.5, healthy "),
        ("34,71.5,healthy", "34,71.5,ｈｅａｌｔｈｙ"),
        ("71.5", "７１.５"),
        ("71.5", "#VALUE!"),
        ("71.5", "n/a"),
        ("51,", "   \n51,"),
        ("outcome", "Outcome"),
    ],
)
def test_a_typo_in_a_table_changes_no_class(old: str, new: str, tmp_path: Path) -> None:
    assert read_classes_and_width(tmp_path, PATIENTS_CSV.replace(old, new, 1)) == (("healthy", "ill"), 2)


@pytest.mark.parametrize(
    ("old", "new", "message"),
    [
        ("34,71.5,healthy", "34,71.5,HEALTHY", r"outcome.*'HEALTHY' and 'healthy'"),
        ("34,71.5,healthy", "34,71.5,healthy.", r"outcome.*'healthy.' and 'healthy'"),
        ("71.5", "about 71.5", r"column weight.*'about 71.5'"),
    ],
)
def test_an_ambiguous_typo_is_reported(old: str, new: str, message: str, tmp_path: Path) -> None:
    with pytest.raises(DataError, match=message):
        read_classes_and_width(tmp_path, PATIENTS_CSV.replace(old, new, 1))


def test_an_empty_label_column_is_reported(tmp_path: Path) -> None:
    with pytest.raises(DataError, match="the column outcome is empty"):
        read_classes_and_width(tmp_path, PATIENTS_CSV.replace("healthy", "").replace("ill", ""))


def test_letters_may_be_classes(tmp_path: Path) -> None:
    """Some data sets of handwriting have small and large letters."""
    assert read_classes_and_width(tmp_path, PATIENTS_CSV.replace("healthy", "a").replace("ill", "A"))[0] == ("A", "a")


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("sep.csv", "sep=,\nsource,target\n1,2\n2,3\n3,4\n4,1\n"),
        ("title.csv", "Report,\n,\nsource,target\n1,2\n2,3\n,\n3,4\n4,1\n"),
        ("ends.csv", "1,2,\n2,3,\n3,4,\n4,1,\n"),
        ("ring.col", "c a ring\np edge 4 4\ne 1 2\ne 2 3\ne 3 4\ne 4 1\n"),
        ("ring.json", json.dumps(nx.node_link_data(nx.relabel_nodes(nx.cycle_graph(4), lambda node: node + 1)))),
    ],
)
def test_graph_file_variants_give_the_same_ring(name: str, text: str, tmp_path: Path) -> None:
    (tmp_path / name).write_text(text)
    graph = topology(str(tmp_path / name))
    assert (graph.nodes, graph.edges, graph.weights) == ((1, 2, 3, 4), RING_EDGES, None)


@pytest.mark.parametrize(
    ("name", "text", "message"),
    [
        (
            "links.json",
            '{"nodes": [{"id": "a"}, {"id": "b"}], "links": [{"source": 0, "target": 1}]}',
            "link.* 0",
        ),
        ("huge.col", "p edge 1000000000 1\ne 1 2\n", "10000 nodes, got 1000000000"),
        ("huge.txt", "1000000000\n1 2\n2 3\n", "10000 nodes, got 1000000000"),
    ],
)
def test_invalid_node_numbers_are_reported(name: str, text: str, message: str, tmp_path: Path) -> None:
    (tmp_path / name).write_text(text)
    with pytest.raises(ByzflowError, match=message):
        topology(str(tmp_path / name))


def test_an_empty_cell_in_a_matrix_is_reported(tmp_path: Path) -> None:
    """The first row must not count as names, which would leave two nodes."""
    (tmp_path / "matrix.csv").write_text(",1,0,1\n1,0,1,0\n0,1,0,1\n1,0,1,0\n")
    with pytest.raises(ByzflowError, match="line 1"):
        topology(str(tmp_path / "matrix.csv"))
