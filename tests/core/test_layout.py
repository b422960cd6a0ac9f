"""The rules of ARCHITECTURE.md: imports run downwards in each folder, also lazy ones, and loose files are public."""

import ast
import re
from collections import Counter
from functools import cache

import networkx as nx
import pytest

from tests.core.source_code import ROOT, list_ast_nodes, read_sources

pytestmark = pytest.mark.medium  # they parse the whole source

# From the bottom. Names joined by "+" are one layer. All that a line does not name lies above it, without a circle.
LAYER_ORDERS = {
    "byzflow": "errors layout common records verdicts rows ranks parameters bounds gram+operators+engine "
    "hookspecs registry aggregation checkpoints contributions passes poisoning api transport ledger learning "
    "topology actors server peers graph federation config experiments benchmark places testing cli __main__",
    "byzflow.federation": "site_metrics attack_inputs nodes poisoning_node rounds round_report clusters "
    "programs runtime",
    "byzflow_flower": "internals arrays audit robust mods grids digits",
    "byzflow_lightning": "internals reducer packages batches",
}
CORE_FRAMEWORKS = {"flwr", "lightning", "pytorch_lightning"}
HOLDERS = {"Receiver", "ArrayAggregator", "NodeAggregator", "RoundAggregator", "RobustServer"}
"""The receiver, and the hosts that decode updates for it. They are held, so that a change reaches all entry points."""
ENTRY_POINTS = {"Robust", "GossipPeer", "Federation"}
ENTRY_POINTS_OF_TRIALS = {"AttackedPeer", "GossipTraining", "_TrialRobust", "_OlderTrialRobust"}
"""These subclasses add attackers, build nodes or relax a check. None of them has a step of a round."""
MAX_SOURCE_LINES = 136_100
MAX_STATEMENTS = 430
MAX_MODULES = 20
LARGE_FOLDERS = {"byzflow_aggregators", "byzflow_attacks", "byzflow.cli", "byzflow.actors", "byzflow.engine"}
"""The first three list like things. In the other two, pickles and the manual name many of the modules."""
TYPE_CIRCLES = {
    *("byzflow.engine", "byzflow.transport", "byzflow.federation.rounds", "byzflow.federation.runtime"),
    *("byzflow_compat.byzpy", "byzflow_compat.red"),
}
"""In these folders alone, two classes that hold each other may name each other under TYPE_CHECKING."""
UNPICKLING = {"restore_state", "convert_state", "RemovedPart"}
READERS = {
    *("byzflow.__init__", "byzflow.aggregation.state", "byzflow.server", "byzflow.records.round_audit"),
    *("byzflow.verdicts.conversion", "byzflow.verdicts.verdict", "byzflow.checkpoints.run_folder"),
    *("byzflow.checkpoints.rewind", "byzflow.federation.runtime.run_saver", "byzflow.federation.runtime.saved_run"),
    *("byzflow.config.data", "byzflow.config.build", "byzflow.config.resume", "byzflow.config.stored_split"),
    *("byzflow.experiments.store", "byzflow.cli.report", "byzflow.cli.runtime.sweep", "byzflow.cli.rollback"),
    *("byzflow_flower.robust.stored.checkpoint", "byzflow_flower.robust.stored.pickles", "byzflow_flower.robust.run"),
    *("byzflow_flower.gossip.client", "byzflow_lightning.reducer.robust_reducer", "byzflow_lightning.gossip.run"),
    *("byzflow_flower.robust.strategy", "byzflow_lightning.virtual_workers.callback"),
}
"""The modules that open a stored file or state. Others import `upgrade` only for their own `__setstate__`."""


@cache
def list_imports(code):
    """Return each imported dotted name, and whether it is imported for types alone."""
    nodes = list_ast_nodes(code)
    blocks = [node for node in nodes if isinstance(node, ast.If) and ast.unparse(node.test) == "TYPE_CHECKING"]
    typing_only = {node for block in blocks for statement in block.body for node in ast.walk(statement)}
    imports = []
    for node in nodes:
        if isinstance(node, ast.Import):
            imports += [(alias.name, node in typing_only) for alias in node.names]
        elif isinstance(node, ast.ImportFrom):
            assert node.level == 0, "imports are absolute"
            imports += [(f"{node.module}.{alias.name}", node in typing_only) for alias in node.names]
        elif isinstance(node, ast.Call) and ast.unparse(node.func).endswith(("import_module", "__import__")):
            literal = re.match(r"f?'([\w.]+)", ast.unparse(node.args[0]))
            imports += [(literal[1].rstrip("."), False)] if literal else []
    return imports


