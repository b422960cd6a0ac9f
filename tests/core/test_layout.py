"""The rules of ARCHITECTURE.md: the core stands without the runtime, and imports run downwards, also lazy ones."""

import ast
import re
from collections import Counter
from functools import cache

import networkx as nx
import pytest

from tests.core.source_code import ROOT, list_ast_nodes, read_sources

pytestmark = pytest.mark.medium  # they parse the whole source

CORE_LAYERS = (
    "errors layout common upgrade records verdicts pages rows ranks parameters bounds "
    "engine.extras engine.host_copies engine.passes gram engine operators engine.screening engine.walk engine.run "
    "hookspecs registry aggregation checkpoints contributions passes poisoning attackers api "
    "transport topology actors server peers graph places testing cli __main__"
)
# The manual names `upgrade.tables`, and pickles name `upgrade.objects`, so both stay outside the runtime's folders.
RUNTIME_LAYERS = "ledger learning upgrade.tables federation upgrade.objects config experiments benchmark cli.runtime"
RUNTIME = [
    *(f"byzflow.{layer}" for layer in RUNTIME_LAYERS.split()),
    "byzflow_compat",
    "byzflow_lightning.gossip.simulation",
]
"""The last two exist to build federations. All other modules are the core."""
# From the bottom. A dotted name takes a part out of its folder. All that a line does not name lies above it.
LAYER_ORDERS = {
    "byzflow": f"{CORE_LAYERS} {RUNTIME_LAYERS}",
    "byzflow.federation": "upgrade site_metrics attack_inputs nodes poisoning_node rounds round_report clusters "
    "programs runtime",
    "byzflow_flower": "internals arrays audit robust mods grids digits",
    "byzflow_lightning": "upgrade internals reducer packages batches",
}
EXCEPTIONS = {
    "An operator can be called, so its base class imports the floor that runs it, at the first call.": {
        ("byzflow.engine.operator_base", "byzflow.engine.run.execute"),
    },
    "The manual has these names of the runtime at the top of a package. Each loads at its first use.": {
        ("byzflow.__init__", "byzflow.federation.federation"),
        ("byzflow.__init__", "byzflow.federation.nodes"),
        ("byzflow_lightning.__init__", "byzflow_lightning.gossip.simulation.training"),
    },
    "In the runtime, objects that hold each other name each other's class in annotations.": {
        ("byzflow.federation.rounds.adversary", "byzflow.federation.rounds.node_context"),
        ("byzflow.federation.rounds.virtual_time", "byzflow.federation.rounds.schedule"),
        ("byzflow.federation.runtime.lockstep_context", "byzflow.federation.runtime.lockstep"),
        ("byzflow.federation.runtime.lockstep_context", "byzflow.federation.runtime.lockstep_batches"),
        ("byzflow_compat.byzpy.contexts", "byzflow_compat.byzpy.decentralized"),
        ("byzflow_compat.red.nodes", "byzflow_compat.red.topology_manager"),
        ("byzflow_compat.red.remote_handle", "byzflow_compat.red.nodes"),
        ("byzflow_compat.red.remote_handle", "byzflow_compat.red.topology_manager"),
        ("byzflow_compat.red.replay", "byzflow_compat.red.nodes"),
    },
}
"""The imports that may break a rule, by their reason."""
ALLOWED_IMPORTS = frozenset().union(*EXCEPTIONS.values())
FRAMEWORKS = {"flwr", "lightning", "pytorch_lightning"}
HOLDERS = {"Receiver", "ArrayAggregator", "NodeAggregator", "RoundAggregator", "RobustServer"}
"""The receiver, and the hosts that decode updates for it. They are held, so that a change reaches all entry points."""
ENTRY_POINTS = {"Robust", "GossipPeer", "Federation"}
ENTRY_POINTS_OF_TRIALS = {"AttackedPeer", "GossipTraining", "_TrialRobust", "_OlderTrialRobust"}
"""These subclasses add attackers, build nodes or relax a check. None of them has a step of a round."""
MAX_LINES = {"core": 97_400, "runtime": 38_700}
MAX_STATEMENTS = 430
MAX_MODULES = 20
LARGE_FOLDERS = {"byzflow_aggregators", "byzflow_attacks", "byzflow.actors"}
"""The first two list like things. In the third, pickles and the manual name many of the modules."""


