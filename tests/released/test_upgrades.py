"""Stored runs, run-configs and plugins keep their meaning, also where no name has changed."""

import json
import re
import shutil
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace
from typing import Any, ClassVar

import pytest
import torch
from click.testing import CliRunner
from flwr.serverapp.strategy import FedAvg
from torch import Tensor

import byzflow
from byzflow import Federation
from byzflow.aggregation.participation import aggregate_round
from byzflow.benchmark.drawn.cases import FULL_REVERSAL
from byzflow.benchmark.drawn.realistic_attackers import RealisticAttacker
from byzflow.cli import group
from byzflow.errors import BrokenPlugin, SpecError
from byzflow.gram import Gram
from byzflow.operators import Mixing, Step
from byzflow.parameters import param
from byzflow.testing import check_operator
from byzflow_compat import red
from byzflow_compat.red.nodes import Handle
from byzflow_flower import Robust
from tests.federation.linear_learners import make_linear_learners
from tests.flower.federation import make_grid, run_strategy
from tests.packaging.temporary_plugins import (
    install_plugin,
    make_plugin_source,
    temp_site_packages,  # noqa: F401 (a fixture)
)
from tests.released.releases import FOLDER, import_program
from tests.released.template.meanings import flower_tools


def invoke_cli(*words: str) -> str:
    result = CliRunner().invoke(group, words, catch_exceptions=False)
    assert result.exit_code == 0, result.output
    return result.stdout


# The run-config of a Flower app


def count_trained_rounds(run_config: Mapping[str, Any]) -> int:
    strategy = Robust.from_run_config(FedAvg(), {"aggregator": "arc | caf", "f": 1, **run_config})
    run_strategy(strategy, make_grid(), rounds=2)
    return len(strategy.audit)


@pytest.fixture
def working_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture) -> Path:
    monkeypatch.chdir(tmp_path)
    caplog.set_level("WARNING", "flwr")
    return tmp_path


def test_the_key_with_the_prefix_resumes_and_a_run_that_trains_nothing_warns(working_folder, caplog) -> None:
    assert count_trained_rounds({"robust-checkpoint": "run"}) == 2
    assert not caplog.text
    assert count_trained_rounds({"robust-checkpoint": "run"}) == 0
    assert "no client trains" in caplog.text


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("own", ["", "run"])
def test_the_bare_key_belongs_to_the_app_beside_the_new_one(own, working_folder, caplog) -> None:
    assert count_trained_rounds({"checkpoint": "distilbert-base-uncased", "robust-checkpoint": own}) == 2
    assert [path.name for path in working_folder.iterdir()] == ([own] if own else [])
    assert not caplog.text


@pytest.mark.medium
def test_keys_near_the_bare_key_belong_to_the_app(working_folder, caplog) -> None:
    assert count_trained_rounds({"checkpoints": 5, "checkpoint-dir": "out"}) == 2
    assert not caplog.text


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize(
    ("key", "meant"),
    [
        ("per_layer", "per-layer"),
        ("Audit", "audit"),
        ("robust_checkpoint", "robust-checkpoint"),
        ("robust-bufers", "robust-buffers"),
    ],
)
def test_a_key_in_another_spelling_warns(key, meant, working_folder, caplog) -> None:
    assert count_trained_rounds({key: True}) == 2
    assert re.search(f"ignores.*{key!r}.*{meant!r}", caplog.text)


# The exchange of a star with an attacker and the mean


