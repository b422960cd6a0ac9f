"""`byzflow audit`: the table, the JSON and the picture of a run's audit file."""

import json
import re
from pathlib import Path

import pytest
from click.testing import CliRunner, Result
from flwr.serverapp.strategy import FedAvg

from byzflow.errors import ByzflowError
from byzflow_flower import Rejection, Robust, RoundAudit
from byzflow_flower.cli.audit import command
from tests.flower.audit_files import append_audit
from tests.flower.faulty_clients import reply_with_far_model, reply_with_wrong_keys
from tests.flower.federation import make_client, make_grid, run_strategy
from tests.flower.unreliable_grids import GridWithLostReplies

pytestmark = pytest.mark.medium


@pytest.fixture(scope="module")
def audit_path(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Two runs; in the second 100 lies, 101 is malformed and excluded, 102 is silent."""
    path = tmp_path_factory.mktemp("audit") / "audit.jsonl"
    run_strategy(Robust(FedAvg(), "median", audit_file=path), make_grid(3), 2)
    robust = Robust(FedAvg(), "trimmed_mean", f=2, audit_file=path, exclude_after=2)
    run_strategy(
        robust,
        GridWithLostReplies(
            make_grid(hostile={0: make_client(reply_with_far_model), 1: make_client(reply_with_wrong_keys)}), lost={102}
        ),
        12,
    )
    return path


def invoke_audit(*arguments: object) -> Result:
    return CliRunner().invoke(command, list(map(str, arguments)), catch_exceptions=False)


def test_json_lists_the_most_suspect_node_first(audit_path: Path) -> None:
    report = json.loads(invoke_audit(audit_path, "--json").output)
    assert report["rounds"] == 12
    nodes = {entry["node"]: entry for entry in report["nodes"]}
    assert {entry["node"] for entry in report["nodes"][:2]} == {"101", "100"}
    assert nodes["101"]["excluded"]
    assert (nodes["101"]["malformed"], nodes["101"]["counted"], nodes["101"]["suspicion"]) == (2, 0, 1)
    assert "other keys than sent" in nodes["101"]["reason"]
    assert nodes["100"]["suspicion"] > 0.8
    assert nodes["100"]["distance"] > 10
    assert nodes["100"]["share"] == pytest.approx(0, abs=0.01)
    assert (nodes["102"]["missing"], nodes["102"]["suspicion"], nodes["102"]["share"]) == (12, None, None)
    assert max(nodes[str(honest)]["suspicion"] for honest in (103, 104, 105, 106)) < 0.25


def test_the_table_shows_all_results(audit_path: Path) -> None:
    output = invoke_audit(audit_path).output
    assert "12 rounds, 7 nodes, trimmed_mean(f=2)" in output
    assert re.search(r"node 101: excluded.*other keys", output)
    assert re.search(r"2 runs.*--run N", output)
    assert "2 rounds, 3 nodes, median" in invoke_audit(audit_path, "--run", 1).output


@pytest.mark.parametrize("name", ["picture.png", "picture.svg"])
def test_plot_saves_a_picture(audit_path: Path, tmp_path: Path, name: str) -> None:
    output = invoke_audit(audit_path, "--plot", tmp_path / name).output
    assert "picture: " in output
    assert (tmp_path / name).stat().st_size > 5_000
    if name.endswith("svg"):
        svg = (tmp_path / name).read_text()
        assert "Client weights" in svg
        assert svg.count("<!-- × -->") == 5  # two replies in two panels, and the legend


@pytest.mark.slow
def test_many_nodes_and_rounds_without_figures_are_shown(tmp_path: Path) -> None:
    path = tmp_path / "audit.jsonl"
    for number in range(1, 80):
        weights = {2**63 + node: 1 / 300 for node in range(300)}
        append_audit(path, RoundAudit(number, "sign_majority", weights, (Rejection(5, "[red]x[/]", False),), "few"))
    assert re.search(r"round 79:.*kept, few", invoke_audit(path, "--plot", tmp_path / "a.png").output)
    assert "[red]x[/]" in invoke_audit(path).output
    append_audit(path, RoundAudit(1, "mean", {}))
    with pytest.raises(ByzflowError, match="names no node"):
        invoke_audit(path)


@pytest.mark.parametrize(
    ("arguments", "expected_text"),
    [
        (["nothing.jsonl"], "nothing.jsonl cannot be read"),
        (["{recorded}", "--run", "3"], r"--run.*1 to 2, got 3"),
        (["{recorded}", "--plot", "no/folder.png"], "cannot save the picture"),
        (["{recorded}", "--plot", "picture.nonsense"], "cannot save the picture"),
        (["{recorded}", "--plot", "picture"], "such as picture.png"),
    ],
)
def test_invalid_input_is_an_error(audit_path: Path, arguments: list[str], expected_text: str) -> None:
    with pytest.raises(ByzflowError, match=expected_text):
        invoke_audit(*(argument.format(recorded=audit_path) for argument in arguments))
