"""ByzFL's config.json as a sweep."""

import json
import shutil
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

from byzflow.cli import group
from byzflow.config import config
from byzflow.config.resolved import Resolved
from byzflow.errors import SpecError
from byzflow.experiments.plan import read_plan
from byzflow.experiments.report import build_tables
from byzflow.experiments.trainer import train
from byzflow.experiments.upgrade import find_earlier_translation
from byzflow_compat import byzfl
from tests.config.images import write_mnist

STORED_BY_0_3 = Path(__file__).parents[1] / "data" / "byzfl_0_3"

DEFAULT_CONFIG: dict[str, Any] = {
    "benchmark_config": {
        "nb_steps": 800,
        "device": "cuda",
        "nb_training_seeds": 3,
        "nb_honest_clients": 10,
        "f": [1, 2, 3, 4],
        "data_distribution": [{"name": "gamma_similarity_niid", "distribution_parameter": [1.0, 0.66, 0.33, 0.0]}],
    },
    "model": {"name": "cnn_mnist", "dataset_name": "mnist", "learning_rate": 0.1, "milestones": []},
    "aggregator": [{"name": "GeometricMedian", "parameters": {"nu": 0.1, "T": 3}}, {"name": "TrMean"}],
    "pre_aggregators": [{"name": "Clipping"}, {"name": "NNM", "parameters": {}}],
    "honest_clients": {"momentum": 0.9, "weight_decay": 0.0001, "batch_size": 25},
    "attack": [
        {"name": "SignFlipping"},
        {"name": "Optimal_InnerProductManipulation"},
        {"name": "Optimal_ALittleIsEnough"},
    ],
    "evaluation_and_results": {"evaluation_delta": 50, "data_folder": "./data"},
}


def write_byzfl_config(folder: Path, **changes: Any) -> str:
    """A file with other values, by section__key."""
    data = json.loads(json.dumps(DEFAULT_CONFIG))
    for key, value in changes.items():
        section, _, name = key.partition("__")
        (data[section] if name else data)[name or section] = value
    path = folder / "config.json"
    path.write_text(json.dumps(data))
    return str(path)


@pytest.mark.medium
def test_the_default_file_has_the_runs_of_the_preset(tmp_path: Path) -> None:
    ours, theirs = read_plan("byzfl-2025"), read_plan(write_byzfl_config(tmp_path))
    assert len(theirs.runs) == 288
    assert {run.id for run in theirs.runs} == {run.id for run in ours.runs}
    released_ids = {run.id for run in read_plan("byzfl").runs}
    earlier = find_earlier_translation(theirs, write_byzfl_config(tmp_path), (), released_ids)
    assert {run.id for run in earlier.runs} == released_ids


def test_lists_of_settings_are_chosen_and_parameters_are_kept(tmp_path: Path) -> None:
    changes = {
        "model__learning_rate": [0.1, 0.2],
        "model__milestones": [200],
        "model__learning_rate_decay": 0.5,
        "attack": {"name": "ALittleIsEnough", "parameters": {"tau": 2.5}},
        "pre_aggregators": [[], [{"name": "Bucketing", "parameters": {"s": 3}}]],
    }
    plan = read_plan(write_byzfl_config(tmp_path, **changes))
    assert plan.axes["choose"] == {"training.lr": (0.1, 0.2)}
    assert plan.axes["worst"] == {"attack.name": ("alie(z=2.5, negative=false)",)}
    assert "bucketing(s=3) | trimmed_mean" in plan.axes["each"]["aggregation.aggregator"]
    assert plan.runs[0].config.training.milestones == (200,)


def test_partitions_between_equal_and_sorted_data_are_one_axis(tmp_path: Path) -> None:
    kinds = [
        "iid",
        {"name": "gamma_similarity_niid", "distribution_parameter": [0.5, 0.0]},
        {"name": "extreme_niid", "distribution_parameter": None},
    ]
    plan = read_plan(write_byzfl_config(tmp_path, benchmark_config__data_distribution=kinds))
    assert plan.axes["each"]["data.gamma"] == (1.0, 0.5, 0.0)
    alone = read_plan(write_byzfl_config(tmp_path, benchmark_config__data_distribution="iid"))
    assert alone.runs[0].config.data.partition == "iid"


