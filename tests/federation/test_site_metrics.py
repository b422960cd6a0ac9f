"""Metrics by site: as claims at a server, in one process, and in the files of a run."""

import asyncio
import csv
import json
import math
import random
from contextlib import closing
from dataclasses import replace

import numpy as np
import pytest
import torch
from click.testing import CliRunner

from byzflow import Federation, LearnerNode
from byzflow.cli import group
from byzflow.federation.processes.process_roles import Server, Worker
from byzflow.federation.round_report import RoundFile, RoundReport
from byzflow.federation.site_metrics import (
    SiteInbox,
    compute_robust_gain,
    encode_metrics,
    summarize_sites,
)
from byzflow.pages.run_page import render_run_page
from byzflow.peers.network.messages import SERVER
from tests.federation.remote_runs import free_port, make_deployment_from_settings, make_star_settings

METRIC_NAMES = ("samples", "accuracy", "loss", "r2")
X = np.random.default_rng(0).normal(size=(400, 4)).astype(np.float32)
Y = (X[:, 0] > 0).astype(int)


@pytest.mark.parametrize(
    "values",
    [
        "text", {"accuracy": 1.0}, [], [1.0] * 5, [9, 1.01, 0, 0], [9, -0.1, 0, 0], [9, math.nan, 0, 0],
        [9, True, 0, 0], [9, 1, math.inf, 0], [9, 1, 0, 1.5], [10**400, 1, 0, 0], [9, "1", 0, 0], [9, [1], 0, 0],
    ],
)  # fmt: skip
def test_invalid_claims_are_refused(values):
    assert SiteInbox(METRIC_NAMES).check(values)


def test_an_honest_site_sends_only_valid_claims():
    values = encode_metrics({"samples": 9, "loss": math.nan, "r2": -3.0, "other": 1.0}, METRIC_NAMES)
    assert (values, SiteInbox(METRIC_NAMES).check(values)) == ([9, None, None, -3], None)


def test_a_silent_site_is_awaited_once_and_a_claim_counts_for_its_round_alone():
    inbox = SiteInbox(["accuracy"])
    inbox.put(0, 1, [0.5])
    inbox.put(0, 1, [0.9])
    inbox.put(2, 0, None)
    assert inbox.find_pending_sites(1, [0, 1, 2]) == {1}
    assert inbox.take(1, [0, 1, 2]) == {0: {"accuracy": 0.5}}
    assert inbox.find_pending_sites(2, [0, 1, 2]) == {0}
    inbox.put(1, 1, [0.7])
    assert inbox.find_pending_sites(2, [0, 1, 2]) == {0, 1}
    assert inbox.take(2, [0, 1, 2]) == {}


def test_the_summary_weighs_sites_by_their_capped_test_samples():
    claims = [(220, 0.5), (190, 0.5), (30, 0.9), (30, 0.9), (30, 0.9)]
    sites = {node: {"samples": samples, "accuracy": accuracy} for node, (samples, accuracy) in enumerate(claims)}
    assert summarize_sites(sites, 1) == {"accuracy": pytest.approx((410 * 0.5 + 90 * 0.9) / 500)}
    sites[4] = {"samples": 1e12, "accuracy": 1.0}
    assert summarize_sites(sites, 1) == {"accuracy": pytest.approx((410 * 0.5 + 280 * 0.9) / 690)}


def test_f_sites_decide_neither_the_summary_nor_the_best_round():
    rng = random.Random(0)
    for _ in range(500):
        f = rng.randint(0, 3)
        honest = {node: rng.random() for node in range(rng.randint(f + 1, 7))}
        sign = rng.choice([-1, 1])
        best = {node: {"auc": value} for node, value in honest.items()}
        now = {node: {"auc": value + sign * rng.uniform(1e-4, 0.01)} for node, value in honest.items()}
        for node in range(10, 10 + f):
            best[node], now[node] = {"auc": float(sign > 0)}, {"auc": float(sign < 0)}
        assert min(honest.values()) <= summarize_sites(best, f)["auc"] <= max(honest.values())
        assert sign * compute_robust_gain(now, best, "auc", f) > 0
    two = {0: {"loss": 1.0}, 1: {"loss": 0.0}}
    assert (summarize_sites(two, 1), compute_robust_gain(two, two, "loss", 1)) == ({}, None)
    assert compute_robust_gain({0: {"loss": 0.5}}, two, "loss", 0) == 0.5


def load_honest_site():
    return X[:300], Y[:300], X[300:], Y[300:]


def load_site_with_swapped_labels():
    return X[:300], 1 - Y[:300], X[360:], 1 - Y[360:]


def load_empty_site():
    return X[:0], Y[:0], X[:0], Y[:0]


