"""A federation's plain score is the unprotected one. byzflow itself chooses by the trimmed estimate."""

import asyncio
import math
import random

import numpy as np
import pytest
import torch

from byzflow import Federation, LearnerNode, make_verdict
from byzflow.federation import Checkpoint, RoundReport
from byzflow.federation.processes.process_roles import make_process
from byzflow.federation.processes.worker_process import Worker
from byzflow.federation.round_report import History, describe_divergence
from byzflow.federation.site_metrics import pool_sites
from byzflow.learning.trained_model import read_model_file
from tests.federation.loopback_nodes import make_config, make_deployment, run_processes

X = torch.randn(16, 2, generator=torch.Generator().manual_seed(0))
DATA = X, (X[:, 0] > 0).long()


class ScriptedNode(LearnerNode):
    """Reports these losses in turn, as those of its own test set."""

    def __init__(self, losses, samples):
        super().__init__(torch.nn.Linear(2, 2), DATA)
        self.losses, self.test_samples = list(losses), samples

    def evaluate(self):
        return {"loss": self.losses.pop(0)}

    def describe_test(self):
        return self.test_samples, 0.0


def train_scripted(losses, samples, f, **options):
    nodes = list(map(ScriptedNode, losses, samples))
    history = Federation(nodes, "star", f=f, begin="copy", **options).train(len(losses[0]))
    assert not any(node.losses for node in nodes)  # each has evaluated once in a round
    return history


@pytest.mark.medium
@pytest.mark.parametrize("seed", range(5))
def test_healthy_unequal_sites_get_their_mean_by_samples(seed):
    rng = np.random.default_rng(seed)
    count = int(rng.integers(3, 9))
    losses, samples = rng.lognormal(0, 2, (count, 3)), rng.lognormal(4, 2, count).astype(int) + 1
    f = int(rng.integers(1, (count + 1) // 2))
    expected = np.average(losses, axis=0, weights=samples)
    assert train_scripted(losses, samples, f).metric("loss") == pytest.approx(expected)
    claims = {site: {"samples": float(samples[site]), "loss": losses[site, 0]} for site in range(count)}
    assert pool_sites(claims, f)["loss"] == pytest.approx(expected[0])


@pytest.mark.medium
@pytest.mark.parametrize("seed", range(5))
def test_f_liars_move_neither_the_trimmed_estimate_nor_the_kept_round(tmp_path, seed):
    """Round 2 is the best at each honest site."""
    rng = random.Random(seed)
    f = rng.randint(1, 2)
    honest = [[base + rng.random() for base in (4, 1, 6)] for _ in range(f + rng.randint(1, 4))]
    losses = honest + [[rng.choice([0, 9]), rng.choice([1e3, 1e30]), 0]] * f
    samples = [rng.randint(5, 500) for _ in honest] + [10**9] * f
    checkpoint = Checkpoint(model=tmp_path / "model.safetensors", best="loss")
    history = train_scripted(losses, samples, f, checkpoint=checkpoint)
    for report, values in zip(history, zip(*honest, strict=True), strict=True):
        claims = {site: {"samples": samples[site], "loss": own[report.round]} for site, own in enumerate(losses)}
        for metrics in (report.metrics, pool_sites(claims, f)):
            assert min(values) <= metrics["robust/loss"] <= max(values)
    assert np.argmin(history.metric("loss")) != 1
    assert read_model_file(checkpoint.model)[1]["rounds"] == "2"


@pytest.mark.medium
def test_a_site_whose_scores_stay_far_gets_a_remark_with_both_numbers(caplog):
    history = train_scripted([[1.0] * 4] * 4 + [[0.01] * 4], [20] * 5, f=1)
    verdict = make_verdict(history)
    assert caplog.text.count("node 4 reports loss 0.01 (median 1)") == 1
    assert "node 4 reports loss 0.01 (median 1)" in verdict.training["metric gaps"]
    assert not verdict.findings


@pytest.mark.medium
def test_a_score_that_is_not_finite_is_left_out_and_the_log_says_so(caplog):
    history = train_scripted([[1.0, 1.0], [2.0, 2.0], [6.0, 6.0], [math.inf, math.nan]], [10] * 4, f=1)
    assert history.metric("loss") == pytest.approx([3.0, 3.0])
    assert caplog.text.count("loss leaves out the nodes without a finite value: 3") == 1


@pytest.mark.parametrize("honest", [1, 2])
def test_a_false_loss_is_no_divergence(honest):
    """With a single honest report there is no trimmed estimate, and so no evidence."""
    history = History()
    for round, claimed in enumerate([1.0, 1e30]):
        sites = {site: {"loss": 1.0, "r2": 0.5} for site in range(honest)} | {9: {"loss": claimed, "r2": -claimed}}
        metrics, basis = pool_sites(sites, 1), {"has_claimed_metrics": True}
        history.append(RoundReport(round, 0.1, (0, 1, 9), metrics, sites=sites, from_sites=True, basis=basis))
    assert history[-1].metrics["loss"] > 1e29
    assert not describe_divergence(history)
    assert "diverged" not in make_verdict(history).training


def load_site():
    return *DATA, *DATA


def load_nothing():
    return X[:0], DATA[1][:0], X[:0], DATA[1][:0]


@pytest.mark.medium
def test_a_server_keeps_the_round_that_is_best_at_its_honest_sites_also_after_a_resume(tmp_path, monkeypatch):
    """Only the last round's report shows that it is the best one, and that report follows its checkpoint."""

    async def claim_metrics(self, rounds_done):
        if self.id == 3:
            return {"samples": 1e9, "accuracy": 1 / rounds_done}
        return {"samples": 20, "accuracy": [0.6, 0.5, 0.7][rounds_done - 1] + self.id / 100}

    monkeypatch.setattr(Worker, "_test_model", claim_metrics)
    monkeypatch.setattr("byzflow.federation.processes.process_roles.LATE_JOIN_TIMEOUT_S", 0)
    file = tmp_path / "model.safetensors"
    keys = dict.fromkeys(("data.train", "data.test", "data.features")) | {"data.partition": "own", "data.classes": 2}
    keys |= {"aggregation.f": 1, "federation.rounds": 3, "federation.quorum": 4, "model.keep": "best"}
    keys["model.file"] = str(file)

    def make_nodes():
        config = make_config(keys | {"data.name": f"{__name__}:load_site"})
        own = {"server.port": config.server.port, "data.name": f"{__name__}:load_nothing"}
        own |= {"federation.checkpoint": str(tmp_path / "kept"), "federation.resume": True}
        server = make_process(make_deployment(make_config(keys | own)), "server")
        return server, *(make_process(make_deployment(config), site) for site in range(4))

    server, *workers = make_nodes()
    asyncio.run(run_processes([server, *workers]))
    assert server.history.metric("accuracy") == pytest.approx([1, 1 / 2, 1 / 3])
    assert server.history.metric("robust/accuracy") == pytest.approx([0.615, 0.505, 0.705], abs=0.006)
    arrays, metadata = read_model_file(file)
    assert metadata["rounds"] == "3"
    assert metadata.keys() == {"format", "byzflow_format", "rounds", "description", "layers"}

    file.unlink()
    resumed = make_nodes()[0]
    asyncio.run(resumed.run())
    assert resumed.history == server.history
    assert read_model_file(file)[1] == metadata
    assert all(array.equal(arrays[name]) for name, array in read_model_file(file)[0].items())