def test_keys_that_newer_releases_add_at_their_usual_value_change_nothing(tmp_path: Path) -> None:
    model = DEFAULT_CONFIG["model"] | {"is_snn": False, "optimizer_name": "SGD", "loss_params": {}, "encoding": None}
    assert read_plan(write_byzfl_config(tmp_path, model=model)).runs == read_plan(write_byzfl_config(tmp_path)).runs


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"model__optimizer_name": "RMSprop"}, "model.optimizer_name: 'RMSprop' is not translated"),
        ({"attack": "NoAttack"}, "attack: f is above 0"),
        ({"benchmark_config__data_distribution": ["iid", "dirichlet_niid"]}, r"file.*each kind"),
        ({"attack": {"name": "LabelFlip"}}, r"attack: 'LabelFlip'.*LabelFlipping"),
        ({"benchmark_config__training_algorithm": {"name": "FedAvg"}}, "training_algorithm: FedAvg"),
        ({"model__name": "resnet18"}, "model: 'resnet18' is not translated"),
        ({"model__name": {"name": "cnn_mnist"}}, "model: .* is not translated"),
        ({"benchmark_config__device": "cdua"}, "device: .*'cdua'; did you mean cuda"),
        ({"benchmark_config__device": "cuda:one"}, "device: .*'cuda:one'"),
        ({"benchmark_config__nb_training_seeds": 2.5}, "nb_training_seeds: .* got 2.5"),
        ({"benchmark_config__nb_training_seeds": 10**12}, "nb_training_seeds: .* got 1000000000000"),
        ({"benchmark_config__size_train_set": 80}, "size_train_set: .* got 80"),
        ({"benchmark_config__tolerated_f": []}, "tolerated_f: .* empty"),
        ({"benchmark_config__data_distribution": []}, "data_distribution: .* empty"),
        ({"server": "SGD"}, "server: must be a table"),
        ({"attack": {"name": "ALittleIsEnough", "parameters": [1.5]}}, "attack: parameters"),
        ({"attack": {"name": "ALittleIsEnough", "parameters": {"tau": "{tau}"}}}, "tau"),
    ],
)
def test_untranslatable_settings_are_errors(tmp_path: Path, changes: dict[str, Any], message: str) -> None:
    with pytest.raises(SpecError, match=message):
        read_plan(write_byzfl_config(tmp_path, **changes))


@pytest.mark.parametrize(
    ("key", "usual", "other"),
    [
        ("nb_training_seeds", 2, 2.0),
        ("training_seed", 7, "7"),
        ("f", [1, 2], [1.0, 2.0]),
        ("size_train_set", 0.5, "0.5"),
        ("set_honest_clients_as_clients", False, "false"),
        ("device", "cpu", ["CPU"]),
    ],
)
def test_another_spelling_of_a_value_gives_the_same_runs(tmp_path: Path, key: str, usual: Any, other: Any) -> None:
    def read_runs(value: Any) -> Any:
        changes = {f"benchmark_config__{key}": value, "benchmark_config__data_distribution": "iid"}
        return read_plan(write_byzfl_config(tmp_path, aggregator="TrMean", attack="SignFlipping", **changes)).runs

    assert read_runs(other) == read_runs(usual)


def test_byzflow_run_refers_a_benchmark_to_sweep(tmp_path: Path) -> None:
    path = write_byzfl_config(
        tmp_path, aggregator="TrMean", attack="SignFlipping", benchmark_config__nb_training_seeds=1
    )
    notes = list[str]()
    with pytest.raises(SpecError, match="start them by `byzflow sweep"):
        config.load(path, note=notes.append)
    assert not notes


def test_only_pairs_with_f_at_most_tolerated_f_are_trained(tmp_path: Path) -> None:
    changes = {"benchmark_config__f": [1, 2, 3], "aggregator": ["TrMean", "Average"], "pre_aggregators": []}
    plan = read_plan(write_byzfl_config(tmp_path, benchmark_config__tolerated_f=[1, 2], **changes))
    pairs = {(run.point["nodes.byzantine"], run.point["aggregation.f"]) for run in plan.runs}
    assert pairs == {(1, 1), (1, 2), (2, 2)}
    cells = build_tables(plan, {}, "nodes.byzantine", "aggregation.f")[0].cells
    assert {pair for pair, cell in cells.items() if str(cell)} == pairs
    with pytest.raises(SpecError, match="tolerated_f: must be at least 1"):
        read_plan(write_byzfl_config(tmp_path, benchmark_config__tolerated_f=0, **changes))


