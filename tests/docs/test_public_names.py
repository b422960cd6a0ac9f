"""A name is public if the Python reference lists it. Packages export, and pages, examples and plugins use, no other."""

import re
from functools import cache
from importlib import import_module
from types import ModuleType

import pytest

from tests.docs.pages import ROOT
from tests.released.releases import FOLDER, import_program

INTERFACE = import_program(FOLDER / "interface.py")


@cache
def list_documented_names():
    pages = "".join(page.read_text(encoding="utf-8") for page in sorted((ROOT / "docs").glob("api*.md")))
    return re.findall(r"^   (byzflow[\w.]+)$", pages, re.MULTILINE)


def make_identity_key(name):
    """Return a key that is equal for all paths of one name."""
    return name.rpartition(".")[2], id(INTERFACE.thing(name))


def find_undocumented_names(names):
    listed = set(map(make_identity_key, list_documented_names()))
    names = (name for name in names if not isinstance(INTERFACE.thing(name), ModuleType))
    return sorted({name for name in names if make_identity_key(name) not in listed})


def list_exports():
    for top in (ROOT, ROOT / "plugins", ROOT / "strategies"):
        for file in top.glob("byzflow*/**/*.py"):
            if re.search(r"^__all__", file.read_text(encoding="utf-8"), re.MULTILINE):
                module = ".".join(file.relative_to(top).with_suffix("").parts).removesuffix(".__init__")
                yield from (f"{module}.{name}" for name in import_module(module).__all__)


def list_imports_of_plugins():
    for file in (ROOT / "plugins").rglob("*.py"):
        yield from (
            name for name in INTERFACE.imported(file.read_text(encoding="utf-8")) if name.startswith("byzflow.")
        )


@pytest.mark.medium
def test_the_reference_lists_all_that_packages_export():
    assert find_undocumented_names(list_exports()) == []


@pytest.mark.medium
def test_the_reference_lists_all_that_pages_examples_and_templates_import():
    assert find_undocumented_names(INTERFACE.public(ROOT)) == []


@pytest.mark.medium
def test_our_plugins_import_only_public_names():
    assert find_undocumented_names(list_imports_of_plugins()) == []


def test_a_private_name_is_found():
    assert find_undocumented_names(["byzflow.api.aggregate", "byzflow.common.lazy.export_lazily"]) == [
        "byzflow.common.lazy.export_lazily"
    ]
