"""The operators that come with byzflow import only names that a third party's plugin may import."""

import ast
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
FOLDERS = {folder.parent.name for folder in ROOT.glob("byzflow/*/__init__.py")}
# The rules behind "auto" share these with the log and the verdict. They stay private, so that "auto" can change.
SHARED_WITH_AUTO = (
    "byzflow.aggregation.coordinate_sample",
    "byzflow.aggregation.exclusion",
    "byzflow.aggregation.sender_history",
    "byzflow.engine.array_passes",
    "byzflow.engine.screening",
)


@pytest.mark.parametrize("package", ["aggregators", "preaggregators", "attacks", "gossip"])
def test_a_plugin_imports_only_public_modules(package: str) -> None:
    names = []
    for file in (ROOT / "plugins" / f"byzflow_{package}").glob("*.py"):
        for node in ast.walk(ast.parse(file.read_text(encoding="utf-8"))):
            if isinstance(node, ast.Import | ast.ImportFrom):
                prefix = f"{node.module}." if isinstance(node, ast.ImportFrom) else ""
                names += [prefix + alias.name for alias in node.names]
    assert "byzflow.hookspecs.hookimpl" in names
    names = [name for name in names if not name.startswith(SHARED_WITH_AUTO)]
    private = tuple(f"byzflow.{folder}." for folder in FOLDERS)
    assert [
        name for name in names if name.startswith("byzflow") and ("._" in name or f"{name}.".startswith(private))
    ] == []
