"""Names of the first release work, with a warning that tells the new one."""

from __future__ import annotations

import asyncio
import json
from importlib import import_module
from pathlib import Path
from typing import Any

import pytest
import torch
from click.testing import CliRunner
from flwr.serverapp.strategy import FedAvg

import byzflow
from byzflow.cli import group
from byzflow.common.renamed import MODULES_BY_VERSION
from byzflow.config import config
from byzflow.errors import FederationError, NotEnoughSenders, SpecError
from byzflow.federation import Checkpoint, Rounds, Supervision
from byzflow.graph import Message
from byzflow_flower import Robust
from byzflow_lightning import RobustDDP, RobustReducer, VirtualWorkers
from tests.federation.stub_nodes import FixedGradientNode

pytestmark = pytest.mark.filterwarnings("ignore::DeprecationWarning")  # those beside the one that a test looks for


def make_fixed_nodes(n: int) -> list[FixedGradientNode]:
    return [FixedGradientNode([1.0, 2.0]) for _ in range(n)]


ROWS = torch.arange(12.0).reshape(4, 3)


def test_renamed_arguments() -> None:
    with pytest.warns(DeprecationWarning, match="spec= of aggregate .* use aggregator=") as warnings:
        assert byzflow.aggregate(spec="median", rows=ROWS).tolist() == byzflow.aggregate("median", ROWS).tolist()
    assert {warning.filename for warning in warnings} == {__file__}  # the warning points to the program
    with pytest.warns(DeprecationWarning, match="spec= of theory"):
        assert byzflow.theory(spec="median", n=7, f=1) == byzflow.theory("median", 7, 1)
    with pytest.raises(TypeError, match="got spec and aggregator"):
        byzflow.aggregate("median", ROWS, spec="krum", aggregator="mean")
    with pytest.raises(TypeError, match="unexpected keyword argument 'speck'"):
        byzflow.theory(speck="median")


@pytest.mark.parametrize(
    "make_integration",
    [
        lambda: Robust(FedAvg(), spec="median", f=1),
        lambda: RobustDDP(operator="median", f=1).reducer,
        lambda: RobustReducer(operator="median", f=1, overlap=True),
        lambda: VirtualWorkers(5, 1, operator="median"),
    ],
)
def test_renamed_arguments_of_strategies_and_callbacks(make_integration: Any) -> None:
    with pytest.warns(DeprecationWarning, match="use aggregator="):
        integration = make_integration()
    assert "median" in str(getattr(integration, "rule", None) or integration.aggregator)


def test_arguments_of_a_federation_that_its_parts_have_taken_in(tmp_path: Path) -> None:
    with pytest.warns(DeprecationWarning, match="quorum=.* rounds=Rounds"):
        old = byzflow.Federation(
            make_fixed_nodes(4), defence="median", f=1, quorum=3, checkpoint=tmp_path, checkpoint_every=2, min_nodes=2,
            sinks=[print], supervision=None, byzantine=(3,), knowledge="own", weights=None,
        )  # fmt: skip
    run = old.state.run
    assert (run.rounds, old.exchange, old.sinks) == (Rounds(quorum=3), "gradients", (print,))
    assert old.state.supervisor.policy == Supervision(min_nodes=2)
    assert old._checkpoint == Checkpoint(tmp_path, 2)
    assert [member.id for member in old.members.values() if member.byzantine] == [3]
    with pytest.warns(DeprecationWarning, match="node_ids"):
        assert old.node_ids == (0, 1, 2, 3)


def test_arguments_of_today_are_left_as_they_are(recwarn: pytest.WarningsRecorder, tmp_path: Path) -> None:
    federation = byzflow.Federation(
        make_fixed_nodes(4), f=1, checkpoint=Checkpoint(tmp_path), supervision=Supervision()
    )
    assert federation.state.run.rounds == Rounds()
    assert not recwarn.list


def test_models_are_pulled() -> None:
    async def train_and_pull_models() -> list[dict[str, Any]]:
        async with byzflow.Federation(make_fixed_nodes(3), f=0) as federation:
            await federation.run(1)
            return await federation.pull_version([2, 0], timeout=60)

    with pytest.warns(DeprecationWarning, match="pull_version"):
        first, second = asyncio.run(train_and_pull_models())
    assert torch.equal(first["model"], second["model"])


def test_messages() -> None:
    with pytest.warns(DeprecationWarning, match="use value="):
        message = Message(message_type="gradient", payload=3)
    with pytest.warns(DeprecationWarning, match="use value"):
        assert (message.message_type, message.payload) == (message.type, message.value) == ("gradient", 3)


def test_the_state_of_a_flower_strategy(tmp_path: Path) -> None:
    strategy = Robust(FedAvg(), "momentum | median", f=1)
    with pytest.warns(DeprecationWarning, match="save_state"):
        strategy.save(tmp_path / "state")
    with pytest.warns(DeprecationWarning, match="load_state"):
        strategy.resume(tmp_path / "state")


def test_a_wrapped_strategy_keeps_its_own_method(recwarn: pytest.WarningsRecorder) -> None:
    class FedAvgWithSave(FedAvg):
        def save(self) -> str:
            return "its own"

    assert Robust(FedAvgWithSave(), f=1).save() == "its own"
    assert not recwarn.list


def test_too_few_clients_raise_an_error_of_both_kinds() -> None:
    for kind in (FederationError, NotEnoughSenders):
        with pytest.raises(kind, match="2 nodes are connected, krum"):
            Robust(FedAvg(), "krum", f=1).rule.check_enough_clients(2, 2, 10)


def test_a_run_config() -> None:
    with pytest.warns(DeprecationWarning, match="byzantine-fraction"):
        assert Robust.from_run_config(FedAvg(), {"byzantine-fraction": 0.25}).rule.fraction == 0.25


