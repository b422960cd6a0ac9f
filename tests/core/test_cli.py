"""The command line: listings, JSON output, and one-line errors with exit code 2."""

import json
import re
import subprocess
import sys
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

import byzflow
from byzflow.cli import doctor, group
from byzflow.common import private_names


def invoke_cli(*args: str) -> Result:
    return CliRunner().invoke(group, list(args), env={"COLUMNS": "100"})


def test_list_names_everything_installed() -> None:
    result = invoke_cli("list")
    assert result.exit_code == 0
    for entry in byzflow.installed().of_kind():
        assert entry.operator.name in result.stdout


def test_list_groups_the_aggregators() -> None:
    groups = {part.partition("\n")[0]: part for part in invoke_cli("list").stdout.split("\n\n")}
    expected = {"vetted_mean": "recommended", "krum": "baselines", "cs_plus": "gossip", "clamped_gossip": "special"}
    for name, word in expected.items():
        (heading,) = [heading for heading, part in groups.items() if name in part.replace(",", " ").split()]
        assert word in heading


def test_theory_is_readable_in_80_columns() -> None:
    result = CliRunner(env={"COLUMNS": "80"}).invoke(group, ["theory", "--n", "20", "--f", "4"])
    lines = result.stdout.splitlines()
    assert lines[0].startswith("n = 20, f = 4; no aggregator has kappa below 0.333")
    assert lines[1].split("  ")[0] == "aggregator"
    for heading in ("valid", "breakdown", "kappa <=", "with nnm", "lambda <="):
        assert heading in lines[1]
    assert any(line.startswith("winsorized_mean") for line in lines)
    assert lines[-3].startswith("breakdown: ")
    assert "withstands half" in invoke_cli("theory", "--n", "8", "--f", "4", "median").stdout


@pytest.mark.medium
def test_list_and_show_are_readable_in_80_columns() -> None:
    runner = CliRunner(env={"COLUMNS": "80"})
    for kind in ("aggregators", "pre-aggregators", "attacks"):
        lines = runner.invoke(group, ["list", kind]).stdout.splitlines()
        assert "what it does" in lines[1]
        assert max(map(len, lines)) <= 80
        assert len(lines) < 5 * len(byzflow.installed().of_kind(kind.rstrip("s")))
    text = runner.invoke(group, ["show", "alie"]).stdout.splitlines()
    paragraph = text[2 : text.index("", 2)]
    assert all(len(line) > 60 for line in paragraph[:-1])


@pytest.mark.parametrize("kind", ["attacks", "attack", "pre-aggregators", "pre_aggregators", "aggregators"])
def test_list_one_kind_as_json(kind: str) -> None:
    entries = json.loads(invoke_cli("list", kind, "--json").stdout)
    expected_kind = kind.replace("_", "-").rstrip("s")
    assert {entry["name"] for entry in entries} == {e.operator.name for e in byzflow.installed().of_kind(expected_kind)}
    assert {entry["kind"] for entry in entries} == {expected_kind}
    assert all(entry["summary"] and entry["plugin"] and entry["package"] for entry in entries)


def test_list_keys_of_a_configuration_file() -> None:
    entries = {entry["key"]: entry for entry in json.loads(invoke_cli("list", "keys", "--json").stdout)}
    assert (entries["nodes.count"]["type and range"], entries["nodes.count"]["default"]) == (
        "int >= 2 and <= 10000",
        "10",
    )
    lines = CliRunner(env={"COLUMNS": "80"}).invoke(group, ["list", "keys"]).stdout.splitlines()
    assert {line.split()[0] for line in lines if line[0] != " "} == {"key", *entries}
    assert max(map(len, lines)) <= 80


def test_each_key_has_a_sentence_that_ends_with_its_default() -> None:
    rows = json.loads(invoke_cli("list", "keys", "--json").stdout)
    for row in rows:
        assert list(row) == ["key", "type and range", "default", "meaning"]
        assert re.fullmatch(r"[A-Z].*\. Default: .+\.", row["meaning"]), row
        assert row["meaning"].count("Default") == 1, row
        if row["default"] not in ("", "()"):
            assert row["default"].lower() in row["meaning"].partition("Default: ")[2], row
    defaults = {row["key"]: row["meaning"].partition("Default: ")[2] for row in rows}
    keys = ("federation.rounds", "federation.resume", "data.partition", "federation.ledger", "federation.quorum")
    assert [defaults[key] for key in keys] == ["50.", "false.", '"iid".', "none.", "all but f."]


@pytest.mark.medium
def test_the_table_of_keys_shows_each_default_once() -> None:
    text = CliRunner(env={"COLUMNS": "250"}).invoke(group, ["list", "keys"]).stdout
    assert text.count("Default: ") == len(json.loads(invoke_cli("list", "keys", "--json").stdout))
    assert text.count("0.0.0.0") == 1


def test_show_as_text_and_json() -> None:
    text = invoke_cli("show", "multi-krum").stdout
    assert "aggregator, weighs whole updates" in text
    for words in ("multi_krum", "mkrum", "an int >= 0", "required", "n-f-2", "1703.02757", "byzflow_aggregators"):
        assert words in text
    entry = json.loads(invoke_cli("show", "mkrum", "--json").stdout)
    assert entry["needs"].startswith("n >= 2f + 3")
    assert [p["name"] for p in entry["parameters"]] == ["f", "neighbors", "power", "strict", "m"]


