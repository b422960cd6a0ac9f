"""Federations, checkpoints, deployments, sweeps and predictions on a GPU equal the same runs on the CPU."""

import asyncio
import json

import pytest
import torch
from click.testing import CliRunner
from safetensors.torch import load_file

from byzflow.actors import ActorPool, ActorPoolConfig
from byzflow.actors.tiles import aggregate_over
from byzflow.cli import group
from byzflow.config import config, schemas
from byzflow.config.build import run_rounds
from byzflow.federation import AttackNode, Federation, LearnerNode
from byzflow.learning import load, load_model, make_model
from byzflow.transport.link import Frame
from byzflow.transport.objects import pickle_frame, unpickle_frame
from tests.devices.cpu_comparison import GPU, assert_close, needs_simulation, refuse_float64
from tests.second_device import DEVICE
from tests.sites.site_runs import SITES_FOLDER, SiteRun
from tests.tiers import weekly_except

RUN_CONFIG = """
federation = {rounds = 3}
nodes = {count = 6, byzantine = 1}
data = {name = "synthetic", train = 240, test = 40, features = 4, classes = 3}
model = {name = "softmax"}
training = {batch_size = 8, local_steps = 2}
"""
GRADIENTS = ("federation.exchange=gradients", "training.local_steps=1")
SITE_FILES = {"server": "right.csv", 0: "right.csv", 1: "lacks_a_word.csv"}
RUNS = {
    "updates": ("attack.name=alie", "training.server_momentum=0.5", "training.class_weights=balanced"),
    "gradients": (*GRADIENTS, "model.name=mlp", "training.worker_momentum=0.9", "metrics.digests=true"),
    "16 bits": ("federation.bits=16", "attack.name=nan"),
    "sizes": ("nodes.sizes=samples", "data.partition=quantity_skew", "data.own_test=0.2", "data.alpha=9"),
    "server's data": ("aggregation.aggregator=fltrust", "data.server_share=0.1", "attack.name=gaussian"),
    "server's loss": ("aggregation.aggregator=loss_selection", "data.server_share=0.1", "attack.name=gaussian"),
    "poisoned data": ("attack.name=label_flip", "aggregation.aggregator=mean", "aggregation.sample_weights=true"),
    "neurotoxin": ("attack.name=neurotoxin(length=median, pieces=2)",),
    "adaptive backdoor": ("attack.name=adaptive_backdoor", "aggregation.aggregator=mean"),
    "threads": ("nodes.backend=thread:", "attack.knowledge=own", "training.prox_mu=0.1"),
    "gossip": ("federation.topology=full", "attack.name=dissensus", "federation.loss=0.2"),
    "losses": ("federation.topology=full", "aggregation.aggregator=ubar"),
    "lockstep": ("federation.topology=full", "federation.lockstep=true", "attack.name=dissensus"),
    "clusters": ("federation.topology=cluster", "clusters.every=1", "clusters.period=2", "nodes.byzantine=0"),
}


@pytest.fixture
def config_file(tmp_path):
    (tmp_path / "run.toml").write_text(RUN_CONFIG)
    return str(tmp_path / "run.toml")


@pytest.fixture
def description_file(tmp_path):
    """The file with the description of the sites' data."""
    invoke_cli("describe", SITES_FOLDER / "sites.toml", "-o", tmp_path / "description.toml")
    return tmp_path / "description.toml"


def train_federation(file, device, *overrides):
    """Return the model of node 0, and the metrics and weights of the last round."""
    settings = config.load(file, overrides).on_device(device)

    async def run_all_rounds():
        async with schemas.find_schema(settings)(settings) as federation:
            reports = [report async for report in run_rounds(federation, settings)]
            model = federation[0].get_parameters()
            return model if isinstance(model, torch.Tensor) else await model, reports[-1]

    model, report = asyncio.run(run_all_rounds())
    assert model.device.type == (device or "cpu")
    return model, dict(report.metrics), dict(report.weights)


def invoke_cli(*arguments):
    result = CliRunner().invoke(group, list(map(str, arguments)), catch_exceptions=False)
    assert result.exit_code == 0, result.stderr
    return result


@pytest.mark.parametrize("name", RUNS)
def test_a_run_equals_its_twin(config_file, name):
    assert_close(train_federation(config_file, DEVICE, *RUNS[name]), train_federation(config_file, None, *RUNS[name]))


@needs_simulation
@pytest.mark.parametrize("name", weekly_except(["updates", "sizes", "gossip", "lockstep", "clusters"], ["updates"]))
@pytest.mark.parametrize("context", [refuse_float64, lambda: GPU], ids=["no float64", "default device"])
def test_a_run_equals_its_twin_in_another_setting_of_torch(config_file, name, context):
    with context():
        results = train_federation(config_file, DEVICE, *RUNS[name])
    assert_close(results[:2], train_federation(config_file, None, *RUNS[name])[:2])


@pytest.mark.parametrize(
    "overrides",
    [
        (*GRADIENTS, "aggregation.aggregator=momentum | median"),
        ("aggregation.aggregator=centered_clipping(tau=0.1)", "training.server_momentum=0.5"),
        ("aggregation.aggregator=foolsgold",),
        ("aggregation.aggregator=momentum | trimmed_mean", "federation.topology=full"),
    ],
    ids=lambda overrides: overrides[-1],
)
def test_a_checkpoint_resumes_on_either_device(config_file, tmp_path, overrides):
    baseline = train_federation(config_file, None, *overrides)
    for number, (first, second) in enumerate([(DEVICE, DEVICE), (DEVICE, None), (None, DEVICE)]):
        saved = (*overrides, f"federation.checkpoint={tmp_path / str(number)}")
        train_federation(config_file, first, *saved, "federation.rounds=1")
        assert_close(train_federation(config_file, second, *saved, "federation.resume=true"), baseline)


