"""Reads and parses byzflow's source code, for the tests of its structure."""

import ast
from collections.abc import Iterator
from functools import cache
from pathlib import Path

ROOT = Path(__file__).parents[2]
CORE = ROOT / "byzflow"
OBJECT_TRANSPORT_FILE = CORE / "transport" / "objects.py"  # what processes of one owner pass each other


@cache
def read_sources():
    """Return the code of each module by its dotted name. The name of a package ends in `__init__`."""
    packages = [ROOT / "byzflow", *ROOT.glob("plugins/byzflow_*"), *ROOT.glob("strategies/byzflow_*")]
    return {
        ".".join(file.relative_to(package.parent).with_suffix("").parts): file.read_text(encoding="utf-8")
        for package in packages
        for file in package.rglob("*.py")
        if "templates" not in file.parts
    }


@cache
def list_ast_nodes(code):
    return list(ast.walk(ast.parse(code)))


def iter_imported_names(code: str) -> Iterator[str]:
    """Every module that the code imports, with its dots; `importlib.import_module("...")` too."""
    for node in list_ast_nodes(code):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            assert node.level == 0, "imports are absolute here"
            yield from (f"{node.module}.{alias.name}" for alias in node.names)
        elif (
            isinstance(node, ast.Call)
            and getattr(node.func, "attr", getattr(node.func, "id", "")).endswith(("import_module", "__import__"))
            and not isinstance(node.args[0], ast.Name)  # a name that is only known when it runs
        ):
            yield ast.unparse(node.args[0]).strip("""f'\"""")
