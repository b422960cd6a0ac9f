"""No run destroys an earlier result, shares its checkpoint, or gives a finished model to other settings."""

import asyncio
import json
import math
import os
from pathlib import Path

import numpy as np
import pytest
import torch
from click.testing import CliRunner
from flwr.app import ArrayRecord, ConfigRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedProx
from safetensors.torch import load_file, save_file
from torch import nn

import byzflow
from byzflow import Federation, LearnerNode
from byzflow.aggregation.state import get_scratch_folder, hash_tensors
from byzflow.checkpoints.lock import RunLock
from byzflow.cli import group
from byzflow.errors import FederationError, InvalidRun, SpecError
from byzflow.federation import Checkpoint, Reports
from byzflow.federation.round_report import RoundFile
from byzflow.verdicts.training import describe_lost_model
from byzflow_flower import LocalGrid, Robust

pytestmark = pytest.mark.medium
X = torch.randn(240, 4, generator=torch.Generator().manual_seed(0))
Y = (X[:, 0] > 0).long()
TEST = X[200:], Y[200:]
CONFIG = """
federation = {rounds = 4, checkpoint = "kept"}
nodes = {count = 3}
data = {name = "synthetic", train = 90, test = 60}
"""


@pytest.fixture(autouse=True)
def work_in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def make_net(has_norm=False):
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8) if has_norm else nn.Identity(), nn.Linear(8, 2))


def make_federation(checkpoint, lr=0.1, metrics_file=None, **options):
    nodes = [LearnerNode(make_net(), (X[k:200:3], Y[k:200:3]), lr=lr, seed=k, test=TEST) for k in range(3)]
    reports = Reports(sinks=[metrics_file] if metrics_file else [], **options)
    return Federation(nodes, "star", "mean", checkpoint=checkpoint, reports=reports)


def train_with_files(rounds, lr=0.1, folder="kept", **options):
    file = RoundFile("metrics.csv")
    try:
        return make_federation(Checkpoint(folder, model="model.safetensors", **options), lr, file).train(rounds)
    finally:
        file.close()


def read_files(pattern):
    return {path.read_bytes() for path in Path().glob(pattern)}


def read_round_numbers(file):
    return [int(line.partition(",")[0]) for line in Path(file).read_text().splitlines()[1:]]


def invoke_run(*settings, resume=False):
    Path("run.toml").write_text(CONFIG)
    arguments = [f"--set={setting}" for setting in settings] + (["--resume"] if resume else [])
    return CliRunner().invoke(group, ["run", "run.toml", *arguments])


def train_in_flower(rounds, config, evaluate=None, mu=0.1, folder="kept", **options):
    app = ClientApp()

    @app.train()
    def train(message, context):
        (model,) = message.content["arrays"].to_numpy_ndarrays()
        arrays = ArrayRecord([model + message.content["config"]["lr"] * (context.node_id - model)])
        return Message(RecordDict({"arrays": arrays, "metrics": MetricRecord({"num-examples": 9})}), reply_to=message)

    strategy = Robust(FedProx(fraction_evaluate=0.0, proximal_mu=mu), checkpoint=folder, **options)
    grid = LocalGrid(dict.fromkeys(range(10, 15), app))
    strategy.start(grid, ArrayRecord([np.ones(4)]), rounds, train_config=config, evaluate_fn=evaluate)
    return strategy


@pytest.mark.parametrize("best", [None, "loss"])
def test_each_rerun_keeps_the_models_metrics_and_checkpoints_of_all_earlier_ones(best):
    patterns = "model*.safetensors", "metrics*.csv", "kept/federation*"
    results = []
    for lr in (0.1, 0.2, 0.3):
        train_with_files(3, lr, best=best)
        results.append([Path(name).read_bytes() for name in ("model.safetensors", "metrics.csv")])
        results[-1].append(Path("kept/federation.safetensors").read_bytes())
    for pattern, contents in zip(patterns, zip(*results, strict=True), strict=True):
        assert len(set(contents)) == 3
        assert set(contents) <= read_files(pattern)
    assert len(read_files("model*")) == len(read_files("metrics*")) == 3


def test_a_resumed_run_keeps_its_own_rounds_and_the_results_of_a_run_in_between():
    train_with_files(3, folder="first")
    train_with_files(3, lr=0.3, folder="second")
    others = read_files("model.safetensors") | read_files("metrics.csv")
    history = train_with_files(2, folder="first", resume=True)
    assert others <= read_files("m*")
    assert read_round_numbers("metrics.csv") == [1, 2, 3, 4, 5]
    assert str(history[0].metrics["loss"]) in Path("metrics.csv").read_text()


