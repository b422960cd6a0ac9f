"""The pages that are written from the code are current, their examples run, and each paper has its BibTeX entry."""

import ast
import inspect
import re
import sys
import warnings
from collections.abc import Iterator
from importlib import import_module
from pathlib import Path
from typing import Any

import pytest

from byzflow.config.key_table import describe_keys
from byzflow.registry.plugins import installed, load_own_registry
from tests.docs.pages import ROOT

sys.path.insert(0, str(ROOT / "docs"))

import plain_docstrings
import reference_pages
import reference_tables

OPERATORS = reference_tables.list_operators()
ENTRY_POINTS = {
    "Robust": "byzflow_flower.Robust",
    "RobustServer": "byzflow.RobustServer",
    "RobustDDP": "byzflow_lightning.RobustDDP",
    "GossipPeer": "byzflow.GossipPeer",
    "RobustGossip": "byzflow_lightning.RobustGossip",
}


def read_page(name: str) -> str:
    return (ROOT / "docs" / f"{name}.md").read_text(encoding="utf-8")


@pytest.mark.parametrize("name", reference_tables.PAGES)
def test_the_committed_page_is_current(name: str) -> None:
    page = read_page(name)
    emptied = reference_tables.PART.sub(r"\1\4", page)
    assert emptied != page
    is_current = reference_tables.fill_parts(emptied) == page  # pytest takes long to show a difference of pages
    assert is_current, f"docs/{name}.md is stale: run `make reference`"


