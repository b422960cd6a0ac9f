"""The guards of stored work refuse no healthy run, and leave its model whole."""

from pathlib import Path

import pytest
import torch
from click.testing import CliRunner
from safetensors.torch import load_file
from torch import nn

from byzflow import Federation, LearnerNode
from byzflow.cli import group
from byzflow.federation import Checkpoint
from tests.sites.site_files import write_site_csv

pytestmark = pytest.mark.medium
X = torch.randn(120, 4, generator=torch.Generator().manual_seed(0))
Y = (X[:, 0] > 0).long()
MODEL = "model.safetensors"


@pytest.fixture(autouse=True)
def work_in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


class Normalizing(nn.Linear):
    def __init__(self):
        super().__init__(4, 2)
        self.register_buffer("spread", torch.ones(4))
        self.register_buffer("positions", torch.arange(4).expand(2, -1))

    def forward(self, x):
        if self.training:
            self.spread.lerp_(x.var(0), 0.9)
        return super().forward(x / self.spread.sqrt())


def make_tied_net():
    net = nn.Sequential(nn.Linear(4, 4), nn.ReLU(), nn.Linear(4, 4), nn.Linear(4, 2))
    net[2].weight = net[0].weight
    return net


def make_federation(checkpoint, make_net=make_tied_net, graph="star", scale=1.0):
    nodes = []
    for k in range(4):
        torch.manual_seed(0)
        nodes.append(LearnerNode(make_net(), (scale * X[k::4], Y[k::4]), seed=k, test=(scale * X, Y)))
    return Federation(nodes, graph, "mean", f=0, checkpoint=checkpoint)


@pytest.mark.parametrize(
    ("cell", "settings"), [(-999, []), (-999, [f"model.file={MODEL}"]), (9999999, [f"model.file={MODEL}"])]
)
def test_one_outlier_among_the_test_data_is_no_divergence(cell, settings):
    Path("run.toml").write_text(
        "federation.rounds = 30\nnodes.count = 2\n"
        'data = {name = "data", label = "outcome", task = "regression", person = "row"}'
    )
    write_site_csv(Path("data/train.csv"), 80, age=lambda row: row % 9 / 2, outcome=lambda row: row % 9 + 0.5)
    write_site_csv(Path("data/test.csv"), 40, age=lambda row: row % 9 / 2 if row else cell, outcome=lambda row: row % 9)
    result = CliRunner().invoke(group, ["run", "run.toml", *(f"--set={setting}" for setting in settings)])
    assert result.exit_code == 0, result.stderr
    assert Path(MODEL).exists() == bool(settings)


def test_a_model_with_large_and_with_constant_buffers_is_scored_and_saved():
    history = make_federation(Checkpoint(model=MODEL), Normalizing, scale=3e4).train(2)
    assert history[-1].metrics["loss"] < 2
    assert load_file(MODEL)["spread"].min() > 2**24


def test_gossip_saves_tied_weights_equal():
    make_federation(Checkpoint(model=MODEL), graph="ring").train(2)
    arrays = load_file(MODEL)
    assert arrays["0.weight"].equal(arrays["2.weight"])