def test_pretrained_weights_are_never_replaced():
    save_file(make_net().state_dict(), "model.safetensors")
    with pytest.raises(SpecError, match=r"model\.safetensors holds something other"):
        train_with_files(1)


@pytest.mark.parametrize("options", [{"folder": None}, {}, {"resume": True}])
def test_a_diverged_run_fails_and_leaves_the_trained_model_in_its_place(options):
    train_with_files(3)
    trained = Path("model.safetensors").read_bytes()
    with pytest.raises(InvalidRun, match=r"diverged.*model\.safetensors"):
        train_with_files(8, lr=300.0, **options)
    assert [path.read_bytes() for path in Path().glob("model*")] == [trained]
    assert Path("model.safetensors").exists()


def test_a_run_without_evaluations_is_judged_by_its_weights():
    with pytest.raises(InvalidRun, match="has reached"):
        make_federation(Checkpoint(model="model.safetensors"), lr=1e3, evaluate_every=0).train(6)
    assert not os.listdir()


@pytest.mark.parametrize(
    ("settings", "code"),
    [([], 1), (["model.file=m.safetensors", "model.keep=best"], 1), (["nodes.byzantine=1", "aggregation.f=0"], 0)],
)
def test_the_command_fails_after_a_divergence_unless_it_simulates_an_attack(settings, code):
    result = invoke_run("training.lr=1e5", *settings)
    assert (result.exit_code, "has diverged" in result.stderr) == (code, bool(code))
    assert not read_files("*.safetensors")


CHANCE = {"balanced_accuracy": 0.5, "recall/a": 1.0, "recall/b": 0.0}


@pytest.mark.parametrize(
    ("first", "last", "is_lost"),
    [
        (0.3, {"loss": 2.0, **CHANCE, "balanced_accuracy": 0.8}, False),  # it overfits
        (2.3, {"loss": 2.3, **CHANCE}, False),  # it has not begun to learn
        (900.0, {"loss": 40.0, **CHANCE}, False),
        (4e6, {"loss": 3e6, "r2": -3e4}, False),  # its targets are not standardized
        (math.nan, {"loss": math.nan, "r2": math.nan}, False),  # an invalid test sample
        (0.6, {"loss": 2.0, **CHANCE}, True),
        (500.0, {"loss": 400.0, **CHANCE}, True),
        (1e9, {"loss": 1e9, "r2": -1e9}, True),
        (0.6, {"accuracy": 0.0}, True),  # a node leaves out what is not finite
    ],
)
def test_only_a_useless_model_counts_as_lost(first, last, is_lost):
    assert bool(describe_lost_model({"loss": first}, last, has_large_weights=True)) == is_lost


def test_a_second_federation_is_refused_before_it_touches_a_file():
    async def train_both():
        file = RoundFile("metrics.csv")
        async with make_federation(Checkpoint("kept"), metrics_file=file) as first:
            await first.run(2)
            with pytest.raises(FederationError, match="kept is in use"):
                await make_federation(Checkpoint("kept"), metrics_file=RoundFile("metrics.csv")).start()
            await first.run(1)
        file.close()

    asyncio.run(train_both())
    assert len(train_with_files(1, resume=True)) == 4
    assert read_round_numbers("metrics.csv") == [1, 2, 3, 4]


def test_a_second_flower_server_is_refused():
    def start_second(number, arrays):
        with pytest.raises(FederationError, match="kept is in use"):
            train_in_flower(3, ConfigRecord({"lr": 0.1}))

    train_in_flower(1, ConfigRecord({"lr": 0.1}), start_second)
    assert len(train_in_flower(3, ConfigRecord({"lr": 0.1})).audit) == 2


def test_the_next_run_removes_only_unfinished_checkpoints():
    file = Path("kept/flower.safetensors")
    get_scratch_folder(file).mkdir(parents=True)
    Path("kept/.tmpOthers").write_text("of another program")
    (get_scratch_folder(file) / ".tmpEf34Gh").touch()
    with RunLock(file, print):
        assert sorted(os.listdir("kept")) == [".flower.safetensors.lock", ".tmpOthers"]


