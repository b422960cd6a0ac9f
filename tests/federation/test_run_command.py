"""`byzflow run`: the example, plain lines and JSON, a live view, mistakes in one line."""

import io
import json
import re
import signal
import subprocess
import sys
from html import unescape
from pathlib import Path
from typing import Any

import click
import pytest
from click.testing import CliRunner
from rich.console import Console

from byzflow.cli import Commands, group
from byzflow.cli.run_view import draw_sparkline, render_live_view
from byzflow.cli.runtime.ledger import check_ledgers
from byzflow.cli.runtime.run import command
from byzflow.config import config, schemas
from byzflow.federation.nodes import AttackNode
from byzflow.verdicts.conversion import convert_run
from tests.tiers import weekly_case

DIGESTS_OPTION = "--set=metrics.digests=true"
EXAMPLE = Path(__file__).parents[2] / "examples" / "federation.toml"
SMALL_RUN_TOML = """
[federation]
rounds = 3
[nodes]
count = 5
byzantine = 1
[data]
name = "synthetic"
train = 200
test = 50
"""


class RunOnlyCommands(Commands):
    """The command line, whatever is installed."""

    def points(self) -> dict[str, Any]:
        return {"run": None}

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        return command if cmd_name == "run" else None


def invoke_run(*arguments: str) -> Any:
    return CliRunner().invoke(RunOnlyCommands("byzflow"), ["run", *arguments])


@pytest.fixture
def config_file(tmp_path: Path) -> str:
    path = tmp_path / "run.toml"
    path.write_text(SMALL_RUN_TOML)
    return str(path)


@pytest.mark.medium
def test_the_example_learns_with_three_of_ten_malicious() -> None:
    result = invoke_run(str(EXAMPLE), "--json")
    assert result.exit_code == 0, result.output
    assert json.loads(result.stdout)["metrics"]["accuracy"] >= 0.88  # the plain mean has 0.09


@pytest.mark.medium
def test_the_default_aggregator_gives_the_attackers_of_the_example_little_weight() -> None:
    result = invoke_run(str(EXAMPLE), "--json", DIGESTS_OPTION, "--set=aggregation.aggregator=arc | caf")
    assert result.exit_code == 0, result.output
    summary = json.loads(result.stdout)
    assert summary["rounds"] == 60
    assert summary["metrics"]["accuracy"] >= 0.88
    assert summary["digests_equal"] is True
    assert summary["byzantine_weight"] < 0.2


@pytest.mark.slow
@pytest.mark.weekly
def test_the_gossip_example_learns_only_with_protection() -> None:
    file = str(EXAMPLE.with_name("gossip.toml"))
    robust_accuracy, plain_accuracy = (
        json.loads(invoke_run(file, "--json", *more).stdout)["metrics"]["accuracy"]
        for more in ((), ("--set", "aggregation.aggregator=gossip"))
    )
    assert robust_accuracy > 0.85
    assert plain_accuracy < 0.5


def test_without_a_terminal_a_line_a_round(config_file: str) -> None:
    result = invoke_run(config_file, DIGESTS_OPTION)
    assert result.exit_code == 0, result.output
    lines = result.stdout.splitlines()
    assert [line.split(" | ")[0] for line in lines[:3]] == ["round 1", "round 2", "round 3"]
    assert "models equal after every round" in lines


def test_json_with_rounds_is_an_object_a_line(config_file: str) -> None:
    records = [json.loads(line) for line in invoke_run(config_file, "--json", "--rounds").stdout.splitlines()]
    assert [record.get("round") for record in records] == [0, 1, 2, None]
    assert records[-1]["rounds"] == 3


def test_a_run_that_proves_nothing_ends_with_its_reason_and_no_figure(config_file: str, tmp_path: Path) -> None:
    """An attack, and a model, that raise in the second round."""
    (tmp_path / "broken_by_test.py").write_text(FAILING_MODEL_SOURCE)
    with pytest.MonkeyPatch.context() as patch:
        patch.syspath_prepend(tmp_path)
        result = invoke_run(config_file, "--json", "--set", "model.name=broken_by_test:FailingModel")
    assert (result.exit_code, result.stdout) == (1, "")
    choice, reason = result.stderr.splitlines()
    assert '"auto" selects adaptive_mean' in choice
    assert reason == "byzflow: round 2: node 0 failed: RuntimeError: tired"