@pytest.fixture
def recorded_mean_results(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> dict[str, Any]:
    """The results of the second release without a break, with copies of its files in the working folder."""
    shutil.copytree(FOLDER / "7c9663f" / "mean", tmp_path, dirs_exist_ok=True)
    monkeypatch.chdir(tmp_path)
    return json.loads(Path("expected.json").read_text())


def train_and_read_loss(*words: str) -> float:
    return json.loads(invoke_cli("run", "mean.toml", "--json", *words).splitlines()[-1])["metrics"]["loss"]


def test_a_checkpoint_without_an_exchange_resumes_with_gradients(recorded_mean_results) -> None:
    assert train_and_read_loss("--resume") == pytest.approx(recorded_mean_results["loss"], rel=1e-4)
    model = import_program(Path("program.py").absolute()).train(2, "python_checkpoint")
    assert model == pytest.approx(recorded_mean_results["model"], abs=1e-5)


# Plugins

BACKDOOR_PLUGIN_SOURCE = """
import byzflow
from dataclasses import dataclass

@dataclass(frozen=True)
class Backdoor(byzflow.Attack, byzflow.CoordinateWise):
    name = "backdoor"
    scale: float = 5.0
    def columns(self, x):
        return self.scale * x[0]

@byzflow.hookimpl
def byzflow_attacks():
    return [Backdoor]
"""


def test_an_attack_of_a_plugin_keeps_a_name_that_byzflow_took_later(temp_site_packages) -> None:  # noqa: F811
    install_plugin(temp_site_packages, "acme-attacks", BACKDOOR_PLUGIN_SOURCE)
    with pytest.warns(BrokenPlugin, match="acme-attacks hides byzflow's own 'backdoor'"):
        attack = byzflow.parse("backdoor", f=1)
    assert type(attack).__module__ == "acme_attacks"
    assert byzflow.parse(str(attack)) == attack
    assert [entry.package for entry in byzflow.installed().entries if entry.operator.name == "backdoor"] == [
        "acme-attacks"
    ]


def test_a_plugin_with_a_later_alias_leaves_the_operator_its_name(temp_site_packages) -> None:  # noqa: F811
    install_plugin(temp_site_packages, "acme-rules", make_plugin_source("tr_mean"))
    with pytest.warns(BrokenPlugin, match="hides byzflow's own 'tr_mean'"):
        assert byzflow.installed().find("tr_mean").package == "acme-rules"
    assert byzflow.installed().find("trimmed_mean").package == "byzflow"


def test_a_plugin_with_the_name_of_an_attack_changes_no_case_of_the_benchmark(temp_site_packages) -> None:  # noqa: F811
    def compute_attacker_update(case: str) -> Tensor:
        clients = SimpleNamespace(layers={"w": (20,)})
        return RealisticAttacker(clients, case).compute_updates(0, torch.zeros(20), {0: torch.arange(20.0)})[0]

    install_plugin(temp_site_packages, "acme-rules", make_plugin_source("covert_push"))
    with pytest.warns(BrokenPlugin, match="hides byzflow's own 'covert_push'"):
        assert byzflow.installed().find("covert_push").package == "acme-rules"
    torch.testing.assert_close(compute_attacker_update(FULL_REVERSAL), -2 * torch.arange(20.0))
    assert compute_attacker_update("reversed tenth")[-1] < 0


@dataclass(frozen=True)
class MeanWithLaterMemberNames(Mixing):
    """The mean. It uses names that `Operator` got later, and declares the server's update without `vectors`."""

    name: ClassVar[str] = "with_later_names"
    needs_server_update: ClassVar[bool] = True
    scale: float = param("a factor", 1.0)
    needs_layers: bool = param("a flag", False)

    def weights(self, gram: Gram, *, server: Tensor | None = None) -> Tensor:
        return gram.mean_of(range(gram.n))


def test_the_contract_finds_an_explanation_without_a_state() -> None:
    class ExplanationWithoutState(MeanWithLaterMemberNames):
        """The mean."""

        def explain_exclusion(self, state: Any) -> None:
            return None

    with pytest.raises(AssertionError, match="never called without a sender_state"):
        check_operator(ExplanationWithoutState())


def test_a_node_of_red_without_a_backend_runs_in_this_process() -> None:
    node = red.VirtualNode(red.FederatedNode, "client", "train", backend=None)
    with red.FederatedBase([node, red.VirtualNode(red.FederatedNode, "other", "train")], "ring"):
        assert isinstance(node.build(), Handle)


def test_a_command_of_a_plugin_keeps_its_name(temp_site_packages, monkeypatch) -> None:  # noqa: F811
    install_plugin(
        temp_site_packages,
        "acme-cli",
        "import click\ncommand = click.Command('advise', callback=lambda: print('acme'))",
    )
    (temp_site_packages / "acme_cli-1.0.dist-info" / "entry_points.txt").write_text(
        "[byzflow.commands]\nadvise = acme_cli:command"
    )
    assert invoke_cli("advise") == "acme\n"


def test_a_broken_command_of_a_plugin_does_not_hide_the_others(temp_site_packages) -> None:  # noqa: F811
    install_plugin(temp_site_packages, "acme-old", "raise ImportError('gone')")
    (temp_site_packages / "acme_old-1.0.dist-info" / "entry_points.txt").write_text(
        "[byzflow.commands]\nmine = acme_old:command"
    )
    lines = {line.split()[0]: line for line in invoke_cli("--help").splitlines() if line.strip()}
    assert "does not import" in lines["mine"]
    assert "demo" in lines


@dataclass(frozen=True)
class MeanWithLastResult(Mixing):
    """The mean of the rows and the last result, which it calls `server`."""

    name: ClassVar[str] = "anchored"
    vectors: ClassVar[tuple[str, ...]] = ("server",)

    def weights(self, gram: Gram) -> Tensor:
        points = len(gram.products)
        return torch.full((points,), 1 / points, dtype=torch.float64)

    def remember(self, step: Step) -> Mapping[str, Any]:
        return {"server": step.value}


@pytest.mark.medium
def test_a_vector_called_server_needs_no_update_of_the_server(temp_site_packages) -> None:  # noqa: F811
    assert len(run_strategy(Robust(FedAvg(), MeanWithLastResult()), make_grid(), rounds=2).train_metrics_clientapp) == 2
    for graph in ("star", "full"):
        history = Federation(make_linear_learners(4), graph, MeanWithLastResult()).train(2)
        assert [report.problem for report in history] == ["", ""]
    install_plugin(temp_site_packages, "acme-rules", f"from {__name__} import MeanWithLastResult\nimport byzflow\n"
            "@byzflow.hookimpl\ndef byzflow_aggregators():\n    return [MeanWithLastResult]")  # fmt: skip
    (temp_site_packages / "run.toml").write_text(
        "federation.rounds = 2\ndata.name = 'synthetic'\naggregation.aggregator = 'anchored'"
    )
    assert (
        json.loads(invoke_cli("run", str(temp_site_packages / "run.toml"), "--json").splitlines()[-1])["idle_rounds"]
        == 0
    )


def test_only_a_declaration_makes_the_update_of_the_server_necessary() -> None:
    class MeanNeedingServerUpdate(MeanWithLastResult):
        needs_server_update = True

    with pytest.raises(SpecError, match=r"needs.*update.*server"):
        Robust(FedAvg(), byzflow.parse("clipping") >> MeanNeedingServerUpdate())
    updates = []
    run_strategy(
        Robust(FedAvg(), MeanWithLastResult(), server_update=lambda model: updates.append(model) or model),
        make_grid(),
        rounds=2,
    )
    assert len(updates) == 2


@dataclass(frozen=True)
class MeanWithLayersArgument(Mixing):
    """The mean, times the sum of `layers`, which names no rows."""

    name: ClassVar[str] = "layered"

    def weights(self, gram: Gram, *, layers: Sequence[int] = ()) -> Tensor:
        return gram.mean_of(range(gram.n)) * sum(layers)


ROWS = torch.tensor([[1.0], [torch.nan], [2.0], [6.0]])


def test_an_argument_that_names_no_rows_stays_as_it_is_beside_nan() -> None:
    with pytest.warns(UserWarning, match=r"layers may name rows.* row_numbers = \(\) if not"):
        assert MeanWithLayersArgument()(ROWS, layers=[0, 2]).item() == 6
    with pytest.warns(UserWarning, match="layers may name rows"):
        assert (
            aggregate_round(MeanWithLayersArgument(), ROWS, neutral="none", extras={"layers": [0, 2]}).value.item() == 6
        )

    class MeanWithoutRowNumbers(MeanWithLayersArgument):
        row_numbers = ()

    assert MeanWithoutRowNumbers()(ROWS, layers=[0, 2]).item() == 6
    assert aggregate_round(MeanWithoutRowNumbers(), ROWS, extras={"layers": [0, 2]}).value.item() == 6


# The privacy budget of a run that continues with another rule


@pytest.mark.medium
def test_a_run_of_0_15_keeps_its_privacy_budget_with_the_default_rule(working_folder) -> None:
    """The stored run has three rounds, and names its rule. A rule other than that or "auto" is refused."""
    from flwr.serverapp import NeighboringRelation, PrivacyConfig, RdpAccountant, SamplingMethod
    from flwr.serverapp.strategy import DifferentialPrivacyServerSideFixedClipping

    def train_to_round_four(checkpoint: str) -> Robust:
        config = PrivacyConfig(1e-5, 5, NeighboringRelation.ADD_OR_REMOVE_ONE, SamplingMethod.NO_AMPLIFICATION)
        plain = FedAvg(fraction_evaluate=0.0, min_available_nodes=5, min_train_nodes=5)
        private = DifferentialPrivacyServerSideFixedClipping(plain, 4.0, 1.0, 5, accountant=RdpAccountant(config))
        strategy = Robust(private, checkpoint=checkpoint)
        flower_tools.start(strategy, rounds=4)
        return strategy

    shutil.copytree(FOLDER / "0.15.0/meanings/stored_states/private", "stored")
    resumed = train_to_round_four("stored")
    assert [audit.server_round for audit in resumed.audit] == [4]
    assert resumed.privacy_spent().epsilon == pytest.approx(train_to_round_four("new").privacy_spent().epsilon)
    assert resumed.privacy_spent().epsilon == pytest.approx(2.165716)  # as 0.15 has after four rounds
