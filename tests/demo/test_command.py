"""`byzflow demo`: its table, its JSON and its errors."""

import json
import re
import subprocess
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from byzflow.cli import group
from byzflow_flower.cli.demo import command
from byzflow_flower.cli.runs import Cell, Outcome, Plan
from byzflow_flower.cli.verdict import describe_default
from byzflow_flower.digits.settings import VALIDATED, Settings
from byzflow_flower.robust.strategy import get_run
from tests.docs.pages import ROOT, find_code_blocks
from tests.preloaded import preloaded_python

pytestmark = pytest.mark.medium


def invoke_demo(*arguments: str) -> Result:
    return CliRunner().invoke(command, arguments)


def test_one_cell_as_json(tmp_path: Path) -> None:
    arguments = ("--aggregator", "nnm | median", "--attack", "sign_flip(scale=4)", "--rounds", "3", "--clients", "7")
    result = invoke_demo(*arguments, "--f", "2", "--out", str(tmp_path), "--json")
    assert result.exit_code == 0, result.output
    report = json.loads(result.stdout)
    (cell,) = report["cells"]
    assert (cell["attack"], cell["aggregator"]) == ("sign_flip(scale=4)", "nnm | median")
    assert len(cell["curve"]) == 4
    assert cell["curve"][-1] == cell["accuracy"] > cell["curve"][0]
    assert report["attack_free"] is None
    assert set(report["audit"]["weights"]) == {str(node) for node in range(7)}
    assert sum(report["audit"]["weights"].values()) == pytest.approx(1)
    assert Path(report["page"]).read_text().count("nnm | median") > 1

    again = json.loads(invoke_demo(*arguments, "--f", "2", "--out", str(tmp_path), "--json").stdout)
    assert again["cells"] == report["cells"]


def test_one_row_as_a_table(tmp_path: Path) -> None:
    result = invoke_demo("--attack", "label-flip", "--rounds", "1", "--out", str(tmp_path))
    assert result.exit_code == 0, result.output
    for expected_text in ("label-flip", "server_loss", '"auto", f=3', "server suspects", str(tmp_path)):
        assert expected_text in result.stdout.replace("\n", "")
    assert result.stdout.endswith("byzflow try my-app\n")


def test_the_demo_omits_f_with_validation_but_the_app_keeps_its_own() -> None:
    settings = Plan(("ipm",), (VALIDATED,), 2, 1, 10, 0).make_settings("ipm", VALIDATED)
    assert get_run(settings.make_strategy()).rule.tolerates_minority
    assert Settings.from_run_config(settings.run_config()).malicious == 2
    assert get_run(Settings.from_run_config({"aggregator": VALIDATED, "f": 2}).make_strategy()).rule.f == 2


@pytest.mark.slow
def test_the_whole_demo_has_a_limit_and_the_verdict_of_the_validated_run(tmp_path: Path) -> None:
    result = invoke_demo("--rounds", "1", "--clients", "7", "--f", "2", "--out", str(tmp_path))
    assert result.exit_code == 0, result.output
    page = (tmp_path / "demo.html").read_text()
    assert page.index("with 4 attackers among 7") < page.index("Client weights") < page.index("Verdict of round 1")
    for text in (result.stdout, page):
        assert "3 attackers, 2 expected" in text
        assert "Robust(FedAvg())" in text
        assert "Robust(FedAvg(), server_loss=...)" in text
    assert len(result.stdout.splitlines()) <= 35


@pytest.mark.parametrize(
    ("aggregator", "f", "validates"),
    [("auto + validation", 2, True), ("vetted_mean", 2, True), ("auto", 2, False), ("auto + validation", 0, False)],
)
def test_validation_excludes_covert_attackers(aggregator: str, f: int, validates: bool, tmp_path: Path) -> None:
    arguments = ("--aggregator", aggregator, "--attack", "covert_push", "--f", str(f), "--rounds", "6")
    weights = json.loads(invoke_demo(*arguments, "--out", str(tmp_path), "--json").stdout)["audit"]["weights"]
    assert (weights["0"] == weights["1"] == 0) == validates


@pytest.mark.slow
def test_the_program_prints_only_progress_and_leaves_flowers_log_working(tmp_path: Path) -> None:
    code = "import atexit, flwr, byzflow.cli; atexit.register(flwr.common.log, 30, 'last'); byzflow.cli.main()"
    arguments = [preloaded_python(), "-c", code, "demo", "--attack", "ipm", "--rounds", "1"]
    result = subprocess.run(arguments, cwd=tmp_path, capture_output=True, text=True, timeout=600, check=True)
    others = [line for line in result.stderr.splitlines() if not line.startswith(("3 runs", "ipm against"))]
    assert {line.split()[-1] for line in others} == {"last"}