def test_rounds_go_to_a_file_and_the_last_is_evaluated(config_file: str, tmp_path: Path) -> None:
    out = tmp_path / "m.csv"
    result = invoke_run(config_file, "--set", f"metrics.file={out}", "--set", "metrics.every=2")
    assert result.exit_code == 0, result.output
    rows = [line.split(",") for line in out.read_text().splitlines()]
    assert [row[0] for row in rows] == ["round", "1", "2", "3"]
    assert [bool(row[6]) for row in rows[1:]] == [False, True, True]


@pytest.mark.medium
def test_the_rounds_of_a_gossip_run_make_a_picture(config_file: str, tmp_path: Path) -> None:
    rounds = tmp_path / "rounds.jsonl"

    def run_and_render_html(topology: str, *more: str) -> Any:
        run_result = invoke_run(
            config_file, "--set", f"federation.topology={topology}", "--set", f"metrics.file={rounds}", *more
        )
        assert run_result.exit_code == 0, run_result.output
        return CliRunner().invoke(group, ["report", str(rounds), "--format", "html"])

    result = run_and_render_html("complete")
    assert result.exit_code == 0, result.output
    assert re.findall(r'rx="(\d+)"', result.stdout) == ["13"] * 4 + ["0"], "the malicious node is a square"
    assert result.stdout.count("<title>4 to ") == 4, "the malicious node reached four honest ones"
    assert "polyline" in result.stdout
    last = json.loads(rounds.read_text().splitlines()[-1])
    assert last["apart"] >= 0
    assert all(sum(weights.values()) == pytest.approx(1) for weights in last["moved"].values())
    star = run_and_render_html("star").stdout
    assert star.count("<rect") == 5 * 3, "a share for each node and round"
    assert star.count("polyline") == 4, "accuracy, loss, balanced accuracy and AUC"
    assert "no shares" in run_and_render_html("star", "--set", "metrics.audit=false").stdout
    text = unescape(star.partition("<pre>")[2].partition("</pre>")[0])
    (tmp_path / "again.toml").write_text(text)
    before = rounds.read_text()
    again = invoke_run(str(tmp_path / "again.toml"), "--json")
    assert json.loads(again.stdout)["metrics"] == json.loads(before.splitlines()[-1])["metrics"]


@pytest.mark.slow
def test_nodes_live_on_workers_if_the_file_says_so(config_file: str) -> None:
    local_summary = json.loads(invoke_run(config_file, "--json").stdout)
    worker_result = invoke_run(
        config_file,
        "--json",
        *(f"--set={setting}" for setting in ("nodes.backend=process:", "nodes.workers=2")),
        DIGESTS_OPTION,
    )
    assert worker_result.exit_code == 0, worker_result.output
    summary = json.loads(worker_result.stdout)
    assert summary["digests_equal"] is True
    assert summary["metrics"]["accuracy"] == pytest.approx(local_summary["metrics"]["accuracy"], abs=0.03)


ROUND_LINE = '{"round": 0, "moved": {"a": {"b": 0.4}}, "apart": 1.5}\n'


@pytest.mark.parametrize(
    ("name", "text", "message"),
    [
        ("none.jsonl", None, r"none.jsonl .*No such file"),
        ("m.jsonl", "", "m.jsonl is empty"),
        ("m.jsonl", ROUND_LINE + '{"moved": {}}\n', r"line 2 is malformed.*missing.*`round`"),
        ("m.jsonl", ROUND_LINE.replace("}\n", ', "metrics": [1]}\n'), r"line 1 is malformed.*`object`"),
        ("m.jsonl", '{"rou\n' + ROUND_LINE, "line 1 is malformed"),
        ("m.csv", "round\n1\n", "let metrics.file end in .jsonl"),
    ],
)
def test_plotting_a_file_without_rounds_is_an_error(tmp_path: Path, name: str, text: str | None, message: str) -> None:
    if text is not None:
        (tmp_path / name).write_text(text)
    result = CliRunner().invoke(group, ["report", str(tmp_path / name), "--format", "html"])
    assert (result.exit_code, result.stderr.count("\n")) == (2, 1)
    assert re.search(message, result.stderr)
    other = CliRunner().invoke(group, ["report", str(tmp_path / name)])
    assert re.search(message, other.stderr)


