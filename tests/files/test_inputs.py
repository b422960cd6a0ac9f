"""Files that users bring, and what byzflow makes of them."""

import csv
import io
import re
import shutil
import sys
import warnings
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from byzflow.common.files.output_files import prepare_audit_file
from byzflow.config import config, schemas
from byzflow.config.build import make_plan
from byzflow.config.config import Config
from byzflow.config.data import load_split
from byzflow.errors import SpecError
from byzflow.experiments import plan, report
from byzflow.experiments.store import Result
from byzflow.topology.advice import advise
from byzflow.topology.topology import topology
from tests.flower.audit_files import append_audit, read_audits

INPUTS = Path(__file__).parents[1] / "data" / "inputs"


def list_input_files(folder: str) -> list[str]:
    return sorted(path.name for path in (INPUTS / folder).iterdir())


@pytest.mark.parametrize("name", list_input_files("graphs"))
def test_each_file_holds_the_same_graph(name: str) -> None:
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        advice = advise(topology(INPUTS / "graphs" / name))
    assert (advice.verdict, round(advice.mu2 or 0, 3), advice.weakest) == ("heuristic", 0.8, ())
    assert ["without the weights" in str(warning.message) for warning in caught] == [True] * (name == "kilometres.txt")


def load_and_check_config(name: str) -> Config:
    settings = config.load(INPUTS / "configurations" / name)
    make_plan(settings, schemas.resolve_topology(settings))
    return settings


@pytest.mark.parametrize("name", ["right.toml", "byte_order_mark.toml"])
def test_a_configuration_is_utf_8(name: str) -> None:
    settings = load_and_check_config(name)
    assert (settings.federation.rounds, settings.nodes.count, settings.nodes.byzantine) == (3, 10, 3)


def test_a_configuration_in_another_encoding_is_refused() -> None:
    with pytest.raises(SpecError, match="not UTF-8: save"):
        load_and_check_config("powershell_utf16.toml")


def test_loosely_written_input_is_understood() -> None:
    assert load_and_check_config("exponent.yaml").training.lr == 0.001
    assert load_and_check_config("empty_section.yaml").data == Config().data
    assert schemas.resolve_topology(load_and_check_config("capital_star.toml")) == "star"


@pytest.mark.parametrize(
    ("name", "message"),
    [
        ("section_twice.yaml", r"line 6, column 1:.*nodes.*duplicate"),
        ("section_twice.json", "nodes is a duplicate key"),
        ("windows_path.toml", r"Windows.*'single quotes'"),
        ("long_seed.toml", r"federation.seed:.*<= 9223372036854775807"),
        ("too_much_data.toml", "at most 1073741824 numbers"),
    ],
)
def test_invalid_input_raises_an_error(name: str, message: str) -> None:
    with pytest.raises(SpecError) as error:
        load_and_check_config(name)
    assert re.search(message, str(error.value))
    assert name in str(error.value) or name == "too_much_data.toml"  # the command adds it


@pytest.mark.parametrize("name", list_input_files("byzfl"))
def test_configurations_of_byzfl(name: str) -> None:
    path = INPUTS / "byzfl" / name
    if name == "misspelt_key.json":
        with pytest.raises(SpecError, match=r"nb_step: unknown.*nb_steps"):
            plan.read_plan(str(path))
        return
    axes = {"list_of_datasets.json", "list_of_models.json", "list_of_honest_clients.json"}
    sweep = plan.read_plan(str(path))
    assert len(sweep.runs) == (4 if name in axes else 2)
    assert {run.config.federation.rounds for run in sweep.runs} == {20}


@pytest.mark.parametrize("name", ["right", "words", "column", "backwards", "pairs", "fractions"])
def test_own_data(name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    shutil.copy(INPUTS / "data" / "own.py", tmp_path / "own.py")
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.delitem(sys.modules, "own", raising=False)
    settings = config.load(INPUTS / "data" / "run.toml", [f"data.name=own:{name}"])
    if name == "fractions":
        with pytest.raises(SpecError, match=r"labels .* got 0\.\d+"):
            load_split(settings)
        return
    split = load_split(settings)
    expected = load_split(config.load(INPUTS / "data" / "run.toml", ["data.name=own:right"]))
    assert (split.classes, split.shape, len(split.test_y)) == (3, (4,), 50)
    assert sorted(split.train_y.bincount().tolist()) == pytest.approx(
        sorted(expected.train_y.bincount().tolist()), abs=15
    )
    if name != "backwards":
        assert split.train_y.tolist() == expected.train_y.tolist()


@pytest.mark.parametrize("name", list_input_files("audits"))
def test_an_audit_has_all_its_rounds(name: str, tmp_path: Path) -> None:
    shutil.copyfile(INPUTS / "audits" / name, tmp_path / name)
    audits = read_audits(tmp_path / name)
    assert [audit.server_round for audit in audits] == [1, 2, 3]
    append_audit(prepare_audit_file(tmp_path / name), replace(audits[-1], server_round=4))
    assert len(read_audits(tmp_path / name)) == 4


def test_latex_needs_no_package_for_foreign_letters() -> None:
    """Compiled once by pdfLaTeX and looked at. It stops at characters that it does not know."""
    assert report.escape_latex("Zürich – β ≥ 2") == r"Zürich – $\beta$ $\ge$ 2"
    assert report.escape_latex("a 中文") == r"a \ifdefined\Umathchardef 中文\else U+4E2D U+6587\fi{}"


def test_names_stay_text_in_tables() -> None:
    sweep = plan.read_plan(str(INPUTS / "names" / "names.toml"))
    results: dict[str, Any] = {run.id: Result([(2, "accuracy", 0.5)], 1.0, "") for run in sweep.runs}
    tables = report.build_tables(sweep, results)
    latex = report.format_latex(sweep, tables)
    assert r"cost \$5 \textasciicircum{}2 \{x\} \textasciitilde{} &" in latex
    assert r"C:\textbackslash{}alpha &" in latex
    assert len([line for line in report.format_markdown(sweep, tables).splitlines() if line.startswith("|")]) == 2 + 4
    rows = list(csv.DictReader(io.StringIO(report.format_csv(sweep, tables))))
    assert {row["row"] for row in rows} == {"cost $5 ^2 {x} ~", r"C:\alpha", "line one\nline two", "'=1+1"}