@pytest.mark.parametrize(("topology", "aggregator"), [("star", None), ("full", None), ("full", "trimmed_mean")])
def test_the_nodes_of_one_federation_may_have_different_devices(topology, aggregator):
    def train_on_devices(*devices):
        split = load("synthetic", train=80, test=20, features=4)
        data = split.train_x, split.train_y
        nodes = [LearnerNode(make_model("softmax", (4,), 10), data, seed=k, device=devices[k % 2]) for k in range(4)]
        history = Federation([*nodes, AttackNode("alie")], topology, aggregator, f=1).train(2)
        assert not any(report.rejected or report.errors for report in history)
        return [node.get_parameters() for node in nodes]

    assert_close(train_on_devices("cpu", DEVICE), train_on_devices("cpu", "cpu"))


def test_a_run_names_its_device(config_file, tmp_path):
    assert "training on" not in invoke_cli("run", config_file, "--set", f"model.file={tmp_path}/cpu.safetensors").stderr
    result = invoke_cli(
        "run", config_file, "--set", "training.device=auto", "--set", f"model.file={tmp_path}/gpu.safetensors"
    )
    assert f"training on {GPU}" in result.stderr
    assert_close(load_file(tmp_path / "gpu.safetensors"), load_file(tmp_path / "cpu.safetensors"))


def test_each_site_of_a_deployment_chooses_its_device(tmp_path, description_file):
    def train_deployment(folder, device, *overrides):
        sites = SiteRun(
            tmp_path / folder, f"federation.checkpoint={tmp_path / folder}", "federation.rounds=3", *overrides
        )
        devices = {"server": device, 0: device, 1: "cpu"}
        description = f"data.description={description_file}"
        processes = {n: sites.process(n, files[n], description, f"training.device={devices[n]}") for n in files}
        outcomes = sites.finish(processes)
        assert len({outcome.digest for outcome in outcomes.values()}) == 1
        return sites.model

    files = SITE_FILES
    baseline = train_deployment("cpu", "cpu")
    train_deployment("gpu", DEVICE, "federation.rounds=1")
    model = train_deployment("gpu", DEVICE, "federation.resume=true")
    assert_close(load_file(model), load_file(baseline))

    table, on_gpu = SITES_FOLDER / files[0], load_model(model, device="auto")
    assert next(on_gpu.module.parameters()).device == GPU
    assert_close(on_gpu.predict_proba(table), load_model(baseline).predict_proba(table))
    outputs = [
        json.loads(invoke_cli("predict", model, table, "--json", "--device", name).stdout) for name in (DEVICE, "cpu")
    ]
    assert_close(outputs[0]["metrics"], outputs[1]["metrics"])


def test_peers_over_tcp_have_different_devices(tmp_path, description_file):
    def train_peers(device):
        files = {node: file for node, file in SITE_FILES.items() if node != "server"}
        sites = SiteRun(
            tmp_path / device,
            "federation.topology=full",
            "federation.rounds=2",
            f"data.description={description_file}",
            peers=len(files),
        )
        devices = {node: f"training.device={device if node % 2 else 'cpu'}" for node in files}
        outcomes = sites.finish({node: sites.process(node, files[node], devices[node]) for node in files})
        return {node: outcome.metrics["loss"] for node, outcome in outcomes.items()}

    assert_close(train_peers(DEVICE), train_peers("cpu"))


def test_a_sweep_names_its_device_and_keeps_its_ids(config_file, tmp_path):
    def run_sweep(*arguments):
        result = invoke_cli("sweep", config_file, "--on", "thread:", "--json", *arguments)
        return result.stderr, {run["id"]: run["loss"] for run in map(json.loads, result.stdout.splitlines())}

    (tmp_path / "run.toml").write_text(RUN_CONFIG + '[sweep.each]\n"attack.name" = ["alie", "label_flip"]\n')
    (_, baseline), (text, losses) = run_sweep(), run_sweep("--again", "--set", "training.device=auto")
    assert f"training on {GPU}" in text
    assert len(baseline) == 2
    assert_close(losses, baseline)


@pytest.mark.parametrize("aggregator", ["median", "nnm | geometric_median", "centered_clipping(tau=1.0)"])
def test_workers_aggregate_their_parts_of_rows_on_the_gpu(aggregator):
    async def aggregate_on_pool(rows):
        async with ActorPool(ActorPoolConfig("thread:", 2)) as pool:
            return await aggregate_over(pool, aggregator, rows, 1)

    rows = torch.randn(5, 9, generator=torch.Generator().manual_seed(0))
    result = asyncio.run(aggregate_on_pool(rows.to(GPU)))
    assert result.device == GPU
    assert_close(result, asyncio.run(aggregate_on_pool(rows)))


def test_a_tensor_reaches_a_worker_on_its_device_or_else_on_the_cpu(monkeypatch):
    parameter = torch.nn.Parameter(torch.arange(6.0).to(GPU))
    pickled = pickle_frame(Frame("call", 1, [parameter, parameter.detach()[::2]]))
    copies = unpickle_frame(*pickled).body
    assert [(type(copy), copy.device, copy.requires_grad) for copy in copies] == [
        (torch.nn.Parameter, GPU, True),
        (torch.Tensor, GPU, False),
    ]
    monkeypatch.setattr("byzflow.transport.objects.list_gpus", list)
    assert torch.equal(unpickle_frame(*pickled).body[1], torch.tensor([0.0, 2.0, 4.0]))