def find_defining_module(name, sources):
    """Return the module that defines a dotted name. A name that a package hands on counts for its own module."""
    package, _, last = name.rpartition(".")
    for module in (name, f"{name}.__init__", package):
        if module in sources:
            return module
    if f"{package}.__init__" not in sources:
        return None
    exports = [path for path, _ in list_imports(sources[f"{package}.__init__"]) if path.endswith(f".{last}")]
    return find_defining_module(exports[0], sources) if exports and exports[0] != name else f"{package}.__init__"


def imports_upgrade_without_reading(module, name):
    is_upgrade = name.split(".")[1:2] == ["upgrade"]
    may_import = module in READERS or module.split(".")[1] == "upgrade" or name.rpartition(".")[2] in UNPICKLING
    return is_upgrade and not may_import


def find_layer_violations(sources):
    """Return one line for each import that breaks a rule."""
    violations, graphs = [], {}
    for module, code in sources.items():
        for name, for_types in list_imports(code):
            root, defining_module = name.partition(".")[0], find_defining_module(name, sources)
            if module.startswith("byzflow.") and (root.startswith("byzflow_") or root in CORE_FRAMEWORKS):
                violations.append(f"{module} imports {name}, which is outside the core")
            if defining_module is None:
                continue
            if imports_upgrade_without_reading(module, name):
                violations.append(f"{module} imports {name}, but opens no stored file")
            if root != module.partition(".")[0]:
                continue
            importer, imported = module.split("."), defining_module.split(".")
            depth = next((i for i, (a, b) in enumerate(zip(importer, imported, strict=False)) if a != b), None)
            if depth is None or "__init__" in (importer[depth], imported[depth]):
                continue  # a package hands on the names below it
            if depth == 1 and "upgrade" in (importer[1], imported[1]):
                continue  # it builds the objects of all layers
            folder = ".".join(importer[:depth])
            layers = LAYER_ORDERS.get(folder, "").split()
            heights = {unit: height for height, layer in enumerate(layers) for unit in layer.split("+")}
            low, high = heights.get(imported[depth], len(layers)), heights.get(importer[depth], len(layers))
            is_beside = len(importer) == len(imported) == depth + 1
            if low > high:
                violations.append(f"{module} imports {defining_module}, which lies above it")
            elif low == len(layers) and not (for_types and is_beside and folder in TYPE_CIRCLES):
                graphs.setdefault(folder, nx.DiGraph()).add_edge(importer[depth], imported[depth])
    for folder, graph in graphs.items():
        cycles = (cycle for cycle in nx.strongly_connected_components(graph) if len(cycle) > 1)
        violations += [f"{folder} has a circle: {sorted(graph.subgraph(cycle).edges)}" for cycle in cycles]
    return sorted(set(violations))


def test_imports_run_downwards():
    assert find_layer_violations(read_sources()) == []


@pytest.mark.slow
@pytest.mark.parametrize(
    ("module", "code"),
    [
        ("byzflow.rows", "import byzflow.api"),
        ("byzflow.rows", "def late():\n    from byzflow.cli import run"),
        ("byzflow.rows", "from byzflow import Federation"),
        ("byzflow.rows", "if TYPE_CHECKING:\n    from byzflow.actors.backend import Backend"),
        ("byzflow.common.system", "import_module('byzflow.config.config')"),
        ("byzflow.cli.runtime.run", "import_module(f'byzflow_compat.{name}')"),
        ("byzflow.cli.runtime.run", "import flwr"),
        ("byzflow.peers.network.local", "from byzflow.federation.runtime.members import VirtualNode"),
        ("byzflow.topology.graph", "from byzflow.topology import varying"),
        ("byzflow.aggregation.monitor.senders", "if TYPE_CHECKING:\n    import byzflow.aggregation.round.receiver"),
        ("byzflow.aggregation.round.heads", "if TYPE_CHECKING:\n    import byzflow.aggregation.round.receiver"),
        ("byzflow.aggregation.round.receiver", "from byzflow.aggregation.upgrade.rules import can_follow"),
        ("byzflow_flower.robust.step", "from byzflow.aggregation.upgrade.rules import can_follow"),
        ("byzflow_flower.arrays.npy", "from byzflow_flower import Robust"),
        ("byzflow_lightning.reducer.fsdp", "from byzflow_lightning.ddp import strategy"),
        ("byzflow_lightning.flower.silent_trainers", "import byzflow_lightning.gossip.simulation.paused_fit"),
    ],
)
def test_an_upward_import_is_found(module, code):
    sources = read_sources()
    assert set(find_layer_violations(sources | {module: f"{sources[module]}\n{code}\n"})) > set(
        find_layer_violations(sources)
    )