def test_momentum_0_is_one_gradient_and_absent_keys_have_the_defaults_of_byzfl(tmp_path: Path) -> None:
    resolved = Resolved(
        read_plan(write_byzfl_config(tmp_path, honest_clients={"momentum": 0.0})).runs[0].config, "star"
    )
    assert (resolved.exchange, resolved.momentum) == ("gradients", 0)
    assert (resolved.config.training.weight_decay, resolved.config.training.batch_size) == (0.0001, 32)


def test_the_optimiser_the_inputs_and_the_parameters_of_operators_are_translated(tmp_path: Path) -> None:
    changes = {
        "model": {"name": "ResNet18", "dataset_name": "cifar100", "optimizer_name": "AdamW"},
        "aggregator": {"name": "CenteredClipping", "parameters": {"L": 2}},
        "attack": {"name": "Optimal_ALittleIsEnough", "parameters": {"evals": 7}},
    }
    run = read_plan(write_byzfl_config(tmp_path, **changes)).runs[0].config
    assert (run.model.name, run.training.optimizer, run.training.momentum) == ("resnet18", "adamw", 0.9)
    assert run.data.standardize == ((0.4914, 0.4822, 0.4465), (0.2023, 0.1994, 0.2010))
    assert run.aggregation.aggregator == "clipping(c=2.0) | nnm | centered_clipping(tau=100.0, iterations=2)"
    assert run.attack.name == "opt_alie(evaluations=7)"


@pytest.mark.sweep(quick=3)
@pytest.mark.parametrize("name", byzfl.OPERATORS)
def test_each_operator_trains_without_an_attack(tmp_path: Path, name: str) -> None:
    is_last = name not in ("Clipping", "NNM", "ARC", "Bucketing")
    data = {"benchmark_config": {"nb_steps": 1, "nb_honest_clients": 3}}
    data |= {"aggregator": name} if is_last else {"pre_aggregators": [name]}
    (tmp_path / "c.json").write_text(json.dumps(data))
    (run,) = read_plan(str(tmp_path / "c.json"), ["data.name=synthetic", "model.name=softmax"]).runs
    metrics, _, error = train(run.config.as_dict())
    assert metrics, error


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({}, "GeometricMedian: without effect here: nu, T"),
        ({}, "Optimal_ALittleIsEnough differs here"),
        ({}, "nb_training_seeds"),
        (
            {"pre_aggregators": [[{"name": "Clipping", "parameters": {"tau": 1.0}}]]},
            "Clipping: without effect here: tau",
        ),
        ({"attack": "LabelFlipping"}, "LabelFlipping differs here"),
        ({"model__name": "logreg_mnist"}, "logreg_mnist differs here"),
        ({"model__name": "cnn_cifar"}, "loss: cnn_cifar"),
        ({"model__loss": "MultiMarginLoss"}, "MultiMarginLoss in ByzFL"),
        ({"model__dataset_name": ["mnist", "cifar10"]}, "dataset_name: ByzFL scales"),
    ],
)
def test_a_note_names_each_difference(tmp_path: Path, changes: dict[str, Any], message: str) -> None:
    notes = list[str]()
    read_plan(write_byzfl_config(tmp_path, benchmark_config__f=1, **changes), note=notes.append)
    assert [note for note in notes if message in note]


@pytest.mark.slow
def test_a_sweep_of_version_0_3_keeps_its_table_until_it_is_trained_again(tmp_path: Path, monkeypatch) -> None:
    def invoke_cli(*words: str) -> Any:
        result = CliRunner().invoke(group, words, catch_exceptions=False)
        assert result.exit_code == 0, result.output
        return result

    monkeypatch.chdir(shutil.copytree(STORED_BY_0_3, tmp_path / "sweep"))
    write_mnist(Path("data"))
    table = Path("table.txt").read_text()
    # The translation declares that f follows the attackers, so that difference needs no note.
    table = table.replace(next(part for part in table.split("\n\n") if "Set aggregation.f" in part) + "\n\n", "")
    for words in (["report"], ["sweep"]):
        result = invoke_cli(*words, "config.json")
        assert result.stdout == table
        assert "--again" in result.stderr
    invoke_cli("sweep", "config.json", "--again", "--on", "thread:", "--set", "nodes.byzantine=[1]")
    result = invoke_cli("report", "config.json")
    assert "1 of 2 runs are done" in result.stderr
    assert "--again" not in result.stderr