def test_the_rounds_before_a_crash_make_a_picture(tmp_path: Path) -> None:
    path = tmp_path / "m.jsonl"
    path.write_text(ROUND_LINE + ROUND_LINE[:30])
    with pytest.warns(UserWarning, match="m.jsonl is cut"):
        result = CliRunner().invoke(group, ["report", str(path), "--format", "html"])
    assert "<title>b to a: 0.400</title>" in result.stdout


def test_a_loss_that_is_no_number_is_null_in_json(config_file: str) -> None:
    result = invoke_run(config_file, "--json", "--set", "training.lr=1e30", "--set", "aggregation.aggregator=mean")
    assert ":NaN" not in result.stdout
    assert json.loads(result.stdout)["metrics"]["loss"] is None


def test_check_runs_nothing(config_file: str) -> None:
    result = invoke_run(config_file, "--check")
    assert result.stdout == (
        "star: 5 nodes, 1 Byzantine (sign_flip); adaptive_mean(f=1, own_arrays=true, stretch=false); "
        "mlp on synthetic, iid; 3 rounds\n"
    )
    assert json.loads(invoke_run(config_file, "--check", "--json").stdout)["nodes"]["count"] == 5
    changes = ("federation.topology=ring", "nodes.byzantine=2", "federation.churn=0.3", "federation.loss=0.2")
    ring = invoke_run(config_file, "--check", *(f"--set={setting}" for setting in changes)).stdout
    assert ring.startswith("ring: 5 nodes, 2 Byzantine (sign_flip); screened_gossip(f=1"), "no node hears both"
    assert ring.endswith("; 3 rounds, churn 0.3, loss 0.2\n")


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (("--set", "nodes.cuont=3"), r"--set nodes.cuont: unknown.*nodes.count"),
        (("--set", "nodes.count=1"), r"nodes.count: .*got 1"),
        (
            ("--set", "aggregation.f=2", "--set", "nodes.count=4"),
            r"aggregation: adaptive_mean.*f=2.*at least 5",
        ),
        (("--set", "metrics.file=m.txt"), r"metrics.file: m.txt .*jsonl"),
        (("--resume",), r"federation.resume: .*federation.checkpoint"),
    ],
)
def test_a_mistake_is_one_line_and_exit_code_2_before_any_run(
    config_file: str, arguments: tuple[str, ...], message: str
) -> None:
    result = invoke_run(config_file, *arguments)
    assert result.exit_code == 2
    assert re.search(message, result.stderr)
    assert result.stderr.count("\n") == 1
    assert result.stdout == ""


FAILING_MODEL_SOURCE = """
from torch import nn

class FailingModel(nn.Sequential):
    def __init__(self):
        super().__init__(nn.Linear(32, 10))
        self.steps = 0

    def forward(self, x):
        self.steps += self.training
        if self.steps > 5:
            raise RuntimeError("tired")
        return super().forward(x)
"""
KILLED_RUN_SCRIPT = """
import os, signal, sys
from byzflow.cli.runtime import run
from byzflow.aggregation import state as memory

save, saved = memory.save_state, []

def save_or_kill(*arguments):  # in the sixth round, when the ledger has it and the checkpoint does not
    saved.append(save(*arguments) if len(saved) < 2 else os.kill(os.getpid(), signal.SIGKILL))

memory.save_state = save_or_kill
run.command(sys.argv[1:])
"""