@pytest.mark.parametrize(
    ("config", "options", "difference"),
    [
        ({"lr": 0.5}, {}, r"'lr'\] was 0.1, and is 0.5"),
        ({"lr": 0.1, "epochs": 2}, {}, "epochs"),
        ({"lr": 0.1}, {"mu": 0.2}, "proximal_mu was 0.1, and is 0.2"),
        ({"lr": 0.1}, {"f": 2}, "f was None, and is 2"),
    ],
)
def test_a_finished_flower_run_is_refused_to_other_settings(config, options, difference):
    first_config = ConfigRecord({"lr": 0.1})
    train_in_flower(2, first_config, audit_file="audit.jsonl")
    audit = Path("audit.jsonl").read_bytes()
    with pytest.raises(FederationError, match=difference):
        train_in_flower(2, ConfigRecord(config), audit_file="audit.jsonl", **options)
    assert not train_in_flower(2, first_config, audit_file="audit.jsonl").audit, "with the keys that FedProx has added"
    assert Path("audit.jsonl").read_bytes() == audit
    assert len(train_in_flower(3, ConfigRecord(config), **options).audit) == 1


def test_a_finished_command_is_refused_to_other_settings():
    assert invoke_run().exit_code == 0
    assert "training.lr was 0.1, and is 0.2" in invoke_run("training.lr=0.2", resume=True).stderr
    assert invoke_run("model.file=m.safetensors", "metrics.every=2", resume=True).exit_code == 0
    assert invoke_run("training.lr=0.2", "federation.rounds=5", resume=True).exit_code == 0


def test_a_flower_run_that_resumes_behind_another_one_leaves_that_and_is_whole():
    train_in_flower(2, ConfigRecord({"lr": 0.1}), audit_file="audit.jsonl")
    train_in_flower(4, ConfigRecord({"lr": 0.3}), audit_file="audit.jsonl", folder="other")
    strategy = train_in_flower(3, ConfigRecord({"lr": 0.1}), audit_file="audit.jsonl")
    lines = Path("audit.jsonl").read_text().splitlines()
    assert [json.loads(line)["round"] for line in lines] == [1, 2, 1, 2, 3, 4, 1, 2, 3]
    assert byzflow.make_verdict(strategy).first_round == 1


def test_the_audit_command_reads_a_repeated_round_as_the_report_does():
    train_in_flower(4, ConfigRecord({"lr": 0.1}), audit_file="audit.jsonl", folder=None)
    verdict = json.loads(json.dumps(byzflow.make_verdict("audit.jsonl").as_dict()))
    lines = Path("audit.jsonl").read_text().splitlines(keepends=True)
    Path("audit.jsonl").write_text("".join(lines[:3] + lines[1:]))
    assert json.loads(CliRunner().invoke(group, ["audit", "audit.jsonl", "--json"]).stdout)["verdict"] == verdict


def test_a_server_that_goes_back_keeps_a_copy_of_its_later_rounds():
    server = byzflow.RobustServer(audit_file="audit.jsonl")
    updates = {node: torch.full((3,), float(node)) for node in range(5)}
    server.aggregate(updates, start=0)
    state = server.state_dict()
    for _ in range(3):
        server.aggregate(updates, start=0)
    whole = Path("audit.jsonl").read_bytes()
    server.load_state_dict(state)
    server.aggregate(updates, start=0)
    assert [json.loads(line)["round"] for line in Path("audit.jsonl").read_text().splitlines()] == [0, 1]
    assert Path("audit-earlier.jsonl").read_bytes() == whole


@pytest.mark.skipif(os.name == "nt", reason="Windows has no modes")
def test_only_its_owner_can_read_a_ledger():
    make_federation(Checkpoint(), ledger="ledger").train(1)
    assert {path.stat().st_mode & 0o777 for path in Path("ledger").rglob("*") if path.is_file()} == {0o600}


def test_a_star_saves_and_scores_buffers_that_no_order_of_its_nodes_changes():
    def train(sites, file):
        data = {site: (X[site:200:3] + 5 * (site == 0), Y[site:200:3]) for site in sites}
        nodes = {site: LearnerNode(make_net(True), data[site], lr=0.1, seed=site, test=TEST) for site in sites}
        roles = dict.fromkeys(sites[1:], "train")
        history = Federation(nodes, "star", "mean", roles=roles, checkpoint=Checkpoint(model=file)).train(10)
        return history[-1].metrics["loss"], hash_tensors(nodes[0].trained())

    loss, own_model = train([0, 1, 2], "first.safetensors")
    assert train([2, 1, 0], "last.safetensors")[0] == pytest.approx(loss, rel=1e-4)
    assert train([0, 1, 2], None)[1] == own_model, "the evaluations leave a node's buffers"
    net = make_net(True).eval()
    net.load_state_dict(load_file("first.safetensors"))
    assert nn.functional.cross_entropy(net(TEST[0]), TEST[1]).item() == pytest.approx(loss, rel=1e-4)