@pytest.mark.slow
def test_a_server_without_test_data_has_the_metrics_of_its_sites():
    port, names = free_port(), ["north", "south", "east", "swapped", "private"]

    def deploy_with_loader(function, **more):
        data = {"name": f"{__name__}:{function.__name__}", "partition": "own", "classes": 2}
        addresses = {"addresses": {node: {"name": name} for node, name in enumerate(names)}}
        federation = {"rounds": 12, "quorum": 5, "deadline": 60.0, "exchange": "updates"}
        settings = make_star_settings(
            port, 5, data=data, nodes=addresses, federation=federation, metrics={"every": 5, **more}
        )
        return make_deployment_from_settings(settings | {"aggregation": {"f": 1}})

    lines, warnings = [], []
    server = Server(deploy_with_loader(load_empty_site), SERVER, say=lines.append, warn=warnings.append)
    sites = [
        *[deploy_with_loader(load_honest_site)] * 3,
        deploy_with_loader(load_site_with_swapped_labels),
        deploy_with_loader(load_honest_site, sites=False),
    ]

    async def run_nodes():
        async with asyncio.timeout(300):
            return await asyncio.gather(server.run(), *(Worker(site, node).run() for node, site in enumerate(sites)))

    outcome, north, *_, swapped, _ = asyncio.run(run_nodes())
    assert [report.round + 1 for report in server.history if report.sites] == [5, 10, 12]
    assert max(report.seconds for report in server.history) < 60
    last = server.history[-1]
    assert last.sites == {
        **{node: {"samples": 100, **north.metrics} for node in range(3)},
        3: {"samples": 40, **swapped.metrics},
    }
    assert outcome.metrics == last.metrics
    for name, value in north.metrics.items():
        assert last.metrics[name] == pytest.approx((300 * value + 40 * swapped.metrics[name]) / 340)
        assert last.metrics[f"robust/{name}"] == value
    assert len([line for line in warnings if "Far from the others: swapped reports" in line]) == 1
    assert swapped.metrics["accuracy"] < 0.1 < 0.9 < north.metrics["accuracy"]
    assert "over 4 sites" in last.line()
    assert any(line.startswith("site swapped reports: samples 40, accuracy 0") for line in lines)
    assert "site private reports no metrics" in lines
    assert [line.split(": ")[1] for line in warnings if "is suspect" in line or "weight" in line] == [
        "swapped is suspect"
    ]


def test_a_run_shows_each_site_by_name_in_its_summary_and_page(tmp_path):
    (tmp_path / "run.toml").write_text(
        "aggregation.f = 0\n"
        "federation.rounds = 2\nnodes.count = 3\nnodes.addresses.1.name = '<b>south'\ndata.own_test = 0.25\n"
        f"data.name = '{__name__}:load_honest_site'\nmetrics.file = '{tmp_path / 'rounds.jsonl'}'"
    )
    sites = json.loads(CliRunner().invoke(group, ["run", str(tmp_path / "run.toml"), "--json"]).stdout)["sites"]
    assert list(sites) == ["node-0", "<b>south", "node-2"]
    assert (sites["<b>south"]["samples"], sites["<b>south"]["weight"]) == (25, pytest.approx(1 / 3))
    assert "\n<b>south  25 " in CliRunner().invoke(group, ["run", str(tmp_path / "run.toml")]).stdout
    page = render_run_page(tmp_path / "rounds.jsonl")
    assert "<th>&lt;b&gt;south</th>" in page
    assert "<b>south" not in page


def test_check_names_the_attacks_of_byzantine_nodes_alone(tmp_path):
    (tmp_path / "run.toml").write_text("nodes.count = 5\nattack.name = {0 = 'ipm', 1 = 'ipm', 4 = 'alie'}")

    def invoke_run_check(byzantine):
        arguments = ["run", str(tmp_path / "run.toml"), "--check", "--set", f"nodes.byzantine={byzantine}"]
        return CliRunner().invoke(group, arguments).stdout

    assert "5 nodes, 2 Byzantine (node 3: sign_flip, node 4: alie);" in invoke_run_check(2)
    assert "5 nodes, 0 Byzantine;" in invoke_run_check(0)


def test_new_columns_follow_the_old_ones_and_a_resumed_table_keeps_its_own(tmp_path):
    path, empty = tmp_path / "rounds.csv", RoundReport(0, 1.0, (0,), time="noon")
    measured = replace(empty, round=1, metrics={"loss": 2.0, 'recall/a,"b': 0.5}, sites={0: {"auc": 1}}, names={0: "n"})

    def write_reports(done, *reports):
        with closing(RoundFile(path, done=done, extend=True)) as file:
            for report in reports:
                file(report)
        return list(csv.reader(path.read_text().splitlines()))

    write_reports(0, empty)
    rows = write_reports(1, measured)
    assert [row[6:] for row in rows] == [
        ["accuracy", "loss", "time", 'recall/a,"b', "site/n/auc"],
        ["", "", "noon", "", ""],
        ["", "2.0", "noon", "0.5", "1"],
    ]
    assert write_reports(2, replace(measured, round=2, metrics={"loss": 1.0, "new": 1.0}))[:3] == rows
    assert [file.name for file in tmp_path.iterdir()] == ["rounds.csv"]


@pytest.mark.parametrize("topology", ["star", "complete"])
@pytest.mark.parametrize("f", [None, 0])
def test_a_federation_reports_the_mean_over_own_test_sets(topology, f):
    """The model is wrong for all samples of two sites, which the median site does not show."""
    x, y = torch.from_numpy(X), torch.from_numpy(Y)
    torch.manual_seed(0)
    nodes = []
    for site, count in enumerate([40, 40, 40, 30, 30]):
        labels = y[:count] if site < 3 else 1 - y[:count]
        nodes.append(LearnerNode(torch.nn.Linear(4, 2), (x, y), lr=1.0, test=(x[:count], labels), seed=site))
    history = Federation(nodes, topology, f=f, begin="copy").train(rounds=10)
    assert history[-1].metrics["accuracy"] == pytest.approx(120 / 180, abs=0.04)
