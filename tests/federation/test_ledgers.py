"""Each aggregate in a federation's ledgers can be recomputed, and a changed entry is detected."""

import json
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

from byzflow.cli.runtime.ledger import check_ledgers
from byzflow.errors import FederationError
from byzflow.federation.federation import Federation
from byzflow.federation.nodes import AttackNode
from byzflow.federation.round_report import Reports
from byzflow.federation.runtime.checkpoint import Checkpoint
from tests.federation.stub_nodes import ConstantGradientNode, WrongLengthNode


def invoke_ledger_check(folder: Path) -> dict[str, Any]:
    result = CliRunner().invoke(check_ledgers, [str(folder), "--json"])
    assert result.exit_code in (0, 1), result.output
    return {"exit": result.exit_code, **json.loads(result.output)}


@pytest.mark.medium
@pytest.mark.parametrize(
    ("graph", "rule", "ledgers"), [("star", "nnm | trimmed_mean", 1), ("full", "cs_plus", 6), ("full", "median", 6)]
)
def test_every_output_is_what_its_rule_makes_of_its_inputs(graph: str, rule: str, ledgers: int, tmp_path: Path) -> None:
    nodes: list[Any] = [ConstantGradientNode(float(i), float(i)) for i in range(4)] + [
        WrongLengthNode(1.0),
        AttackNode("sign_flip"),
    ]
    f = None if rule == "median" else 1
    Federation(nodes, graph, rule, f=f, begin="own", reports=Reports(ledger=tmp_path)).train(3)
    result = invoke_ledger_check(tmp_path)
    assert result == {"exit": 0, "ledgers": ledgers, "faults": []}
    lines = next(tmp_path.glob("*.jsonl")).read_text().splitlines()
    assert [json.loads(line)["round"] for line in lines] == [0, 1, 2]


def test_a_changed_output_is_found_by_node_and_round(tmp_path: Path) -> None:
    Federation(
        [ConstantGradientNode(1.0), ConstantGradientNode(2.0)], aggregator="mean", reports=Reports(ledger=tmp_path)
    ).train(2)
    file = tmp_path / "server.jsonl"
    first, second = file.read_text().splitlines()
    entry = json.loads(second)
    entry["output"] = json.loads(first)["output"][::-1]
    file.write_text(f"{first}\n{json.dumps(entry)}\n")
    result = invoke_ledger_check(tmp_path)
    assert result["exit"] == 1
    assert [(fault["node"], fault["round"]) for fault in result["faults"]] == [("server", 1)]


def test_node_ids_are_quoted_in_file_names(tmp_path: Path) -> None:
    Federation(
        {"../a": ConstantGradientNode(1.0), "b/c": ConstantGradientNode(2.0)},
        "full",
        "mean",
        reports=Reports(ledger=tmp_path / "kept"),
    ).train(1)
    assert sorted(path.name for path in (tmp_path / "kept").glob("*.jsonl")) == ["..%2Fa.jsonl", "b%2Fc.jsonl"]


def test_a_folder_that_holds_rounds_is_refused_but_for_a_run_that_goes_on(tmp_path: Path) -> None:
    def train_with_ledger(rounds: int, **more: Any) -> None:
        Federation(
            [ConstantGradientNode(1.0), ConstantGradientNode(2.0)],
            aggregator="mean",
            reports=Reports(ledger=tmp_path / "ledger"),
            **more,
        ).train(rounds)

    train_with_ledger(2)
    (tmp_path / "ledger" / "somebody.jsonl").write_text("")
    with pytest.raises(FederationError, match=r"server.jsonl .*earlier run"):
        train_with_ledger(2)
    with pytest.raises(FederationError, match=r"server.jsonl .*checkpoint is missing"):
        train_with_ledger(3, checkpoint=Checkpoint(tmp_path / "kept", resume=True))
    train_with_ledger(3, checkpoint=Checkpoint(tmp_path / "kept", every=2, resume=True))  # a kill before the first
    result = invoke_ledger_check(tmp_path / "ledger")
    assert (result["exit"], result["faults"]) == (0, [])
    assert len((tmp_path / "ledger" / "server.jsonl").read_text().splitlines()) == 3


def test_a_rule_with_a_memory_is_refused(tmp_path: Path) -> None:
    with pytest.raises(FederationError, match="remembers center"):
        Federation(
            [ConstantGradientNode(1.0)], aggregator="centered_clipping(f=0, tau=1.0)", reports=Reports(ledger=tmp_path)
        )
