"""`byzflow run`, `watch` and `report` give one verdict, from files of today and of earlier releases."""

import json
import math
import re

import pytest
from click.testing import CliRunner

import byzflow
from byzflow.cli import group, watch
from byzflow.cli.run_view import render_run_file
from byzflow.common.text.console import Console
from byzflow.errors import NewerFormat
from byzflow.verdicts.files import RunFile
from tests.released.releases import FOLDER as RELEASED

HOSTILE_NAME = "<script>[bold]\x1b[2J"


def invoke_cli(*arguments):
    return CliRunner().invoke(group, [str(word) for word in arguments])


def make_audit_json_line(round, nodes=3, **fields):
    weights = dict.fromkeys(range(nodes), 1 / nodes)
    report = {"format": 2, "round": round, "seconds": 1, "connected": list(weights), "weights": weights}
    return json.dumps(report | {"suspects": {}} | fields) + "\n"


def test_a_run_its_resumption_and_its_file_have_one_verdict(tmp_path):
    (tmp_path / "run.toml").write_text(
        "aggregation.aggregator = 'arc | caf'\nfederation.rounds = 6\nnodes = {count = 5, byzantine = 1}\n"
        "data = {name = 'synthetic', train = 200, test = 50}\n"
        f"attack.name = 'ipm'\nmetrics.file = '{tmp_path / 'r.jsonl'}'\nfederation.checkpoint = '{tmp_path / 'c'}'"
    )
    output = invoke_cli("run", tmp_path / "run.toml").stdout
    verdict = byzflow.make_verdict(tmp_path / "r.jsonl")
    assert verdict.suspects == ["node 4"]
    assert output.endswith(f"{verdict}\n")
    assert output.count("round 3: node 4 is suspect: its updates point against") == 1
    resumed = invoke_cli("run", tmp_path / "run.toml", "--resume", "--set", "federation.rounds=7", "--json")
    later = json.loads(resumed.stdout)["verdict"]
    assert later["suspects"] == ["node 4"], "in its first round"
    assert (later["first_round"], later["participants"]) == (1, 5)
    assert json.loads(invoke_cli("report", tmp_path / "r.jsonl", "--format", "json").stdout) == later


def test_a_growing_file_bears_half_a_line_and_restarts(tmp_path):
    path, lines = tmp_path / "r.jsonl", [make_audit_json_line(round) for round in range(5)]
    file = RunFile(path)

    def rewrite_and_read_rounds(text):
        path.write_text(text)
        return file.read_new(), [round.number for round in file.rounds]

    assert (file.read_new(), file.judge()) == (False, None)
    assert rewrite_and_read_rounds(lines[0] + lines[1][:20]) == (True, [1])
    assert rewrite_and_read_rounds(lines[0] + lines[1][:-1]) == (False, [1])
    assert rewrite_and_read_rounds("".join(lines)) == (True, [1, 2, 3, 4, 5])
    assert rewrite_and_read_rounds("".join([*lines, lines[3]])) == (True, [1, 2, 3, 4]), "a resumed run repeats rounds"
    assert rewrite_and_read_rounds("".join(make_audit_json_line(round, problem="other") for round in range(7))) == (
        True,
        [1, 2, 3, 4, 5, 6, 7],
    )
    assert file.rounds[0].problem == "other", "a new run that is longer already"
    assert rewrite_and_read_rounds("") == (True, [])


@pytest.mark.parametrize(("rounds", "has_note"), [([0, 1, 2, 0, 1], True), ([0, 1, 2, 1, 2], False)])
def test_the_verdict_tells_of_earlier_runs_in_the_file(tmp_path, rounds, has_note):
    path = tmp_path / "r.jsonl"
    path.write_text("".join(map(make_audit_json_line, rounds)))
    file = RunFile(path)
    file.read_all()
    assert ("The file holds 2 runs" in str(file.judge())) == has_note


