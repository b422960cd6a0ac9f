"""`byzflow new TEMPLATE NAME`: write a new project. Templates are commands of the group `byzflow.templates`.

Each template is a folder with a working project, so ruff and the tests check it like other code. Only names change in
the copy.
"""

import keyword
import re
import shutil
import sys
from collections.abc import Mapping
from importlib.resources.abc import Traversable
from pathlib import Path

import click

from byzflow.cli import Commands
from byzflow.errors import ByzflowError

RESERVED_MODULES = (
    frozenset({"byzflow", "byzflow_flower", "flwr", "numpy", "pytest", "sklearn", "torch"}) | sys.stdlib_module_names
)
TEMPLATE_SUFFIXES = (".py", ".toml", ".md")


@click.group(name="new", cls=Commands, entry_points="byzflow.templates")
def command() -> None:
    """Create a Flower app, plugin or sweep from a template."""


def derive_module_name(name: str, project_kind: str) -> str:
    """Return the Python module for a project name such as my-app, or raise ByzflowError if the name cannot be used."""
    if not re.fullmatch(r"[A-Za-z][A-Za-z0-9]*([-_][A-Za-z0-9]+)*", name) or len(name) > 60:
        raise ByzflowError(
            f"invalid name {name[:60]!r} for {project_kind}: use at most 60 letters and digits, with single "
            "'-' or '_', such as my-name"
        )
    module = name.lower().replace("-", "_")
    if module in RESERVED_MODULES or keyword.iskeyword(module):
        raise ByzflowError(f"{project_kind} named {name!r} would hide the Python module {module!r}; try my-{name}")
    return module


def copy_template(template: Traversable, folder: Path, replacements: Mapping[str, str]) -> list[Path]:
    """Copy a template into a new folder, with other names in its files and paths, and return the files."""
    made = False
    try:
        folder.mkdir()
        made = True
        return _copy_files(template, folder, replacements)
    except FileExistsError:
        raise ByzflowError(f"{folder} exists already; choose another name, or move it away") from None
    except OSError as error:
        if made:
            shutil.rmtree(folder, ignore_errors=True)
        raise ByzflowError(f"cannot write {folder}: {error.strerror}") from None


def _copy_files(template: Traversable, folder: Path, replacements: Mapping[str, str]) -> list[Path]:
    written = []
    for entry in sorted(template.iterdir(), key=lambda child: child.name):
        target = folder / _replace_names(entry.name, replacements)
        if entry.is_dir() and entry.name != "__pycache__":
            target.mkdir()
            written += _copy_files(entry, target, replacements)
        elif entry.name.endswith(TEMPLATE_SUFFIXES):
            target.write_text(_replace_names(entry.read_text(encoding="utf-8"), replacements), encoding="utf-8")
            written.append(target)
    return written


def _replace_names(text: str, replacements: Mapping[str, str]) -> str:
    for old, new in replacements.items():
        text = text.replace(old, new)
    return text
