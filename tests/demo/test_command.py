"""`byzflow demo` as a stranger runs it."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from byzflow.cli import group
from byzflow.registry.auto import ADVISED
from byzflow_flower.cli.demo import command
from byzflow_flower.cli.runs import Cell, Limit, Outcome, Plan
from byzflow_flower.cli.verdict import describe_default, describe_limits


def demo(*arguments: str) -> Result:
    return CliRunner().invoke(command, arguments)


def test_one_cell_as_json(tmp_path: Path) -> None:
    arguments = ("--aggregator", "nnm | median", "--attack", "sign_flip(scale=4)", "--rounds", "3", "--clients", "7")
    result = demo(*arguments, "--f", "2", "--out", str(tmp_path), "--json")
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

    again = json.loads(demo(*arguments, "--f", "2", "--out", str(tmp_path), "--json").stdout)
    assert again["cells"] == report["cells"]


def test_one_row_as_a_table(tmp_path: Path) -> None:
    result = demo("--attack", "label-flip", "--rounds", "1", "--out", str(tmp_path))
    assert result.exit_code == 0, result.output
    for words in ("label-flip", "median", "Client weights in round 1", str(tmp_path)):
        assert words in result.stdout.replace("\n", "")


@pytest.mark.slow
def test_the_whole_demo_ends_with_the_limits_of_auto(tmp_path: Path) -> None:
    result = demo("--rounds", "1", "--clients", "7", "--f", "1", "--out", str(tmp_path))
    assert result.exit_code == 0, result.output
    for text in (" ".join(result.stdout.split()), (tmp_path / "demo.html").read_text()):
        start, _, end = text.partition("Limits of auto")
        assert f"auto selects {ADVISED['server']} and reaches" in start
        assert "2 of 7 malicious and f=2" in end
        assert "2 of 7 malicious but f=1" in end
    assert "Client weights in round 1: auto" in result.stdout


@pytest.mark.parametrize(
    ("clients", "f", "limits"), [(10, 2, [(3, 3), (3, 2)]), (10, 3, [(4, 3)]), (3, 1, [(2, 1)]), (10, 0, [])]
)
def test_limits_have_more_malicious_clients_than_the_table(clients: int, f: int, limits: list[tuple[int, int]]) -> None:
    assert Plan((), (), f, 1, clients, 0).add_limits().limits == tuple(Limit(*limit) for limit in limits)


@pytest.mark.parametrize(
    ("rival", "line"),
    [
        (0.85, "Under ipm, median does better: 85.0 % against 70.0 %."),
        (0.7, "No other aggregator in the table does better in any row."),
    ],
)
def test_the_verdict_follows_the_results(rival: float, line: str) -> None:
    plan = Plan(("none", "ipm", "alie"), ("mean", "auto", "median"), 2, 1, 10, 0, features_default=True)
    finals = {"none": (0.9, 0.9, 0.8), "ipm": (0.1, 0.7, rival), "alie": (0.5, 0.8, 0.6)}
    cells = [
        Cell(attack, name, (final,), ())
        for attack, row in finals.items()
        for name, final in zip(plan.aggregators, row, strict=True)
    ]
    outcome = Outcome(plan, tuple(cells), 1.0, ((Limit(3, 2), Cell("ipm", "auto", (0.25,), ())),))
    assert describe_default(outcome) == [
        f"auto selects {ADVISED['server']} and reaches 70.0 % or more under each of the 2 attacks.",
        "Without an attack it reaches 90.0 %, and the mean 90.0 %.",
    ]
    assert describe_limits(outcome) == [line, "3 of 10 malicious but f=2: auto has 25.0 % under ipm."]


def test_label_flipping_really_poisons(tmp_path: Path) -> None:
    arguments = ("--aggregator", "mean", "--attack", "none", "--attack", "label_flip", "--rounds", "4", "--f", "6")
    report = json.loads(demo(*arguments, "--out", str(tmp_path), "--json").stdout)
    honest, poisoned = (cell["accuracy"] for cell in report["cells"])
    assert poisoned < 0.5 * honest


@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        (("--aggregator", "medain"), "did you mean median"),
        (("--attack", "alei"), "did you mean alie"),
        (("--attack", "label_flop"), "did you mean label_flip"),
        (("--aggregator", "krum", "--f", "4"), "krum(f=4) needs at least 11 senders, got 10"),
        (("--f", "10"), "got 10"),
        (("--f", "-1"), "f must be an integer >= 0, got -1"),
        (("--rounds", "0"), "rounds must be at least 1, got 0"),
        (("--clients", "1"), "clients must be 2 to 200, got 1"),
        (("--clients", "1000000"), "clients must be 2 to 200, got 1000000"),
        (("--seed", "-3"), "seed must be an integer >= 0, got -3"),
        (("--aggregator", "nnm"), "nnm"),
        (("--aggregator", "alie"), "alie"),
        (("--attack", "krum"), "krum"),
        (("--attack", "alie(z="), "alie(z="),
        (("--out", "/dev/null/here", "--rounds", "1"), "cannot make the folder /dev/null/here: Not a directory"),
    ],
)
def test_wrong_input_is_one_line_and_exit_code_2(arguments: tuple[str, ...], words: str, tmp_path: Path) -> None:
    result = CliRunner().invoke(group, ["demo", "--out", str(tmp_path / "out"), *arguments])
    assert (result.exit_code, result.stdout) == (2, "")
    assert len(result.stderr.strip().splitlines()) == 1
    assert words in result.stderr
    assert not list(tmp_path.iterdir())


@pytest.mark.weekly
@pytest.mark.slow
def test_the_demo_confirms_the_claims_of_the_readme(tmp_path: Path) -> None:
    result = demo("--f", "2", "--out", str(tmp_path), "--json")
    assert result.exit_code == 0, result.output
    report = json.loads(result.stdout)
    final = {(cell["attack"], cell["aggregator"]): cell["accuracy"] for cell in report["cells"]}
    assert len(final) == 30
    attacks = {attack for attack, _ in final} - {"none"}
    free = final["none", "mean"]
    assert report["attack_free"] == free > 0.9
    assert sum(final[attack, "mean"] < 0.6 for attack in attacks) >= 2
    assert min(final[attack, "arc | caf"] for attack in attacks) >= 0.95 * free
    # The weights are those of "auto", which excludes both attackers.
    assert report["audit"]["attack"] == "sign_flip(scale=4)"
    weights = [report["audit"]["weights"][str(node)] for node in range(10)]
    assert max(weights[:2]) == 0 < min(weights[2:])
    assert min(final[attack, "auto"] for attack in attacks) >= 0.9
    assert report["audit"]["aggregator"] == "auto"
    third, too_many = (run["accuracy"] for run in report["limits"])
    assert too_many < 0.6 * free
    assert third > 0.9 * free
