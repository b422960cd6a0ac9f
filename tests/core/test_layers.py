"""Inside byzflow/ imports run one way, and circles of files that import each other stay small."""

from __future__ import annotations

import ast
from collections.abc import Iterator
from pathlib import Path

import networkx as nx
import pytest

ROOT = Path(__file__).parents[2]
# Each folder imports those before it; the files beside them and engine/ are the ground.
LAYERS = (
    "engine", "learning", "topology", "transport", "actors", "graph", "federation", "config", "experiments", "cli",
)  # fmt: skip
# What still runs the other way; the aim is a shorter list.
UPWARDS = {
    ("byzflow.hookspecs", "byzflow.actors.backend"),  # for types alone: plugins may provide workers
    ("byzflow.registry.plugins", "byzflow.actors.backend"),
    ("byzflow.testing", "byzflow.actors.conformance"),
}
LARGEST = 5  # files in a circle


def modules() -> dict[str, Path]:
    """Every file of byzflow/ by its dotted name; a package's page only hands names on, and is left out."""
    files = (file for file in (ROOT / "byzflow").rglob("*.py") if file.name != "__init__.py")
    return {".".join(file.relative_to(ROOT).with_suffix("").parts): file for file in files}


def imported(code: str, known: set[str]) -> Iterator[str]:
    """The known modules that the code imports, for types alone too."""
    for node in ast.walk(ast.parse(code)):
        if isinstance(node, ast.ImportFrom):
            for alias in node.names:
                yield from {f"{node.module}.{alias.name}", str(node.module)} & known
        elif isinstance(node, ast.Import):
            yield from {alias.name for alias in node.names} & known


@pytest.fixture(scope="module")
def house() -> nx.DiGraph:
    files = modules()
    edges = ((name, other) for name, file in files.items() for other in imported(file.read_text(), set(files)))
    return nx.DiGraph(edges)


def layer(module: str) -> int:
    folder = module.split(".")[1]
    return LAYERS.index(folder) if folder in LAYERS else 0


def test_every_folder_has_a_layer() -> None:
    assert {path.parent.name for path in (ROOT / "byzflow").glob("*/__init__.py")} == set(LAYERS)


def test_imports_run_one_way(house: nx.DiGraph) -> None:
    assert {(a, b) for a, b in house.edges if layer(a) < layer(b)} == UPWARDS


def test_circles_stay_small(house: nx.DiGraph) -> None:
    largest = max(nx.strongly_connected_components(house), key=len)
    assert len(largest) == LARGEST, sorted(largest)


def test_the_search_for_imports_finds() -> None:
    known = {"byzflow.graph.nodes", "byzflow.rows", "byzflow.registry.spec"}
    code = "from byzflow.graph import nodes\ndef late():\n    from byzflow.rows import Rows\nimport byzflow.registry.spec, torch"
    assert set(imported(code, known)) == known
