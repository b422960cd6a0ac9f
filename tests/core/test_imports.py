"""Import rules between the core, plugins and strategies; no unpickling; no heavy imports at startup."""

import ast
import subprocess
import sys
from pathlib import Path

import pytest

from byzflow.errors import DataError
from byzflow.learning.image_files import _read_pickle
from tests.core.source_code import CORE, OBJECT_TRANSPORT_FILE, ROOT, iter_imported_names, list_ast_nodes

pytestmark = pytest.mark.medium  # they parse the whole source

PLUGINS = sorted(path.parent for path in ROOT.glob("plugins/*/__init__.py"))
STRATEGIES = sorted(path.parent for path in ROOT.glob("strategies/*/__init__.py"))
EXTENSION_PACKAGES = {path.name for path in (*PLUGINS, *STRATEGIES)}
FRAMEWORKS = {"flwr", "lightning", "pytorch_lightning"}
UNPICKLERS = {"pickle", "_pickle", "cPickle", "cloudpickle", "dill", "marshal", "shelve", "joblib"}


def list_source_files(*packages: Path) -> list[Path]:
    return sorted(file for package in packages for file in package.rglob("*.py"))


IMAGE_READER_FILE = CORE / "learning" / "image_files.py"  # CIFAR-10's files, by a reader that knows arrays alone
CLIENT_POOL_FILE = (
    ROOT / "strategies" / "byzflow_flower/grids/client_pool.py"
)  # a simulation sends them to its own workers
LOSS_POOL_FILE = CORE / "actors" / "loss_pool.py"  # a server sends its loss to workers that accept code
DIGEST_FILES = {  # they pickle into a hash, with these names of the module, and load nothing
    ROOT / "strategies/byzflow_flower/robust/stored/strategy_state.py": {"Pickler", "PickleBuffer", "HIGHEST_PROTOCOL"},
    ROOT / "strategies/byzflow_lightning/reducer/samplers.py": {"Pickler"},
}


def find_imported_packages(code: str) -> set[str]:
    return {name.partition(".")[0] for name in iter_imported_names(code)}


def find_unpicklers(code: str) -> set[str]:
    """Names in the code that read bytes by running them: unpicklers, and loaders that unpickle."""
    imported, nodes = set(iter_imported_names(code)), list_ast_nodes(code)
    unpicklers = {name for name in imported if set(name.split(".")) & UNPICKLERS}
    calls = [node for node in nodes if isinstance(node, ast.Call) and getattr(node.func, "attr", "") == "load"]
    safe_loads = [call.func for call in calls if "allow_pickle=False" in map(ast.unparse, call.keywords)]
    for node in nodes:
        is_load = isinstance(node, ast.Attribute) and node.attr == "load"
        if (isinstance(node, ast.Name) or is_load) and node not in safe_loads:
            name = ast.unparse(node) if is_load else node.id
            if name in ("torch.load", "np.load", "numpy.load") or name in UNPICKLERS:
                unpicklers.add(name)
    return unpicklers | ({"torch.load", "numpy.load"} & imported)


def drop_standard_library(names: set[str]) -> set[str]:
    return names - set(sys.stdlib_module_names)


def test_there_is_something_to_look_at() -> None:
    assert {"byzflow_aggregators", "byzflow_attacks", "byzflow_preaggregators", "byzflow_flower"} <= EXTENSION_PACKAGES
    assert len(list_source_files(CORE)) > 10


def test_the_core_imports_neither_side() -> None:
    for file in list_source_files(CORE):
        assert not find_imported_packages(file.read_text()) & (EXTENSION_PACKAGES | FRAMEWORKS), file


def test_plugins_import_byzflow_and_one_another() -> None:
    for file in list_source_files(*PLUGINS):
        allowed = {"byzflow", "torch", "numpy", *(plugin.name for plugin in PLUGINS)}
        allowed |= {"byzflow_ray": {"ray"}, "byzflow_ucx": {"ucxx", "msgspec"}}.get(file.parent.name, set())
        assert drop_standard_library(find_imported_packages(file.read_text())) <= allowed, file


def test_strategies_know_plugins_by_name_only() -> None:
    for file in list_source_files(*STRATEGIES):
        assert not find_imported_packages(file.read_text()) & {plugin.name for plugin in PLUGINS}, file