def test_watch_prints_each_change_until_the_keyboard_ends_it(tmp_path, monkeypatch):
    path, later = tmp_path / "r.jsonl", [make_audit_json_line(0), "", make_audit_json_line(1, suspects={1: "far"})]

    def append_line_or_interrupt(seconds):
        if not later:
            raise KeyboardInterrupt
        with path.open("a") as file:
            file.write(later.pop(0))

    monkeypatch.setattr(watch.time, "sleep", append_line_or_interrupt)
    result = invoke_cli("watch", path, "--json")
    assert (result.exit_code, "waiting for" in result.stderr) == (0, True)
    assert [json.loads(line)["suspects"] for line in result.stdout.splitlines()] == [[], ["node 1"]]


def test_watch_judges_the_rounds_of_a_long_run_together(tmp_path, monkeypatch):
    path = tmp_path / "r.jsonl"
    path.write_text(make_audit_json_line(0))
    judged = []
    written = 1

    def write_a_round_each_second(seconds):
        nonlocal written
        if judged[-1] == 300:
            raise KeyboardInterrupt
        total = min(300, written + math.ceil(seconds))
        with path.open("a") as file:
            file.writelines(map(make_audit_json_line, range(written, total)))
        written = total

    judge = RunFile.judge
    monkeypatch.setattr(RunFile, "judge", lambda run: judged.append(len(run.rounds)) or judge(run))
    monkeypatch.setattr(watch, "process_time", lambda: 0.01 * sum(judged))  # for each round of each verdict
    monkeypatch.setattr(watch.time, "sleep", write_a_round_each_second)
    result = invoke_cli("watch", path, "--json")
    assert judged[:4] == [1, 2, 3, 4]
    assert sum(judged) < 10 * 300  # a verdict for each round would read 45,150
    assert json.loads(result.stdout.splitlines()[-1])["last_round"] == 300


def test_of_1000_clients_the_suspect_is_shown_and_its_name_stays_text(tmp_path, capsys):
    path = tmp_path / "r.jsonl"
    path.write_text(
        "".join(
            make_audit_json_line(k, 1000, names={999: HOSTILE_NAME}, suspects={999: HOSTILE_NAME}) for k in range(5)
        )
    )
    file = RunFile(path)
    file.read_new()
    console = Console(width=100, height=40)
    console.print(render_run_file(file, console))
    view, page = capsys.readouterr().out, invoke_cli("report", path).stdout
    assert len(view.splitlines()) == 40
    assert view.count("<script>[bold]") >= 3
    assert re.search(r"and 9\d\d more", view)
    assert "&lt;script&gt;" in page
    assert page.index("Verdict") < page.index("<svg")
    assert not any(text in page for text in ("<script", "\x1b", "src="))
    assert "\x1b" not in view


@pytest.mark.parametrize("height", [14, 24])
def test_a_small_terminal_shows_the_whole_verdict(tmp_path, capsys, height):
    path, suspects = tmp_path / "r.jsonl", dict.fromkeys(range(4), "its updates are far " * 2)
    path.write_text(
        "".join(make_audit_json_line(k, 30, suspects=suspects, metrics={"loss": 1, "auc": 1}) for k in range(5))
    )
    file, console = RunFile(path), Console(width=80, height=height)
    file.read_new()
    console.print(render_run_file(file, console))
    view = capsys.readouterr().out
    assert len(view.splitlines()) <= height
    assert view.split()[-len(str(file.judge()).split()) :] == str(file.judge()).split()


@pytest.mark.sweep(quick=12)
@pytest.mark.parametrize("path", sorted(RELEASED.glob("*/*/*.jsonl")), ids=lambda p: "/".join(p.parts[-3:]))
def test_each_file_of_a_release_has_a_page(path):
    result = invoke_cli("report", path)
    assert result.exit_code == 0, result.stderr
    assert "Verdict of" in result.stdout
    file = RunFile(path)
    file.read_new()
    assert file.judge() == byzflow.make_verdict(path)


