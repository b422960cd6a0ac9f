"""The operators that come with byzflow import only names that a third party's plugin may import."""

import ast
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
FOLDERS = {folder.parent.name for folder in ROOT.glob("byzflow/*/__init__.py")}


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("package", ["aggregators", "preaggregators", "attacks", "gossip"])
def test_a_plugin_imports_only_public_modules(package: str) -> None:
    names = []
    for file in (ROOT / "plugins" / f"byzflow_{package}").glob("*.py"):
        for node in ast.walk(ast.parse(file.read_text(encoding="utf-8"))):
            if isinstance(node, ast.Import | ast.ImportFrom):
                prefix = f"{node.module}." if isinstance(node, ast.ImportFrom) else ""
                names += [prefix + alias.name for alias in node.names]
    assert "byzflow.hookspecs.hookimpl" in names
    private = tuple(f"byzflow.{folder}." for folder in FOLDERS)
    assert [
        name for name in names if name.startswith("byzflow") and ("._" in name or f"{name}.".startswith(private))
    ] == []