def test_nothing_unpickles_but_the_processes_of_one_owner() -> None:
    for file in list_source_files(CORE, *PLUGINS, *STRATEGIES):
        code = file.read_text()
        assert not find_unpicklers(code) or file in (
            OBJECT_TRANSPORT_FILE,
            CORE / "upgrade" / "unpickler.py",  # for a file that the user passes
            IMAGE_READER_FILE,
            CLIENT_POOL_FILE,
            LOSS_POOL_FILE,
            *DIGEST_FILES,
        ), file
        if f"byzflow.transport.{OBJECT_TRANSPORT_FILE.stem} import" in code:
            # between a process and its child, over a socket without a name; and on a cluster of one owner
            links = {"byzflow/transport/memory_link.py", "byzflow/transport/stream_link.py"}
            assert file in (CLIENT_POOL_FILE, LOSS_POOL_FILE) or str(file.relative_to(ROOT)) in {
                *links,
                "byzflow/actors/backend_api.py",
            }
        if "unpickle_frame" in code:
            users = {"objects.py", "memory_link.py", "stream_link.py", "backend_api.py"}
            assert file.name in users or file == ROOT / "plugins/byzflow_ray/backend.py"


@pytest.mark.parametrize("file", DIGEST_FILES, ids=lambda file: file.stem)
def test_a_digest_loads_nothing(file: Path) -> None:
    code = file.read_text()
    assert find_unpicklers(code) == {"pickle"}
    uses = {ast.unparse(node) for node in ast.walk(ast.parse(code)) if isinstance(node, ast.Attribute)}
    assert {name.partition("(")[0] for name in uses if name.startswith("pickle.")} == {
        f"pickle.{name}" for name in DIGEST_FILES[file]
    }


@pytest.mark.parametrize("function", ["os.mkdir", "builtins.eval", "numpy.load", "_codecs.lookup", "os._reconstruct"])
def test_the_reader_of_own_data_calls_no_function_of_a_pickle(function: str, tmp_path: Path) -> None:
    module, name = function.split(".")
    target = tmp_path / "harm"
    file = tmp_path / "data_batch_1"
    file.write_bytes(f"c{module}\n{name}\n(V{target.as_posix()}\ntR.".encode())  # function(target), in protocol 0
    with pytest.raises(DataError, match=f"it names {function}"):
        _read_pickle(file)
    assert not target.exists()


@pytest.mark.parametrize(
    "code",
    [
        "import pickle", "from pickle import loads", "import cloudpickle as p", "import torch; torch.load(f)",
        "from torch import load", "import numpy as np; read = np.load", "from numpy import load as l", "import marshal",
        "import dill.source", "import importlib; importlib.import_module('pickle')",
    ],
)  # fmt: skip
def test_the_search_for_unpicklers_finds(code: str) -> None:
    assert find_unpicklers(code)
    assert not find_unpicklers("import numpy as np; np.load(f, allow_pickle=False)")


def test_the_search_for_imports_finds() -> None:
    code = "def late():\n    import flwr.app\n    from byzflow_attacks.alie import ALIE\nimport_module(f'torch.{x}')"
    assert find_imported_packages(code) == {"flwr", "byzflow_attacks", "torch"}


HELP_PROGRAM = """
import sys
from byzflow.cli import main
sys.argv = ["byzflow", "--help"]
try:
    main()
finally:
    print("HEAVY", sorted({"torch", "numpy", "flwr", "ray", "rich", "pluggy", "matplotlib"} & set(sys.modules)))
"""


@pytest.mark.slow
def test_help_imports_nothing_heavy() -> None:
    process = subprocess.run([sys.executable, "-c", HELP_PROGRAM], capture_output=True, text=True, timeout=900)
    assert "doctor" in process.stdout, process.stderr
    assert process.stdout.endswith("HEAVY []\n")


@pytest.mark.slow
@pytest.mark.parametrize("name", ["byzflow", "byzflow_flower", "byzflow_lightning"])
def test_importing_a_package_imports_nothing_heavy(name: str) -> None:
    script = f"import {name}, sys; print(sorted({{'torch', 'numpy', 'flwr', 'ray', 'lightning'}} & set(sys.modules)))"
    process = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, timeout=900)
    assert process.stdout == "[]\n", process.stderr
