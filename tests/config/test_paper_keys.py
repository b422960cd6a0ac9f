"""Config keys for reproducing papers: optimizers, schedules, augmentation and standardisation."""

import asyncio
import json
import math
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from statistics import fmean
from typing import Any

import numpy as np
import pytest
import torch
from click.testing import CliRunner

from byzflow.cli import group
from byzflow.config import schemas
from byzflow.config.config import collect_non_defaults, is_data_path, load
from byzflow.config.resolved import make_lr_schedule
from byzflow.errors import ActorError, SpecError
from byzflow.experiments.identity import compute_run_id
from byzflow.experiments.plan import read_plan
from byzflow.learning import load_model
from tests.config.images import draw_images, write_mnist
from tests.federation.loopback_nodes import make_config, make_deployment, make_processes, run_processes
from tests.ports import free_port

FULL_GRAPH = {"federation.topology": "full"}
UNSET_DATA_SIZES = dict.fromkeys(("data.train", "data.test", "data.features", "data.classes"))
IMAGE_DATA = UNSET_DATA_SIZES | {"data.name": "tests.config.images:load"}
SMALL_CONFIG = 'nodes.count = 2\nmodel.name = "softmax"\ndata.name = "synthetic"\ndata.train = 60\ndata.test = 40\n'


def invoke_cli(*words: Any) -> str:
    result = CliRunner().invoke(group, [str(word) for word in words], catch_exceptions=False)
    assert result.exit_code == 0, result.output
    return result.stdout


def build_federation(keys: Mapping[str, Any]) -> Any:
    return schemas.build_on_topology(make_config(keys))


def test_a_named_default_has_the_id_and_the_terms_of_a_file_without_it() -> None:
    explicit_defaults = {
        "training.optimizer": "sgd", "training.lr_schedule": "constant", "training.augment": [],
        "data.standardize": False, "model.own_start": False,
    }  # fmt: skip
    assert compute_run_id(make_config(explicit_defaults | {"metrics.mean_of_last": 3})) == compute_run_id(
        make_config({})
    )
    terms = make_deployment(make_config(explicit_defaults)).contract.terms
    assert [terms[key] for key in explicit_defaults] == [None] * len(
        explicit_defaults
    )  # as a node of an earlier release lacks them


@pytest.mark.parametrize(
    ("keys", "rates"),
    [
        ({"training.lr_schedule": "inverse_sqrt"}, [1, 2**-0.5, 3**-0.5, 0.5]),
        ({"training.lr_schedule": "cosine"}, [1, 0.75, 0.25, 0.25]),
        ({"training.lr_schedule": "cosine", "training.milestones": [2]}, [1, 0.75, 0.125, 0.125]),
    ],
)
def test_a_schedule_of_three_rounds(keys: Mapping[str, Any], rates: list[float]) -> None:
    schedule = make_lr_schedule(make_config({**keys, "training.lr": 1.0}).training, 3)
    assert [schedule(index) for index in range(4)] == pytest.approx(rates)


def test_adam_has_its_own_step_size_also_on_an_axis(tmp_path: Path) -> None:
    (tmp_path / "s.toml").write_text('[sweep.each]\n"training.optimizer" = ["sgd", "adam", "adamw"]')
    assert [run.config.training.lr for run in read_plan(str(tmp_path / "s.toml")).runs] == [0.1, 0.001, 0.001]
    repeated = collect_non_defaults(make_config({"training.optimizer": "adam", "training.lr": 0.1}))
    assert repeated["training.lr"] == 0.1


@pytest.mark.parametrize(
    ("keys", "problem"),
    [
        ({"model.own_start": True}, r"model.own_start:.* star"),
        (FULL_GRAPH | {"model.own_start": True}, "model.own_start: softmax .* set model.init_std"),
        ({"training.augment": ["flip"]}, "training.augment: needs images"),
        ({"data.standardize": [[0, 0], 1]}, "data.standardize: .*4 channels, got 2"),
        ({"data.standardize": [0, 0]}, "data.standardize"),
        ({"data.standardize": [math.nan, 1]}, "data.standardize"),
        ({"data.standardize": True, "model.name": "linear"}, "data.standardize: the model linear"),
        ({"training.optimizer": "adam", "training.batch_size": None, "model.name": "linear"}, "training.optimizer"),
    ],
)
def test_a_key_that_cannot_work_is_an_error(keys: Mapping[str, Any], problem: str) -> None:
    with pytest.raises(SpecError, match=problem):
        build_federation(keys)


@pytest.mark.parametrize(
    ("common", "key", "values"),
    [
        ({"training.lr_schedule": "cosine"}, "federation.rounds", (2, 3)),
        ({"data.partition": "own"}, "data.standardize", ([0, 1], [0, 2])),
    ],
)
def test_nodes_that_would_train_differently_refuse_each_other(common: Any, key: str, values: Any) -> None:
    first, second = (make_deployment(make_config(common | {key: value})).contract for value in values)
    with pytest.raises(ActorError, match=key):
        first.check_registration(second.make_registration(1))


def test_sites_with_their_own_data_need_the_numbers() -> None:
    with pytest.raises(SpecError, match=r"data\.standardize: no node knows"):
        make_deployment(make_config({"data.partition": "own", "data.standardize": True}))


