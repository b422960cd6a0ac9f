"""`help` of each top-level name tells its arguments and its result, and has an example that runs."""

import doctest
import inspect
import re
import warnings
from importlib import import_module
from pathlib import Path
from typing import Any

import pytest

from tests.lightning.conftest import run_python

ENTRIES = re.compile(r"^(?:Parameters|Attributes)\n-+\n((?:.+\n?)+)", re.MULTILINE)
ENTRY = re.compile(r"^(\w[\w, ]*) : (.*(?:\n .*)*)", re.MULTILINE)


def load_exports(package: str) -> dict[str, Any]:
    """Return the classes and functions that a package exports, by their full names."""
    module = import_module(package)
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # Flower's own dependencies deprecate some things
        exports = {f"{package}.{name}": getattr(module, name) for name in module.__all__}
    return {name: definition for name, definition in exports.items() if hasattr(definition, "__qualname__")}


IN_PROCESS = load_exports("byzflow") | load_exports("byzflow_flower")
LIGHTNING = load_exports("byzflow_lightning")
DEFINITIONS = IN_PROCESS | LIGHTNING


def read_parameter_docs(definition: Any) -> dict[str, str]:
    sections = "\n".join(ENTRIES.findall(inspect.getdoc(definition)))
    return {name: text for names, text in ENTRY.findall(sections) for name in names.split(", ")}


def list_undocumented_parts(definition: Any) -> list[str]:
    """Return the arguments without an entry, and "result" and "example" if they are missing."""
    text = inspect.getdoc(definition)
    gaps = []
    if not (inspect.isclass(definition) and issubclass(definition, Exception)):  # its arguments are those of Python's
        gaps += [
            name for name in inspect.signature(definition).parameters if name not in read_parameter_docs(definition)
        ]
    if not inspect.isclass(definition):
        has_result = inspect.signature(definition).return_annotation not in ("None", None)
        if has_result and "\nReturns\n-------\n" not in text:
            gaps.append("result")
    if not doctest.DocTestParser().get_examples(text):
        gaps.append("example")
    return gaps


@pytest.mark.sweep(quick=12)
@pytest.mark.parametrize("name", DEFINITIONS)
def test_the_help_is_complete(name: str) -> None:
    assert list_undocumented_parts(DEFINITIONS[name]) == []


def test_gaps_are_found() -> None:
    def add(a: int, b: int) -> int:
        """Add `a` and `b`.

        Parameters
        ----------
        a : a number.
        """

    assert list_undocumented_parts(add) == ["b", "result", "example"]


def test_the_strategy_refers_to_the_callback_for_their_common_arguments() -> None:
    callback = read_parameter_docs(LIGHTNING["byzflow_lightning.RobustDDP"])
    strategy = read_parameter_docs(LIGHTNING["byzflow_lightning.RobustDDPStrategy"])
    del callback["allow_single_device"], strategy["ddp"]
    assert callback.keys() == strategy.keys()
    for name in inspect.signature(LIGHTNING["byzflow_lightning.RobustDDP"]).parameters.keys() & strategy.keys():
        assert strategy[name].strip() in ("as in `RobustDDP`.", "likewise.")


@pytest.mark.sweep(quick=4)
@pytest.mark.parametrize("name", IN_PROCESS)
def test_the_example_runs(name: str) -> None:
    example = doctest.DocTestParser().get_doctest(inspect.getdoc(IN_PROCESS[name]), {}, name, None, 0)
    report: list[str] = []
    result = doctest.DocTestRunner(verbose=False).run(example, out=report.append)
    assert result.failed == 0, "".join(report)


@pytest.mark.slow
def test_the_examples_of_lightning_run(tmp_path: Path) -> None:
    """They fork ranks, so they get a process of their own."""
    files = []
    for name, definition in LIGHTNING.items():
        file = tmp_path / f"{name}.txt"
        file.write_text(inspect.getdoc(definition) + "\n", encoding="utf-8")
        files.append(file.name)
    run_python(tmp_path, "-m", "doctest", *files)