def list_subclasses(sources, names):
    classes = (node for code in sources.values() for node in list_ast_nodes(code) if isinstance(node, ast.ClassDef))
    return {node.name for node in classes for base in node.bases if ast.unparse(base).rpartition(".")[2] in names}


def test_no_class_subclasses_the_receiver_or_a_host():
    sources = read_sources()
    assert all(any(re.search(rf"\nclass {name}\b", code) for code in sources.values()) for name in HOLDERS)
    assert list_subclasses(sources, HOLDERS) == set()
    assert list_subclasses(sources, ENTRY_POINTS) == ENTRY_POINTS_OF_TRIALS
    assert list_subclasses({"mixer": "class Mixer(Base, byzflow.RobustServer): ..."}, HOLDERS) == {"Mixer"}


def list_assignments_to_receivers(code):
    """Return the targets that are an attribute of something named `receiver`, or an entry or attribute of that."""
    nodes = [node for node in list_ast_nodes(code) if isinstance(node, ast.Attribute | ast.Subscript)]
    targets = [ast.unparse(node) for node in nodes if not isinstance(node.ctx, ast.Load)]
    return [target for target in targets if re.search(r"(^|[._])receiver\.", target)]


def test_only_the_receiver_assigns_its_attributes():
    found = {module: list_assignments_to_receivers(code) for module, code in read_sources().items()}
    assert {module: targets for module, targets in found.items() if targets} == {}


@pytest.mark.parametrize(
    "code",
    [
        "receiver.f = 1",
        "self._receiver.round_index += 1",
        "a, host.receiver.operator = b",
        "receiver.state['key'] = 1",
        "receiver.log.is_silent = True",
        "del run.receiver.pool",
    ],
)
def test_an_assignment_to_a_receiver_is_found(code):
    assert len(list_assignments_to_receivers(f"self.receiver = receiver\n{code}")) == 1


def test_folders_are_small():
    counts = Counter(module.rpartition(".")[0] for module in read_sources() if not module.endswith("__init__"))
    assert {
        folder: count for folder, count in counts.items() if count > MAX_MODULES and folder not in LARGE_FOLDERS
    } == {}


def test_a_module_of_common_has_several_users():
    sources = read_sources()
    users = Counter(
        imported
        for code in sources.values()
        for imported in {find_defining_module(name, sources) for name, _ in list_imports(code)}
    )
    common = [module for module in sources if module.startswith("byzflow.common.") and not module.endswith("__init__")]
    assert [module for module in common if users[module] < 2] == []


def test_each_part_of_the_core_has_a_layer():
    parts = {module.split(".")[1] for module in read_sources() if module.startswith("byzflow.")}
    assert parts - {"__init__", "upgrade"} == set(LAYER_ORDERS["byzflow"].replace("+", " ").split())


def test_the_reference_lists_each_loose_module_of_the_core():
    reference = "".join(page.read_text(encoding="utf-8") for page in (ROOT / "docs").glob("api*.md"))
    modules = {file.stem for file in (ROOT / "byzflow").glob("[!_]*.py")}
    assert {module for module in modules if not re.search(rf"\bbyzflow\.{module}\b", reference)} == set()


def count_statements(code):
    """Return the number of statements. `a, b = 1, 2` counts as two, so that packing them gains nothing."""
    statements = [node for node in list_ast_nodes(code) if isinstance(node, ast.stmt)]
    values = [node.value for node in statements if isinstance(node, ast.Assign) and type(node.targets[0]) is ast.Tuple]
    return len(statements) + sum(len(value.elts) - 1 for value in values if isinstance(value, ast.Tuple))


@pytest.mark.parametrize("code", ["a = 1\nb = 2", "a = 1; b = 2", "a, b = 1, 2", "if a: b = (\n2\n)"])
def test_packed_statements_count_alike(code):
    assert count_statements(code) == 2


def test_files_are_short():
    lengths = {module: count_statements(code) for module, code in read_sources().items()}
    assert {module: length for module, length in lengths.items() if length > MAX_STATEMENTS} == {}


def test_the_source_stays_under_its_ceiling():
    files = [file for folder in ("byzflow", "plugins", "strategies") for file in (ROOT / folder).rglob("*")]
    lines = sum(file.read_bytes().count(b"\n") for file in files if file.suffix in (".py", ".c", ".h"))
    assert 0 < lines <= MAX_SOURCE_LINES, "new code pays by deleting"


def test_no_file_imports_from_a_test_file():
    pattern = re.compile(r"^ *(from|import) tests\b.*\btest_", re.MULTILINE)
    files = [file for file in (ROOT / "tests").rglob("*.py") if not file.is_relative_to(ROOT / "tests" / "data")]
    assert [file.name for file in files if pattern.search(file.read_text(encoding="utf-8"))] == []