@pytest.mark.slow
@pytest.mark.parametrize("graph", [weekly_case("star"), "ring"])
def test_a_killed_run_goes_on_and_ends_as_one_without_a_break(tmp_path: Path, graph: str) -> None:
    def write_config(name: str) -> str:
        (tmp_path / name).mkdir()
        path = tmp_path / name / "run.toml"
        federation_keys = (
            f"topology = '{graph}'\ncheckpoint = 'kept'\ncheckpoint_every = 2\nledger = 'ledger'\nrounds = 7\n"
        )
        metrics = f"[metrics]\nfile = '{path.with_name('m.jsonl')}'\n[aggregation]\naggregator = 'median'\n"
        path.write_text(SMALL_RUN_TOML.replace("rounds = 3\n", federation_keys) + metrics)
        return str(path)

    def read_untimed_rounds(file: str) -> list[dict[str, Any]]:
        lines = Path(file).with_name("m.jsonl").read_text().splitlines()
        return [{**json.loads(line), "seconds": None, "time": None, "settings": None} for line in lines]

    whole, broken = write_config("whole"), write_config("broken")
    assert invoke_run(whole, "--json").exit_code == 0
    process = subprocess.run(
        [sys.executable, "-c", KILLED_RUN_SCRIPT, broken], capture_output=True, text=True, timeout=900
    )
    assert process.returncode == -signal.SIGKILL, process.stderr
    assert len(read_untimed_rounds(broken)) == 5
    refused = invoke_run(broken)
    assert (refused.exit_code, refused.stderr.count("\n")) == (2, 1)
    assert "earlier run: resume" in refused.stderr
    result = invoke_run(broken, "--json", "--resume")
    assert result.exit_code == 0, result.output
    assert result.stderr == f"byzflow: resumed from {tmp_path / 'broken' / 'kept'}: 4 rounds are done\n"
    assert read_untimed_rounds(broken) == read_untimed_rounds(whole)  # digests and metrics
    assert json.loads(result.stdout)["rounds"] == 7
    for file in (tmp_path / "whole" / "ledger").glob("*.jsonl"):
        assert file.read_bytes() == (tmp_path / "broken" / "ledger" / file.name).read_bytes()
    checked = CliRunner().invoke(check_ledgers, [str(tmp_path / "broken" / "ledger")])
    assert checked.exit_code == 0
    assert checked.stdout.startswith(
        "1 ledgers, 7 rounds:" if graph == "star" else "5 ledgers, 28 rounds:"
    )  # a liar's is empty
    again = invoke_run(broken, "--json", "--resume")  # all is done: told again, nothing is made or lost
    assert json.loads(again.stdout)["metrics"] == json.loads(result.stdout)["metrics"]
    assert read_untimed_rounds(broken) == read_untimed_rounds(whole)


def test_a_schema_of_one_s_own_runs_from_a_file(config_file: str) -> None:
    @schemas.schema.register("test_run_command_half")
    def halve_node_count(settings: config.Config) -> dict[str, int]:
        return {"half": settings.nodes.count // 2}

    result = invoke_run(config_file, "--json", "--set", "federation.schema=test-run-command-half")
    assert json.loads(result.stdout)["result"] == {"half": 2}


def test_the_live_view_shows_rounds_curves_and_who_was_refused_and_why(config_file: str) -> None:
    settings = config.load(config_file, ["federation.rounds=4", "federation.deadline=5"])
    federation = schemas.find_schema(settings)(settings)
    federation.members[4].node = AttackNode("nan")
    console = Console(record=True, width=100, file=io.StringIO())
    console.print(render_live_view([], 4, "star, median"))
    assert "round 0/4" in console.export_text()
    federation.train(3)
    console.print(render_live_view(convert_run(federation.history), 4, "star"))
    text = console.export_text()
    assert "round 3/4" in text
    assert "accuracy" in text
    first = next(line for line in text.splitlines() if line.startswith("node 4 "))
    assert [word in first for word in ("Byzantine", "rejected", "3x", "NaN or Inf")] == [True] * 4


def test_a_curve_has_a_bar_a_value_and_no_more_than_its_width() -> None:
    assert draw_sparkline([0.0, 0.5, 1.0]) == "▁▄█"
    assert draw_sparkline([1.0, 1.0]) == "▄▄"
    assert draw_sparkline([0.0, float("nan"), 1.0]) == "▁×█"
    assert draw_sparkline([]) == ""
    assert len(draw_sparkline([float(k) for k in range(1000)])) == 48
