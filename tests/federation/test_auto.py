"""The aggregator "auto" in federations, files and sweeps. A resumed run takes today's rule."""

import asyncio
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

from byzflow import Federation
from byzflow.cli import group
from byzflow.config.resolved import Resolved
from byzflow.errors import FederationError, SpecError
from byzflow.federation.clusters import Clusters
from byzflow.federation.runtime.checkpoint import Checkpoint
from byzflow.registry.auto import ADVISED, expand_auto
from byzflow_compat.byzpy.runners import ParameterServer, PeerToPeer
from tests.federation.linear_learners import make_linear_learners
from tests.federation.loopback_nodes import make_config, make_deployment, make_processes, run_processes
from tests.released.future_release import patch_auto_rule

pytestmark = pytest.mark.medium

SERVER_RULE = ADVISED["server"]
SERVER_RULE_WITH_F = expand_auto("auto(f=1)", SERVER_RULE, None)
AUTO = {"aggregation.aggregator": "auto", "aggregation.f": 1}
RUN_TOML = """
federation.rounds = 1
nodes.count = 5
data = {name = "synthetic", train = 100, test = 20, features = 4}
model.name = "softmax"
aggregation.f = 1
"""


def invoke_cli(*arguments: Any) -> str:
    result = CliRunner().invoke(group, list(map(str, arguments)))
    assert result.exit_code == 0, result.output
    return result.output


@pytest.mark.parametrize(
    ("graph", "values", "expected"),
    [
        ("star", {}, SERVER_RULE_WITH_F),
        ("star", {"aggregation.f": None, "nodes.byzantine": 1, "attack.name": "sign_flip"}, SERVER_RULE_WITH_F),
        ("star", {"aggregation.f": None}, "adaptive_mean(f=1, own_arrays=true)"),
        ("star", {"model.name": "linear"}, "arc(f=1) | bounded_mean(f=1)"),
        ("complete", {}, "screened_gossip(f=1, damp_drift=true)"),
    ],
)
def test_a_file_takes_the_rule_of_its_kind(graph: str, values: dict[str, Any], expected: str) -> None:
    assert str(Resolved(make_config(AUTO | values), graph).aggregator) == expected


@pytest.mark.parametrize("f", [0, 1])
def test_the_model_linear_has_the_rounds_of_its_default(f: int) -> None:
    linear = {"model.name": "linear", "federation.rounds": None, "aggregation.f": f}
    assert make_config(AUTO | linear).federation.rounds == make_config(linear).federation.rounds


def test_heads_of_clusters_have_no_advised_rule() -> None:
    with pytest.raises(SpecError, match="use median"):
        Clusters(between="auto")


@pytest.mark.parametrize(("graph", "kind"), [("star", "server"), ("complete", "gossip")])
def test_a_resumed_federation_takes_todays_rule_and_logs_that_once(
    graph: str, kind: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def make_federation(f: int, resume: bool) -> Federation:
        return Federation(make_linear_learners(5), graph, "auto", f, checkpoint=Checkpoint(tmp_path, resume=resume))

    first = expand_auto("auto(f=1)", ADVISED[kind], None)
    with caplog.at_level("INFO", "byzflow"):
        make_federation(1, resume=False).train(1)
    assert f'"auto" selects {first}' in caplog.text
    patch_auto_rule(monkeypatch, kind, "trimmed_mean")
    for rounds in (2, 3):
        resumed = make_federation(1, resume=True)
        assert (resumed.aggregator, len(resumed.train(1))) == ("trimmed_mean(f=1)", rounds)
    assert caplog.text.count(f"used {first}, and continues with trimmed_mean(f=1)") == 1
    with pytest.raises(FederationError, match="aggregator"):
        make_federation(2, resume=True).train(1)


def test_the_runners_of_byzpy_take_todays_rule(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def make_federation(resume: bool) -> Federation:
        return PeerToPeer(
            make_linear_learners(5), [], "complete", "auto", f=1, checkpoint=Checkpoint(tmp_path, 1, resume)
        ).federation

    assert ParameterServer(make_linear_learners(5), [], "auto", f=1).federation.aggregator == SERVER_RULE_WITH_F
    make_federation(resume=False).train(1)
    patch_auto_rule(monkeypatch, "gossip", "median")
    resumed = make_federation(resume=True)
    assert (resumed.aggregator, len(resumed.train(1))) == ("median(f=1)", 2)


def test_byzflow_run_resumes_with_todays_rule(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (file := tmp_path / "run.toml").write_text(
        f'{RUN_TOML}aggregation.aggregator = "auto"\nfederation.checkpoint = "run"'
    )
    assert f'"auto" selects {SERVER_RULE_WITH_F}' in invoke_cli("run", file)
    patch_auto_rule(monkeypatch, "server", "trimmed_mean")
    output = invoke_cli("run", file, "--resume", "--set", "federation.rounds=2")
    assert '"auto" selects trimmed_mean(f=1)' in output
    assert "1 rounds are done" in output


def test_a_server_among_processes_resumes_with_todays_rule(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    values = AUTO | {"federation.checkpoint": str(tmp_path), "federation.resume": True}
    for rounds in (1, 2, 3):
        deployment = make_deployment(make_config(values | {"federation.rounds": rounds}))
        outcomes = asyncio.run(run_processes(make_processes(deployment).values()))
        assert outcomes["server"].rounds == rounds
        assert str(deployment.operator) == (SERVER_RULE_WITH_F if rounds == 1 else "trimmed_mean(f=1)")
        patch_auto_rule(monkeypatch, "server", "trimmed_mean")


def test_a_sweep_goes_on_with_its_rule(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    axes = '[sweep.each]\n"aggregation.aggregator" = ["auto", "median"]\n[sweep.mean]\n"federation.seed" = [0]'
    (file := tmp_path / "sweep.toml").write_text(RUN_TOML + axes)
    sweep = ("sweep", file, "--on", "thread:", "--jobs", "1")
    assert f'"auto" selects {SERVER_RULE}' in invoke_cli(*sweep)
    table = invoke_cli("report", file)
    patch_auto_rule(monkeypatch, "server", "krum")
    invoke_cli(*sweep, "--set", "aggregation.aggregator=trimmed_mean")  # a part without "auto" does not end the choice
    assert invoke_cli("report", file) == table
    assert "4 runs, 2 done" in invoke_cli(*sweep, "--set", "federation.seed=[0, 1]")
    named = ("--set", f"aggregation.aggregator={SERVER_RULE}", "--set", "federation.seed=[0, 1]")
    assert "2 runs, 2 done" in invoke_cli(*sweep, *named, "--check")