@pytest.mark.medium
def test_other_packages_change_no_page(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    pages = [read_page("operators"), read_page("cli")]
    before = list(map(reference_tables.fill_parts, pages))
    installed()  # the registry of this process stays without the package
    (info := tmp_path / "other-1.dist-info").mkdir()
    (info / "METADATA").write_text("Metadata-Version: 2.1\nName: other\nVersion: 1\n")
    points = "[byzflow]\nbyzflow_attacks = gone\n[byzflow.commands]\nrun = gone:a\n[byzflow.templates]\nmore = gone:b\n"
    (info / "entry_points.txt").write_text(points)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setenv("COLUMNS", "30")
    load_own_registry.cache_clear()
    assert list(map(reference_tables.fill_parts, pages)) == before


@pytest.mark.parametrize("name", ENTRY_POINTS.values())
def test_the_committed_page_shows_each_argument(name: str) -> None:
    definition = reference_tables.resolve_name(name)
    section = read_page("api").partition(f"### Arguments of {definition.__name__}\n")[2].partition("\n#")[0]
    parameters = inspect.signature(definition).parameters
    described = " ".join(re.findall(r"^\* (`.*?`): \S+ ", section, re.MULTILINE))
    assert sorted(re.findall(r"\w+", described)) == sorted(parameters)
    defaults = [
        f"{parameter.name}={parameter.default!r}"
        for parameter in parameters.values()
        if parameter.default is not parameter.empty
    ]
    assert [default for default in defaults if default not in section] == []


def test_the_table_of_options_agrees_with_the_signatures() -> None:
    section = read_page("api").partition("## Options of each entry point")[2].partition("\n## ")[0]
    lines = [line.split("|")[2:-1] for line in section.splitlines() if line.startswith("| ")]
    header, *rows = [[set(re.findall(r"`(\w+)`", cell)) for cell in line] for line in lines]
    assert set().union(*header) == set(ENTRY_POINTS)
    for column, names in enumerate(header):
        for name in names:
            parameters = inspect.signature(reference_tables.resolve_name(ENTRY_POINTS[name])).parameters.keys()
            assert [parameters & set().union(*row) for row in rows] == [row[column] for row in rows], name


def test_an_argument_without_a_text_is_an_error(monkeypatch: pytest.MonkeyPatch) -> None:
    def outer(a: int, *, b: int = 1, c: Any = read_page) -> None:
        """Call `inner`.

        Parameters
        ----------
        a : one line,
            and another.

        Attributes
        ----------
        c : no argument.
        """

    def inner() -> None:
        """Do nothing.

        Parameters
        ----------
        a, b, c : passed on
        """

    monkeypatch.setattr(reference_tables, "resolve_name", {"outer": outer, "inner": inner}.get)
    with pytest.raises(ValueError, match=r"outer .*describe b, c"):
        list(reference_tables.format_arguments("outer", linked=False))
    assert list(reference_tables.format_arguments("outer inner", linked=False)) == [
        "```text\nouter(a, *, b=1, c=read_page)\n```",
        "* `a`: one line, and another.\n* `b`, `c`: passed on.",
    ]


@pytest.mark.parametrize("kind", ["aggregator", "pre-aggregator", "attack"])
def test_each_parameter_is_in_the_catalogue_and_described_on_the_page_of_its_operator(kind: str) -> None:
    _, *entries = "\n".join(reference_tables.format_operators(kind, linked=False)).split("\n### ")
    for operator, entry in zip(reference_tables.list_operators(kind), entries, strict=True):
        page = reference_pages.operator_page(operator, papers={})
        for parameter in operator["parameters"]:
            assert re.search(rf"(\(|, ){parameter['name']}[=,)]", entry)
            assert parameter["help"].replace("|", r"\|") in page
        has_f = any(parameter["name"] == "f" for parameter in operator["parameters"])
        if kind != "attack" and has_f and "Needs" not in entry:
            assert "n >= 2f + 1" in f"{operator['needs']} {operator['summary']}"


def test_the_catalogue_describes_the_parameters_that_auto_sets() -> None:
    page = read_page("operators")
    assert [name for name in ("readmission", "min_progress", "exchangeable") if f"* `{name}` (" not in page] == []


def test_a_brief_list_has_its_summaries_only_in_html() -> None:
    names = " brief\n   byzflow.gram.dot\n   byzflow.gram.matvec\n"
    assert list(reference_tables.format_names(names, linked=False)) == ["* `byzflow.gram`: `dot`, `matvec`"]
    (linked,) = reference_tables.format_names(names, linked=True)
    assert reference_tables.summarize_name("byzflow.gram.dot") in linked


def test_prose_is_no_markup() -> None:
    assert reference_tables.escape_prose("a*b*c <name> a_b\n  `x*y`") == r"a\*b\*c \<name> a_b `x*y`"


def list_environment_variables() -> Iterator[str]:
    """Yield the environment variables that the source reads."""
    files = [file for top in ("byzflow", "plugins", "strategies") for file in (ROOT / top).rglob("*.py")]
    for file in (*files, ROOT / "hatch_build.py"):
        code = file.read_text(encoding="utf-8")
        for key in re.findall(r"(?:environ\.get\(|environ\[|getenv\()([^,)\]]+)", code):
            if key.startswith('"'):
                yield ast.literal_eval(key)
                continue
            top = ROOT if file.is_relative_to(ROOT / "byzflow") else ROOT / file.relative_to(ROOT).parts[0]
            constants = vars(import_module(".".join(file.relative_to(top).with_suffix("").parts)))
            if loop := re.search(rf"for {key} in ([A-Z_]+)", code):
                yield from constants[loop[1]]
            else:
                yield constants.get(key) or reference_tables.resolve_name(find_import_path(code, key))


def find_import_path(code: str, name: str) -> str:
    """Return the dotted name of a constant that a function imports."""
    return re.search(rf"from ([\w.]+) import .*\b{name}\b", code)[1] + f".{name}"


@pytest.mark.medium
def test_the_table_of_environment_variables_has_those_that_the_source_reads() -> None:
    section = read_page("install").partition("## Set environment variables")[2].partition("\n## ")[0]
    cells = re.findall(r"^\| (`.*?) \|", section, re.MULTILINE)
    assert set(re.findall(r"\w+", " ".join(cells))) == set(list_environment_variables())


def test_all_keys_of_the_run_config_are_listed() -> None:
    from byzflow_flower.robust.run_config import KEYS

    section = read_page("configuration").partition("## Flower run-config")[2].partition("\n## ")[0]
    assert set(re.findall(r"[\w-]+", " ".join(re.findall(r"^\* (`.*?`): ", section, re.MULTILINE)))) == set(KEYS)


@pytest.mark.sweep(quick=6)
@pytest.mark.parametrize("operator", OPERATORS, ids=lambda operator: operator["name"])
def test_the_example_of_an_operator_runs(operator: dict[str, Any]) -> None:
    names: dict[str, Any] = {}
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", category=UserWarning)
        exec(reference_pages.example(operator), names)
    result = names["malicious" if operator["kind"] == "attack" else "result"]
    assert result.shape == ((reference_pages.F, 1000) if operator["kind"] == "attack" else names["updates"].shape[1:])


def test_every_paper_has_its_reference() -> None:
    papers = reference_pages.read_references()
    assert not {operator["paper"] for operator in OPERATORS if operator["paper"]} - set(papers)


def test_every_command_has_a_task() -> None:
    listed = read_page("cli")
    assert not [name for name in reference_tables.load_commands() if f"](#byzflow-{name})" not in listed]


def test_every_key_of_a_file_is_described() -> None:
    rows = describe_keys()
    assert len(rows) > 40
    assert all(kind and meaning for _, kind, _, meaning in rows)


def test_an_example_below_the_parameters_is_no_parameter() -> None:
    lines = ["Parameters", "----------", "f : a number,", "    or none.", "", ">>> g(1, 2)"]
    plain_docstrings.list_entries(None, "function", "g", None, None, lines)
    assert lines == [".. rubric:: Parameters", "", "*   **f**: a number,", "    or none.", "", ">>> g(1, 2)"]


def test_the_help_of_a_command_is_text_and_its_example_is_code() -> None:
    page = "\n\n".join(reference_tables.format_command("byzflow try", reference_tables.load_commands()["try"], 1))
    assert "\n\nEach run starts" in page
    assert "```text\nbyzflow try ." in page