def write_old_config(folder: Path, text: str) -> Path:
    (folder / "old.toml").write_text(text)
    return folder / "old.toml"


def test_a_file_with_the_old_section_has_the_defaults_of_its_time(tmp_path: Path) -> None:
    notes: list[str] = []
    settings = config.load(write_old_config(tmp_path, "[nodes]\nbyzantine = 2\n[defence]\nf = 2\n"), note=notes.append)
    assert settings.aggregation == config.AggregationSection(aggregator="nnm | trimmed_mean", f=2)
    assert (settings.federation.exchange, settings.training.momentum, settings.training.local_steps) == (
        "gradients",
        0.9,
        1,
    )
    assert "write [aggregation]" in notes[0]
    path = write_old_config(tmp_path, '[federation]\ntopology = "ring"\n[defence]\nrule = "median"\n')
    assert config.load(path, note=notes.append).federation.exchange == ""
    steps = config.load(path, ["federation.topology=star", "training.local_steps=3"], note=notes.append)
    assert steps.federation.exchange == "updates"
    assert config.load(path, ["defence.rule=krum"], note=notes.append).aggregation.aggregator == "krum"


def test_mistakes_in_the_old_section(tmp_path: Path) -> None:
    with pytest.raises(SpecError, match="keep one of them"):
        config.load(write_old_config(tmp_path, "[defence]\n[aggregation]\n"), note=print)
    with pytest.raises(SpecError, match="unknown key"):
        config.load(write_old_config(tmp_path, "[defence]\nrulle = 'median'\n"), note=print)
    with pytest.raises(SpecError, match="aggregation"):
        config.load(write_old_config(tmp_path, "defence = 3\n"), note=print)


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ("study --jobs 2", "use `byzflow sweep study`"),
        ("run file.toml --sweep training.lr=0.1,0.2", "use `byzflow sweep FILE`"),
        ("node --config none.yaml --role server", "none.yaml cannot be read"),
        ("node --config none.yaml --role worker", "--role worker needs --worker-id"),
    ],
)
def test_commands(words: str, message: str) -> None:
    result = CliRunner().invoke(group, words.split())
    assert result.exit_code == 2
    assert message in result.stderr


def test_a_file_of_nodes_with_the_keys_of_earlier_releases(tmp_path: Path) -> None:
    file = {
        "run": "mine",
        "training": {"dataset": "synthetic", "model": "softmax", "seed": 3, "quorum": 2, "evaluate_every": 4},
        "aggregation": {"method": "median", "f": 1},
        "server": {"host": "localhost", "name": "centre", "keys": "k"},
        "workers": [{"id": 0, "name": "a"}, {"id": 1}, {"id": 2, "type": "byzantine", "attack": "sign_flip"}],
        "checkpoint": {"path": "folder", "every": 2},
        "metrics": "rounds.jsonl",
    }
    path = tmp_path / "nodes.json"
    path.write_text(json.dumps(file))
    settings = config.load(path, note=print)
    assert (settings.federation.name, settings.federation.seed, settings.federation.quorum) == ("mine", 3, 2)
    assert (settings.data.name, settings.model.name, settings.metrics.every) == ("synthetic", "softmax", 4)
    assert (settings.server.name, settings.nodes.addresses[0].name, settings.aggregation.f) == ("centre", "a", 1)
    assert (Path(settings.federation.checkpoint).name, settings.federation.checkpoint_every) == ("folder", 2)
    assert settings.attack.name[2] == "sign_flip"


@pytest.mark.parametrize(
    ("module", "name", "version"),
    [
        ("byzflow.gossip.topology", "Topology", "0.1.0"),
        ("byzflow_flower.audit", "RoundAudit", "0.2.0"),
        ("byzflow.participation", "believed", "0.3.0"),
        ("byzflow.ranks", "middle", "0.3.0"),
        ("byzflow.registry", "canonical", "0.3.0"),
    ],
)
def test_the_warning_of_an_old_path_tells_the_version(module, name, version):
    with pytest.warns(DeprecationWarning, match=f"{module}.{name} .*since byzflow {version}") as warnings:
        getattr(import_module(module), name)
    assert {warning.filename for warning in warnings} == {__file__}


@pytest.mark.parametrize(
    ("module", "name"),
    [
        ("byzflow.participation", "aggregate_round"),
        ("byzflow.federation.supervision", "Supervision"),
        ("byzflow_flower.reputation", "Reputation"),
        ("byzflow_flower.gossip_round", "GossipRound"),
        ("byzflow_lightning.quiet", "silence"),
        ("byzflow_lightning.step_audit", "StepAudit"),
    ],
)
def test_an_old_module_gives_all_its_names(module, name):
    names = {}
    with pytest.warns(DeprecationWarning, match="since byzflow 0.3.0"):
        exec(f"from {module} import *", names)
    assert names[name] is getattr(import_module(module), name)
    assert names[name].__name__ == name


def test_a_package_gives_all_names_of_the_module_that_had_its_path():
    names = {}
    with pytest.warns(DeprecationWarning, match="since byzflow 0.2.0"):
        exec("from byzflow_lightning.gossip import *", names)
    assert names["GossipTraining"] is import_module("byzflow_lightning").GossipTraining


@pytest.mark.filterwarnings("error")
def test_a_path_of_the_latest_release_works_without_a_warning(monkeypatch):
    monkeypatch.delitem(MODULES_BY_VERSION["0.3.0"], "byzflow.federation.supervision")
    monkeypatch.setitem(MODULES_BY_VERSION[None], "byzflow.federation.supervision", Supervision.__module__)
    assert import_module("byzflow.federation.supervision").Supervision is Supervision