@pytest.mark.sweep(quick=8)
@pytest.mark.parametrize(
    ("args", "pattern"),
    [
        (["show", "krumm"], "unknown operator 'krumm'.* krum"),
        (["list", "atacks"], "unknown kind 'atacks'.*attacks"),
        (["lst"], "command 'lst'.* list"),
        (["show", "nothing_like_it"], "`byzflow list`"),
        (["show"], "byzflow show:.*'NAME'.*`byzflow show --help`"),
        (["list", "--jsn"], "'--json'.*`byzflow list --help`"),
        (["--nope"], "byzflow:.*'--nope'.*`byzflow --help`"),
        (["theory", "--n", "ten", "--f", "1"], "'ten' is not an integer."),
        (["actor-server", "--keep", "x"], "'x'.*number"),
        (["actor-server", "--keep", "nan"], "--keep.*finite.*got nan"),
        (["actor-server", "--listen", "tcp://192.0.2.1:7001", "--plain"], "address.*this host"),
        (["new", "flower_app"], "'flower_app'.*flower-app.*`byzflow new --help`"),
        (["keys", "nw"], "byzflow keys:.*command 'nw'"),
        (["keys", "new", "me", "--dir", __file__], "cannot be written to"),
        (["keys", "list", "--dir", __file__], "not a folder.*--dir"),
        (["sweep", "study", "--check", "--set", "aggregation.aggregator=nnm"], "nnm is not an aggregator"),
        (["sweep", "study", "--check", "--set", "aggregation.aggregator=alie"], "alie is an attack"),
        (["doctor", "--keys", "keys"], "--keys is for --connect"),
        (["doctor", "--device", "cpu"], "--device checks a GPU"),
        (["doctor", "--device", "cuda:99"], "no device cuda:99"),
        (["doctor", "--device", "auto", "--connect", "tcp://here"], "--device and --connect"),
        (
            ["doctor", "--connect", "http://here:1"],
            "invalid address.*'http://here:1'.*tcp://host:7000",
        ),
        (["doctor", "--connect", "tcp://here"], "tcp://host:7000"),
        (["run", "nothing"], "nothing.*No such file"),
        (["node", "x.yaml", "--id", "0"], "x.yaml.*No such file"),
    ],
)
@pytest.mark.filterwarnings("ignore:the link to 192.0.2.1")
def test_wrong_input_is_one_line_and_exit_code_2(args: list[str], pattern: str) -> None:
    result = invoke_cli(*args)
    assert result.exit_code == 2
    assert re.search(pattern, result.stderr)
    assert result.stderr.count("\n") == 1
    assert not result.stdout


@pytest.mark.slow
def test_a_warning_is_one_line_without_a_place_in_the_source() -> None:
    command = [sys.executable, "-c", "from byzflow.cli import main; main()"]
    options = ["actor-server", "--listen", "tcp://192.0.2.1:7001", "--plain"]
    process = subprocess.run([*command, *options], capture_output=True, text=True, timeout=900)
    assert process.returncode == 2
    warning, error = process.stderr.splitlines()
    assert warning == "byzflow: warning: the link to 192.0.2.1 is neither encrypted nor authenticated"
    assert error.startswith("byzflow: cannot listen")


@pytest.mark.slow
@pytest.mark.skipif(not Path("/dev/full").exists(), reason="this system has no file that is always full")
def test_a_full_disk_is_one_line() -> None:
    command = [sys.executable, "-c", "from byzflow.cli import main; main()", "list"]
    with open("/dev/full", "w") as full:
        process = subprocess.run(command, stdout=full, stderr=subprocess.PIPE, text=True)
    assert re.fullmatch(r"byzflow: .*No space left on device.*\n", process.stderr)
    assert process.returncode == 1


@pytest.mark.parametrize("args", [[], ["keys"], ["new"]])
def test_a_group_alone_shows_its_help(args: list[str]) -> None:
    result = invoke_cli(*args)
    first = "Commands:" if args else "Start:"
    assert first in result.stderr
    assert "..." not in result.stderr.partition(first)[2]  # every line is a whole one


@pytest.mark.slow
def test_doctor_finds_this_installation_healthy() -> None:
    result = invoke_cli("doctor", "--json")
    report = json.loads(result.stdout)
    assert report["healthy"], report
    assert result.exit_code == 0
    assert invoke_cli("doctor").exit_code == 0


@pytest.mark.slow
def test_doctor_exits_1_on_a_broken_installation(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(doctor, "__version__", "0.0.0")
    result = invoke_cli("doctor", "--json")
    assert result.exit_code == 1
    broken = [check for check in json.loads(result.stdout)["checks"] if check["state"] == "broken"]
    assert [check["name"] for check in broken] == ["byzflow"]
    assert "install again" in broken[0]["detail"]
    assert "broken" in invoke_cli("doctor").stdout


@pytest.mark.slow
def test_doctor_names_a_private_name_that_a_library_lacks(monkeypatch: pytest.MonkeyPatch) -> None:
    names = {"torch": "torch._utils._flatten_dense_tensors", "ray": "ray._private.utils.get_ray_address_file"}
    for name in names.values():
        monkeypatch.delattr(name)
    private_names._check_entry.cache_clear()
    result = invoke_cli("doctor", "--json")
    broken = {c["name"]: c["detail"] for c in json.loads(result.stdout)["checks"] if c["state"] == "broken"}
    assert result.exit_code == 1
    assert broken.keys() == names.keys()
    assert all(name in broken[library] for library, name in names.items())


def test_version() -> None:
    assert byzflow.__version__ in invoke_cli("--version").stdout
