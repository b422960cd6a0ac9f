"""The log, the verdict and the page describe the model that a run returns, and give the true cause of a problem."""

import json
import logging
import re
from dataclasses import dataclass

import numpy as np
import pytest
import torch
from click.testing import CliRunner
from flwr.app import Array, ArrayRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAvg, FedAvgM

import byzflow
from byzflow.cli import group
from byzflow.pages.run_page import render_run_page
from byzflow.verdicts.rounds import Round
from byzflow.verdicts.verdict import judge_rounds, needs_attention
from byzflow_flower import GossipStrategy, LocalGrid, Rejection, Robust, gossip_client
from byzflow_flower.gossip.round_audit import GossipRound, judge_gossip_round

START = {"kernel": np.zeros(30), "bias": np.zeros(10)}


def make_record(arrays):
    return ArrayRecord({name: Array(values) for name, values in arrays.items()})


def make_grid(change=lambda node, round, sent, trained: trained, examples=lambda node: 10, mixes=False):
    """Return five clients that move the model towards 1. `change` returns the arrays of a reply."""
    app = ClientApp()

    @app.train()
    def train(message, context):
        node, round = context.node_id, message.content["config"]["server-round"]
        random = np.random.default_rng([node, round])
        sent = {name: array.numpy() for name, array in message.content["arrays"].items()}
        trained = {name: x + 0.2 * (random.normal(1, 0.1, x.shape) - x) for name, x in sent.items()}
        metrics = MetricRecord({"num-examples": examples(node)})
        content = {"arrays": make_record(change(node, round, sent, trained)), "metrics": metrics}
        return Message(RecordDict(content), reply_to=message)

    if mixes:
        gossip_client(app, "auto", f=1)
    return LocalGrid(dict.fromkeys(range(1, 6), app))


def compute_loss(model):
    return float(np.square(model["kernel"].numpy() - 1).mean())


def list_warnings(caplog):
    return [record.getMessage() for record in caplog.records if record.levelno == logging.WARNING]


@pytest.mark.parametrize("kind", [FedAvg, FedAvgM])
def test_the_verdict_and_the_page_include_the_returned_model(kind, tmp_path):
    file = tmp_path / "audit.jsonl"
    options = {"server_momentum": 0.5} if kind is FedAvgM else {}
    robust = Robust(kind(fraction_evaluate=0.0, **options), server_loss=compute_loss, audit_file=file)
    result = robust.start(
        make_grid(), make_record(START), 3, evaluate_fn=lambda _, model: MetricRecord({"loss": compute_loss(model)})
    )
    final = compute_loss(result.arrays)
    for source in (robust, file):
        assert f"{final:.3g} at its best, and {final:.3g} at the end" in byzflow.make_verdict(source).checks
    assert f"server: {final:.4g} after round 3" in render_run_page(file)
    assert [json.loads(line)["round"] for line in file.read_text().splitlines()] == [1, 2, 3]


def test_a_failed_last_evaluation_loses_no_line(tmp_path):
    def evaluate(round, model):
        return MetricRecord({"loss": 1 / (2 - round)})

    robust = Robust(FedAvg(fraction_evaluate=0.0), "auto", f=1, audit_file=tmp_path / "audit.jsonl")
    with pytest.raises(ZeroDivisionError):
        robust.start(make_grid(), make_record(START), 2, evaluate_fn=evaluate)
    assert byzflow.make_verdict(tmp_path / "audit.jsonl").last_round == 2
    assert "server: 1 after round 1" in render_run_page(tmp_path / "audit.jsonl")


def test_an_own_loop_reports_a_loss_that_rises_in_its_last_round():
    error = np.ones(30)
    server = byzflow.RobustServer("auto", 1, server_loss=lambda step: np.square(error + step).mean())
    for factor in (-0.1, -0.1, 5):
        error += server.aggregate(
            dict(enumerate(np.random.default_rng(0).normal(factor, 0.01, (5, 30)))), start=0
        ).value
    verdict = byzflow.make_verdict(server)
    assert f"{np.square(error).mean():.3g} at the end" in verdict.checks
    assert "risen" in verdict.training["protection"]


def rename_arrays(node, round, sent, trained):
    return {f"_orig_mod.{name}": values for name, values in trained.items()} if node == 1 else trained


@pytest.mark.parametrize(
    ("fault", "reason"),
    [({"change": rename_arrays}, "_orig_mod"), ({"examples": lambda node: node - 1}, "no examples")],
)
def test_a_site_that_replies_is_not_called_missing(fault, reason, caplog):
    robust = Robust(FedAvg(fraction_evaluate=0.0), server_loss=compute_loss)
    robust.start(make_grid(**fault), make_record(START), 1)
    assert ("rejection" in byzflow.make_verdict(robust).advice) == ("change" in fault)
    (warning,) = [line for line in list_warnings(caplog) if "no change" in line]
    assert re.search(rf"node 1 \(.*{reason}", warning)
    assert not re.search("(?i)missing participants|missing:|exclude_nodes", warning)


@pytest.mark.parametrize("rejected", [{}, {"Graz": np.full(3, np.nan)}])
def test_an_own_loop_advises_by_the_cause_of_each_absence(rejected, caplog):
    updates = {"Leeds": np.ones(3), "Lyon": np.ones(3), "Graz": None} | rejected
    byzflow.RobustServer(f=1).aggregate(updates, start=0)
    (warning,) = [line for line in list_warnings(caplog) if "no change" in line]
    assert ("Graz (" in warning) == bool(rejected)
    assert ("back" in warning) == (not rejected)