@pytest.mark.parametrize("name", ["stored_auto/audit.jsonl", "stored_validation/flower.jsonl"])
def test_a_file_that_is_read_line_by_line_gives_the_rounds_of_its_whole(tmp_path, name):
    """The first file has a rollback, and the second has evaluations. Each run is written twice."""
    path = tmp_path / "audit.jsonl"
    growing = RunFile(path)
    for line in 2 * (RELEASED / "0.15.0" / "meanings" / name).read_bytes().splitlines(keepends=True):
        with path.open("ab") as file:
            file.write(line)
        growing.read_new()
        whole = RunFile(path)
        whole.read_all()
        assert growing.rounds == whole.rounds


@pytest.mark.parametrize("copies", [1, 2])
@pytest.mark.parametrize("name", ["7c9663f/flower/audit.jsonl", "0.15.0/meanings/stored_validation/flower.jsonl"])
def test_audit_and_report_agree_about_a_file(tmp_path, name, copies):
    """The first file holds two runs. In the second, only the evaluations show that a node is unusual."""
    path = tmp_path / "audit.jsonl"
    path.write_bytes(copies * (RELEASED / name).read_bytes())
    audit = json.loads(invoke_cli("audit", path, "--json").stdout)
    report = json.loads(invoke_cli("report", path, "--format", "json").stdout)
    assert audit["verdict"] == report
    kinds = {finding["participant"]: finding["kind"] for finding in reversed(report["findings"])}
    assert {
        node["name"] or f"node {node['node']}": node["finding"] for node in audit["nodes"] if node["finding"]
    } == kinds


def test_a_rank_that_a_restart_moved_is_named_on_each_host(tmp_path):
    fault = json.loads((RELEASED / "0.2.0" / "lightning" / "faults.jsonl").read_text().splitlines()[0])
    lines = [json.dumps(fault | {"host": host, "step": step}) for host, step in (("north", 5), ("south", 90))]
    (tmp_path / "faults.jsonl").write_text("\n".join(lines))
    north, south = byzflow.make_verdict(tmp_path / "faults.jsonl").findings
    assert ("north" in north.participant, "south" in south.participant) == (True, True)
    assert north.evidence.endswith("reported in step 5")


@pytest.mark.parametrize(("ranks", "suspects"), [([0, 1, 2], 0), ([1, 1, 1], 1)])
def test_a_fault_that_moves_over_the_ranks_blames_the_data(tmp_path, ranks, suspects):
    fault = json.loads((RELEASED / "0.2.0" / "lightning" / "faults.jsonl").read_text().splitlines()[0])
    lines = [json.dumps(fault | {"kind": "NaN", "rank": r, "step": 9 * k, "count": 1}) for k, r in enumerate(ranks)]
    (tmp_path / "faults.jsonl").write_text("\n".join(lines))
    verdict = byzflow.make_verdict(tmp_path / "faults.jsonl")
    assert (len(verdict.suspects), "data" in verdict.training) == (suspects, not suspects)


def test_the_faults_of_a_release_name_their_rank():
    verdict = byzflow.make_verdict(RELEASED / "0.2.0" / "lightning" / "faults.jsonl")
    assert verdict.suspects
    assert verdict.advice.startswith("Next, for rank")


@pytest.mark.parametrize(
    ("arguments", "text", "message"),
    [
        (["watch"], "label,x\n", "line 1 is malformed"),
        (["watch"], '{"step": "train"}\n', "line 1 is malformed"),
        (["report"], '{"format": 3, "round": 0, "inputs": {}}\n', "is a ledger"),
        (["report"], "[1]", "line 1 is malformed"),
        (["report", "--format", "tex"], make_audit_json_line(0), "or json, got tex"),
    ],
)
def test_a_wrong_file_is_one_line(tmp_path, arguments, text, message):
    (tmp_path / "r.jsonl").write_text(text)
    result = invoke_cli(*arguments, tmp_path / "r.jsonl")
    assert (result.exit_code, result.stderr.count("\n")) == (2, 1)
    assert message in result.stderr


def test_a_newer_format_asks_for_an_upgrade(tmp_path):
    (tmp_path / "r.jsonl").write_text(make_audit_json_line(0, format=99))
    with pytest.raises(NewerFormat):
        RunFile(tmp_path / "r.jsonl").read_new()