@cache
def list_imports(code):
    """Return each imported dotted name, also those within functions and those for types alone."""
    imports = []
    for node in list_ast_nodes(code):
        if isinstance(node, ast.Import):
            imports += [alias.name for alias in node.names]
        elif isinstance(node, ast.ImportFrom):
            assert node.level == 0, "imports are absolute"
            imports += [f"{node.module}.{alias.name}" for alias in node.names]
        elif isinstance(node, ast.Call) and ast.unparse(node.func).endswith(("import_module", "__import__")):
            literal = re.match(r"f?'([\w.]+)", ast.unparse(node.args[0]))
            imports += [literal[1].rstrip(".")] if literal else []
    return imports


def find_defining_module(name, sources):
    """Return the module that defines a dotted name. A name that a package hands on counts for its own module."""
    package, _, last = name.rpartition(".")
    for module in (name, f"{name}.__init__", package):
        if module in sources:
            return module
    if f"{package}.__init__" not in sources:
        return None
    exports = [path for path in list_imports(sources[f"{package}.__init__"]) if path.endswith(f".{last}")]
    return find_defining_module(exports[0], sources) if exports and exports[0] != name else f"{package}.__init__"


def get_half(module):
    return "runtime" if any(f"{module}.".startswith(f"{part}.") for part in RUNTIME) else "core"


def split_path(module):
    """Return the folders and the name of a module. A dotted layer is one step."""
    root, *steps = module.split(".")
    if (layer := ".".join(steps[:2])) in LAYER_ORDERS.get(root, "").split():
        return [root, layer, *steps[2:]]
    return [root, *steps]


def find_violations(sources, allowed=ALLOWED_IMPORTS):
    """Return one line for each import that breaks a rule, and for each circle among the entries of a folder."""
    violations, graphs = set(), {}
    for module, code in sources.items():
        for name in list_imports(code):
            root, defining_module = name.partition(".")[0], find_defining_module(name, sources)
            if module.startswith("byzflow.") and (root.startswith("byzflow_") or root in FRAMEWORKS):
                violations.add(f"{module} imports {name}, which is outside byzflow/")
            if defining_module is None or (module, defining_module) in allowed:
                continue
            if (get_half(module), get_half(defining_module)) == ("core", "runtime"):
                violations.add(f"{module} imports {defining_module}, which is of the runtime")
            importer, imported = split_path(module), split_path(defining_module)
            depth = next((i for i, (a, b) in enumerate(zip(importer, imported, strict=False)) if a != b), 0)
            if depth == 0 or "__init__" in (importer[depth], imported[depth]):
                continue  # another package, or one that hands on the names below it
            folder = ".".join(importer[:depth])
            layers = LAYER_ORDERS.get(folder, "").split()
            heights = {layer: height for height, layer in enumerate(layers)}
            if heights.get(imported[depth], len(layers)) > heights.get(importer[depth], len(layers)):
                violations.add(f"{module} imports {defining_module}, which lies above it")
            elif imported[depth] not in heights:
                graphs.setdefault(folder, nx.DiGraph()).add_edge(importer[depth], imported[depth])
    for folder, graph in graphs.items():
        cycles = (cycle for cycle in nx.strongly_connected_components(graph) if len(cycle) > 1)
        violations |= {f"{folder} has a circle: {sorted(graph.subgraph(cycle).edges)}" for cycle in cycles}
    return sorted(violations)


def test_imports_run_downwards():
    assert find_violations(read_sources()) == []


def test_there_are_at_most_three_exceptions():
    assert len(EXCEPTIONS) <= 3


@pytest.mark.slow
@pytest.mark.parametrize("pair", sorted(ALLOWED_IMPORTS), ids=" imports ".join)
def test_each_allowed_import_breaks_a_rule(pair):
    assert find_violations(read_sources(), ALLOWED_IMPORTS - {pair}) != find_violations(read_sources())


LAZY, FOR_TYPES = "def late():\n    ", "if TYPE_CHECKING:\n    "