def test_each_node_draws_its_own_start_with_the_deviation() -> None:
    keys = FULL_GRAPH | {"model.init_std": 6.0, "model.name": "mlp"}
    own, shared = build_federation(keys | {"model.own_start": True}), build_federation(keys)
    starts = torch.stack([own[node].get_parameters() for node in range(4)])
    assert starts.std(1).tolist() == pytest.approx([6] * 4, rel=0.15)
    assert (starts.corrcoef() - torch.eye(4)).abs().max() < 0.2
    assert torch.equal(shared[0].get_parameters(), shared[1].get_parameters())


def test_a_crop_fills_with_black_also_in_standardised_images() -> None:
    x, _ = build_federation(IMAGE_DATA | {"training.augment": ["crop"], "data.standardize": [-1, 0.5]})[0].next_batch()
    assert x.min() == 2


@pytest.mark.medium
@pytest.mark.parametrize("source", ["mnist", "images.npz"])
def test_a_resumed_model_standardises_raw_images_as_its_training_did(source: str, tmp_path, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)
    write_mnist(tmp_path / "data")
    images, labels = draw_images(30, 28)
    np.savez("images.npz", x_train=images, y_train=labels, x_test=images, y_test=labels)
    Path("run.toml").write_text(
        f'data.name = "{source}"\ndata.standardize = true\nnodes.count = 2\nmodel.name = "softmax"\n'
        'model.file = "m.safetensors"\ntraining.optimizer = "adam"\nfederation.checkpoint = "saved"'
    )
    invoke_cli("run", "run.toml", "--set", "federation.rounds=1")
    resumed = json.loads(invoke_cli("run", "run.toml", "--set", "federation.rounds=2", "--resume", "--json"))
    model = load_model("m.safetensors")
    probabilities = model.predict_proba(images.reshape(-1, *model.description.shape))
    assert -np.log(probabilities[np.arange(30), labels]).mean() == pytest.approx(resumed["metrics"]["loss"], rel=1e-4)
    uninterrupted = invoke_cli(
        "run", "run.toml", "--set", "federation.rounds=2", "--set", "federation.checkpoint=new", "--json"
    )
    assert json.loads(uninterrupted)["metrics"] == resumed["metrics"]


@pytest.mark.medium
def test_a_resumed_server_sends_the_state_of_adam_to_its_workers(tmp_path: Path) -> None:
    def train_and_get_digest(rounds: int, **more: Any) -> str:
        keys = {"training.optimizer": "adam", "federation.rounds": rounds, "nodes.count": 2, "model.name": "mlp"}
        outcomes = asyncio.run(run_processes(make_processes(make_deployment(make_config(keys | more))).values()))
        (digest,) = {outcome.digest for outcome in outcomes.values()}
        return digest

    checkpoint_keys = {"federation.checkpoint": str(tmp_path), "federation.resume": True}
    train_and_get_digest(2, **checkpoint_keys)
    assert train_and_get_digest(3, **checkpoint_keys) == train_and_get_digest(3)


@pytest.mark.medium
def test_run_and_sweep_give_the_mean_of_the_last_evaluations(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    text = SMALL_CONFIG + "federation.rounds = 7\nmetrics.every = 2\nmetrics.mean_of_last = 3\n"
    Path("run.toml").write_text(text + 'metrics.file = "rounds.jsonl"')
    summary = json.loads(invoke_cli("run", "run.toml", "--json"))
    rounds = [json.loads(line) for line in Path("rounds.jsonl").read_text().splitlines()]
    losses = [line["metrics"]["loss"] for line in rounds if line.get("metrics")]
    expected = pytest.approx(fmean(losses[1:]), rel=1e-4)
    assert len(losses) == 4
    assert summary["mean_of_last"]["metrics"]["loss"] == expected

    Path("s.toml").write_text(text + '[sweep.mean]\n"federation.seed" = [0]')
    assert (
        json.loads(invoke_cli("sweep", "s.toml", "--on", "thread:", "--json"))["mean_of_last"]["metrics"]["loss"]
        == expected
    )
    assert json.loads(invoke_cli("report", "s.toml", "--metric", "loss", "--format", "json"))[0]["loss"] == expected
    assert "mean of the last 4 evaluations" in invoke_cli("report", "s.toml", "--set", "metrics.mean_of_last=9")
    assert "evaluations" not in invoke_cli("report", "s.toml", "--metric", "auc")


@pytest.mark.slow
def test_a_node_gives_the_mean_of_the_last_evaluations(tmp_path: Path) -> None:
    address = f'server.host = "127.0.0.1"\nserver.bind_host = "127.0.0.1"\nserver.port = {free_port()}\n'
    file = tmp_path / "run.toml"
    file.write_text(
        SMALL_CONFIG + address + "federation.rounds = 3\nfederation.deadline = 200.0\nmetrics.mean_of_last = 2"
    )
    processes = make_processes(make_deployment(load(file)))
    with ThreadPoolExecutor(1) as pool:
        workers = pool.submit(asyncio.run, run_processes([processes[0], processes[1]]))
        *rounds, end = map(json.loads, invoke_cli("node", file, "--id", "server", "--json").splitlines())
        workers.result()
    expected = fmean(line["metrics"]["loss"] for line in rounds[1:])
    assert end["mean_of_last"]["metrics"]["loss"] == pytest.approx(expected)


def test_a_folder_with_the_name_of_a_data_set_is_written_as_a_path(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("emnist").mkdir()
    assert not is_data_path("emnist")
    assert is_data_path("./emnist")
