"""`data.server_share` is refused where no server would validate on the withheld samples."""

import json
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from byzflow.cli import group
from byzflow.config import build
from byzflow.config.resolved import Resolved

RUN = """
federation.rounds = 2
nodes.count = 5
data = {name = "synthetic", server_share = 0.2}
model.name = "softmax"
aggregation.f = 1
"""
GOSSIP = "federation.topology=complete"
MEDIAN = "aggregation.aggregator=median"


@pytest.fixture(autouse=True)
def run_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("run.toml").write_text(RUN)


def invoke_run(*settings: str, command: tuple[str, ...] = ("run", "--json")) -> Result:
    words = [word for setting in settings for word in ("--set", setting)]
    return CliRunner().invoke(group, [*command, "run.toml", *words], catch_exceptions=False)


@pytest.mark.parametrize(
    ("command", "settings", "reason"),
    [
        (("run",), [GOSSIP], "gossip has none"),
        (("node", "--id", "0"), [GOSSIP], "gossip has none"),
        (("run",), ["nodes.byzantine=1", "nodes.backend=thread:", "attack.name=adaptive_backdoor"], "nodes.backend"),
        (("run",), [MEDIAN], "median(f=1) does not use"),
        (("run", "--check"), ["aggregation.f=0"], "does not use"),
        (("run",), ["model.name=linear"], "does not use"),
        (("run",), [MEDIAN, "federation.ledger=ledger"], "does not use"),
        (("node", "--id", "server"), [MEDIAN, "server.host=127.0.0.1"], "does not use"),
    ],
)
def test_it_is_refused_in_one_line(command: tuple[str, ...], settings: list[str], reason: str) -> None:
    result = invoke_run(*settings, command=command)
    assert result.exit_code == 2
    (line,) = result.stderr.splitlines()
    assert "data.server_share" in line
    assert reason in line


@pytest.mark.parametrize("setting", ["aggregation.aggregator=fltrust", "federation.ledger=ledger", "data.classes=3"])
def test_a_rule_that_can_use_it_trains(setting: str) -> None:
    assert invoke_run(setting).exit_code == 0


@pytest.mark.slow
def test_a_sweep_needs_one_rule_that_uses_it() -> None:
    def sweep(aggregators: str, *settings: str) -> Result:
        Path("run.toml").write_text(f'{RUN}sweep.each."aggregation.aggregator" = {aggregators}')
        return invoke_run(*settings, command=("sweep", "--json"))

    refused = sweep('["median", "krum"]')
    assert refused.exit_code == 2
    assert "data.server_share: no aggregator uses" in refused.stderr
    baseline = sweep('["median", "fltrust"]', 'aggregation.aggregator=["median"]')
    rest = sweep('["median", "fltrust"]')
    assert [json.loads(result.stdout)["aggregation.aggregator"] for result in (baseline, rest)] == ["median", "fltrust"]


@pytest.mark.parametrize("setting", [GOSSIP, MEDIAN])
def test_a_stored_run_resumes_on_its_data(setting: str, monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(build, "refuse_unused_server_share", lambda *_: None)
        patch.setattr(Resolved, "check_server_share", lambda *_, **__: None)
        whole = invoke_run(setting)
        invoke_run(setting, "federation.rounds=1", "federation.checkpoint=saved")
    resumed = invoke_run(setting, "federation.checkpoint=saved", "federation.resume=true")
    assert resumed.exit_code == 0, resumed.output
    end, expected = (json.loads(result.stdout.splitlines()[-1]) for result in (resumed, whole))
    assert end["metrics"] == expected["metrics"]