@pytest.mark.slow
@pytest.mark.parametrize(
    ("module", "code", "finding"),
    [
        ("byzflow.rows", "from byzflow import Federation", "of the runtime"),
        ("byzflow.__init__", "from byzflow.config.config import Config", "of the runtime"),
        ("byzflow.cli.report", f"{LAZY}from byzflow.cli.runtime import report", "of the runtime"),
        ("byzflow.common.system", "import_module('byzflow.config.config')", "of the runtime"),
        ("byzflow.peers.network.local", "from byzflow.federation.runtime.members import VirtualNode", "of the runtime"),
        ("byzflow_aggregators.mean", "from byzflow.ledger import Ledger", "of the runtime"),
        ("byzflow_flower.robust.step", f"{FOR_TYPES}from byzflow.learning.task import Task", "of the runtime"),
        ("byzflow_flower.digits.task", "from byzflow.learning import partition", "of the runtime"),
        ("byzflow_lightning.ddp.callback", f"{LAZY}import byzflow_compat.messages", "of the runtime"),
        (
            "byzflow_lightning.flower.silent_trainers",
            "import byzflow_lightning.gossip.simulation.paused_fit",
            "of the runtime",
        ),
        ("byzflow.cli.runtime.run", "import_module(f'byzflow_compat.{name}')", "outside byzflow/"),
        ("byzflow.cli.runtime.run", "import flwr", "outside byzflow/"),
        ("byzflow.rows", "import byzflow.api", "above it"),
        ("byzflow.rows", f"{FOR_TYPES}from byzflow.actors.backend import Backend", "above it"),
        ("byzflow.upgrade.classes", f"{LAZY}from byzflow.aggregation.state import ByNode", "above it"),
        ("byzflow.engine.passes.interface", f"{LAZY}from byzflow.gram import Gram", "above it"),
        ("byzflow.operators", f"{LAZY}import byzflow.engine.run.execute", "above it"),
        ("byzflow.learning.task", "import byzflow.config.config", "above it"),
        ("byzflow_flower.arrays.npy", "from byzflow_flower import Robust", "above it"),
        ("byzflow_lightning.reducer.fsdp", "from byzflow_lightning.ddp import strategy", "above it"),
        ("byzflow.topology.graph", "from byzflow.topology import varying", "has a circle"),
        ("byzflow.engine.traits", f"{LAZY}import byzflow.engine.operator_base", "has a circle"),
        ("byzflow.config.data", f"{LAZY}import byzflow.config.upgrade.people", "has a circle"),
        (
            "byzflow.aggregation.monitor.senders",
            f"{FOR_TYPES}import byzflow.aggregation.round.receiver",
            "has a circle",
        ),
        ("byzflow.aggregation.round.heads", f"{FOR_TYPES}import byzflow.aggregation.round.receiver", "has a circle"),
    ],
)
def test_a_forbidden_import_is_found(module, code, finding):
    sources = read_sources()
    violations = find_violations(sources | {module: f"{sources[module]}\n{code}\n"})
    assert any(finding in line for line in set(violations).difference(find_violations(sources)))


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
        for imported in {find_defining_module(name, sources) for name in list_imports(code)}
    )
    common = [module for module in sources if module.startswith("byzflow.common.") and not module.endswith("__init__")]
    assert [module for module in common if users[module] < 2] == []


def test_each_part_of_byzflow_has_a_layer():
    parts = {split_path(module)[1] for module in read_sources() if module.startswith("byzflow.")}
    assert parts - {"__init__"} == set(LAYER_ORDERS["byzflow"].split())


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


def count_lines():
    """Return the lines of Python and C in each half."""
    lines = Counter()
    for folder, root in ("byzflow", ROOT), ("plugins", ROOT / "plugins"), ("strategies", ROOT / "strategies"):
        for file in (ROOT / folder).rglob("*"):
            if file.suffix in (".py", ".c", ".h"):
                module = ".".join(file.relative_to(root).with_suffix("").parts)
                lines[get_half(module)] += file.read_bytes().count(b"\n")
    return lines


@pytest.mark.parametrize("half", MAX_LINES)
def test_each_half_stays_under_its_ceiling(half):
    assert 0 < count_lines()[half] <= MAX_LINES[half], "new code pays by deleting"


def test_no_file_imports_from_a_test_file():
    pattern = re.compile(r"^ *(from|import) tests\b.*\btest_", re.MULTILINE)
    files = [file for file in (ROOT / "tests").rglob("*.py") if not file.is_relative_to(ROOT / "tests" / "data")]
    assert [file.name for file in files if pattern.search(file.read_text(encoding="utf-8"))] == []