def test_the_summary_follows_the_results() -> None:
    plan = Plan(("none", "ipm"), ("mean", "auto"), 2, 1, 10, 0, features_default=True)
    finals = {("none", "mean"): 0.9, ("ipm", "mean"): 0.1, ("none", "auto"): 0.7, ("ipm", "auto"): 0.8}
    cells = tuple(Cell(*names, (final,), ()) for names, final in finals.items())
    lowest, limit = describe_default(Outcome(plan, cells, 1.0, (Cell("ipm", "auto", (0.25,), (), malicious=3),)))
    assert re.search(r"\b2\D*10\.0%\D*mean\D*70\.0%\D*auto", lowest)
    assert re.search(r"\b3\D*10\D*auto\D*25\.0%\D*ipm", limit)


def test_label_flipping_really_poisons(tmp_path: Path) -> None:
    arguments = ("--aggregator", "mean", "--attack", "none", "--attack", "label_flip", "--rounds", "4", "--f", "6")
    report = json.loads(invoke_demo(*arguments, "--out", str(tmp_path), "--json").stdout)
    honest, poisoned = (cell["accuracy"] for cell in report["cells"])
    assert poisoned < 0.5 * honest


@pytest.mark.parametrize(
    ("arguments", "expected_text"),
    [
        (("--aggregator", "medain"), "did you mean median"),
        (("--attack", "alei"), "did you mean alie"),
        (("--attack", "label_flop"), "did you mean label_flip"),
        (("--aggregator", "krum", "--f", "4"), r"krum.*11 senders, got 10.*lower f"),
        (("--f", "10"), "got 10"),
        (("--f", "-1"), r"f must.*>= 0, got -1"),
        (("--rounds", "0"), r"rounds.*least 1, got 0"),
        (("--clients", "1"), r"clients.*2 to 200, got 1"),
        (("--clients", "1000000"), r"clients.*2 to 200, got 1000000"),
        (("--seed", "-3"), r"seed.*>= 0, got -3"),
        (("--aggregator", "nnm"), "nnm"),
        (("--aggregator", "alie"), "alie"),
        (("--attack", "krum"), "krum"),
        (("--attack", "alie(z="), r"alie\(z="),
        (("--out", "/dev/null/here", "--rounds", "1"), "/dev/null/here: Not a directory"),
    ],
)
def test_wrong_input_is_one_line_and_exit_code_2(
    arguments: tuple[str, ...], expected_text: str, tmp_path: Path
) -> None:
    result = CliRunner().invoke(group, ["demo", "--out", str(tmp_path / "out"), *arguments])
    assert (result.exit_code, result.stdout) == (2, "")
    assert len(result.stderr.strip().splitlines()) == 1
    assert re.search(expected_text, result.stderr)
    assert not list(tmp_path.iterdir())


@pytest.mark.weekly
@pytest.mark.slow
def test_the_demo_confirms_the_claims_of_the_readme(tmp_path: Path) -> None:
    result = invoke_demo("--f", "2", "--out", str(tmp_path), "--json")
    assert result.exit_code == 0, result.output
    report = json.loads(result.stdout)
    final = {(cell["attack"], cell["aggregator"]): cell["accuracy"] for cell in report["cells"]}
    assert len(final) == 18
    lowest = {name: min(final[attack, name] for attack, _ in final) for _, name in final}
    assert report["attack_free"] == final["none", "mean"] > 0.9
    assert lowest["mean"] < 0.2
    assert lowest.pop("auto + validation") > max(0.92, max(lowest.values()) + 0.01)
    assert (report["audit"]["attack"], report["audit"]["aggregator"]) == ("covert_push", "auto + validation")
    (readme_block,) = find_code_blocks((ROOT / "README.md").read_text(), "text")
    for line, printed in zip(readme_block.text.splitlines(), report["verdict"]["lines"], strict=False):
        assert printed.startswith(line.removesuffix(" ..."))
    beyond_f = {run["aggregator"]: run["accuracy"] for run in report["more_than_f"]}
    assert beyond_f.pop("mean") < 0.5 < 0.9 < min(beyond_f.values())
    (limit,) = report["limits"]
    assert (limit["malicious"], limit["f"]) == (5, 4)
    assert limit["accuracy"] < 0.6