@pytest.mark.sweep(quick=2)
@pytest.mark.parametrize("options", [{"server_loss": compute_loss}, {"aggregator": "auto", "f": 1}])
@pytest.mark.parametrize("sites", [[], [2], [2, 3, 4]])
def test_a_site_that_stops_sending_an_array_is_named_once(options, sites, caplog):
    def drop_kernel(node, round, sent, trained):
        return {"bias": trained["bias"]} if node in sites and round > 1 else trained

    robust = Robust(FedAvg(fraction_evaluate=0.0), **options)
    robust.start(make_grid(drop_kernel), make_record(START), 4)
    assert re.findall(r"round 2: node (\d): .*kernel", caplog.text) == list(map(str, sites))
    assert not re.search(r"round [34]: node \d: .*kernel", caplog.text)
    assert ("kernel" in str(byzflow.make_verdict(robust))) == bool(sites)


def test_an_array_that_the_others_change_slowly_is_not_called_unlearned(caplog):
    server = byzflow.RobustServer(f=1)
    rates = [1, 0.005, 0.005, 0.005, 0.005]
    for rows in 1 + np.random.default_rng(0).normal(size=(4, 5, 40)):
        server.aggregate({k: {"backbone": rates[k] * row, "head": row} for k, row in enumerate(rows)}, start=0)
    (warning,) = [line for line in list_warnings(caplog) if "backbone" in line]
    assert re.search("node 0 .*far more", warning)
    assert not re.search("not learn|trust", warning)


@pytest.mark.parametrize(("named", "is_shared"), [("ab", False), ("abc", True)])
def test_a_verdict_begins_with_shared_causes_if_most_stand_out(named, is_shared):
    verdict = judge_rounds([Round(3, "abcde", suspects={}, unusual=dict.fromkeys(named, "odd"))])
    assert ("load the received model" in verdict.lines()[0]) == is_shared
    assert ("shared causes" in verdict.advice) == needs_attention(verdict) == is_shared


def test_an_entry_says_how_many_rounds_recorded_a_weight():
    weights = {"a": 0, "b": 1, "c": 1}
    rounds = [Round(k, "abc", {} if k % 3 else weights, suspects={"a": "far"}) for k in range(1, 13)]
    assert re.search(r"not used in 4 of the 4 rounds .*12", judge_rounds(rounds).entries[0].updates)


def test_audit_points_to_report_for_the_file_of_another_server(tmp_path):
    file = tmp_path / "rounds.jsonl"
    byzflow.RobustServer(f=1, audit_file=file).aggregate(dict(enumerate(np.eye(3))), start=0)
    result = CliRunner().invoke(group, ["audit", str(file)])
    assert result.exit_code == 2
    assert "byzflow report" in result.stderr


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("factor", [1, -6])
def test_flowers_gossip_logs_each_change_once_and_ends_with_a_verdict(factor, caplog):
    def scale_step(node, round, sent, trained):
        return {name: x + (factor if node == 1 else 1) * (trained[name] - x) for name, x in sent.items()}

    strategy = GossipStrategy("complete", nodes=5)
    strategy.start(make_grid(scale_step, mixes=True), make_record(START), num_rounds=8)
    verdict = byzflow.make_verdict(strategy)
    assert verdict.suspects == ([] if factor == 1 else ["node 1"])
    assert caplog.text.count("node 1 is suspect") == len(verdict.suspects)
    assert caplog.text.count("excluded") <= 3
    assert caplog.messages[-len(verdict.lines()) :] == verdict.lines()


@pytest.mark.parametrize(("victims", "unusual"), [([2], ["node 2"]), ([2, 3, 4, 5], [])])
def test_one_lying_peer_makes_no_suspect(victims, unusual):
    neighbours = {node: [other for other in range(1, 6) if other != node] for node in range(1, 6)}
    audit = GossipRound(1, (), {1: [Rejection(node, "excluded") for node in victims]}, {}, 0.0)
    round = judge_gossip_round(audit, neighbours, {1: victims})
    assert (round.suspects, list(round.unusual)) == ({}, unusual)


@dataclass(frozen=True)
class Near(byzflow.Mixing):
    name = "near"
    shift_invariant = True
    is_far = byzflow.sender_state()

    def weights(self, gram, state):
        distances = gram.squared_distances.median(dim=1).values
        state.is_far = distances > 10 * distances.median()
        return (~state.is_far).double() / (~state.is_far).sum()

    def explain_exclusion(self, state):
        return "it is far" if state.is_far else None


def test_each_native_peer_names_itself_when_a_plugin_excludes_a_neighbour(caplog):
    caplog.set_level(logging.INFO, "byzflow")
    torch.manual_seed(0)
    nodes = [byzflow.LearnerNode(torch.nn.Linear(8, 2), (x, (x[:, 0] > 0).long())) for x in torch.randn(4, 64, 8)]
    byzflow.Federation([*nodes, byzflow.AttackNode("sign_flip(scale=50)")], "complete", Near(), begin="copy").train(2)
    lines = [line for line in caplog.messages if "node 4 is excluded" in line]
    assert len(lines) == len(set(lines)) >= 4
    assert not [line for line in list_warnings(caplog) if "excluded" in line]
