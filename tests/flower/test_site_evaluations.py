"""The clients' own evaluations in the audit, and rollback advice for suspects without weight."""

import json
from dataclasses import replace

import numpy as np
import pytest
from flwr.app import Message, MetricRecord, RecordDict
from flwr.serverapp.strategy import FedAvg

import byzflow
from byzflow.pages.run_page import render_run_page
from byzflow.verdicts.rounds import FLOWER, Round
from byzflow.verdicts.suspect_history import SuspectHistory
from byzflow.verdicts.verdict import judge_rounds
from byzflow_flower import Robust, mods
from tests.flower.audit_files import read_audits
from tests.flower.federation import make_client, make_grid, run_strategy, to_numpy


def make_site_reporting_evaluation(metrics, **options):
    def reply_with_metrics(message, _):
        return Message(RecordDict({"metrics": MetricRecord({"num-examples": 200} | metrics)}), reply_to=message)

    return make_client(evaluate=reply_with_metrics, **options)


def list_badly_served_sites(run):
    return [finding.participant for finding in byzflow.make_verdict(run).findings if finding.kind == "served badly"]


@pytest.mark.medium
def test_the_harmed_site_and_the_faulty_one_read_differently(tmp_path):
    file = tmp_path / "audit.jsonl"
    sites = dict.fromkeys(range(7), make_site_reporting_evaluation({"<b>acc": 0.9}))
    sites[0] = make_site_reporting_evaluation({"<b>acc": 0.91}, mods=[mods.sign_flip])
    expected = run_strategy(Robust(FedAvg(), "auto", f=1), make_grid(hostile=sites), 6)
    strategy = Robust(FedAvg(), "auto", f=1, audit_file=file, node_names={103: "Leeds"})
    result = run_strategy(strategy, make_grid(hostile=sites | {3: make_site_reporting_evaluation({"<b>acc": 0.25})}), 6)
    np.testing.assert_equal(to_numpy(result.arrays), to_numpy(expected.arrays))
    verdict = byzflow.make_verdict(strategy)
    assert ["(median 0.9)" in finding.evidence for finding in verdict.findings[:2]] == [False, True]
    assert list_badly_served_sites(strategy) == ["Leeds"]
    assert byzflow.make_verdict(file) == verdict
    assert read_audits(file)[-1] == strategy.evaluate_audit[-1]
    page = render_run_page(file)
    assert "<td>0.25 (6)</td><td>far from the others</td>" in page
    assert "<b>acc" not in page


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize(
    ("usual", "own", "is_reported"),
    [
        ({"accuracy": 95}, {"accuracy": 40}, True),
        ({"multi_class_accuracy": 0.9}, {"multi_class_accuracy": 0.2}, True),
        ({"accuracy_class_3": 0.9}, {"accuracy_class_3": 0.2}, False),
        ({"neg_log_loss": 0.2}, {"neg_log_loss": 9.0}, True),
        ({"eval_loss": 0.2}, {"eval_loss": 3.0}, True),
        ({"eval_loss": -2.0}, {"eval_loss": -1.9}, False),
        ({"dice_loss": 0.5}, {"dice_loss": 0.1}, False),
        ({"acc": 0.99, "loss": 0.01}, {"acc": 0.96, "loss": 0.4}, False),
        ({"acc": 0.5}, {"acc": 0.2, "num-examples": 25}, False),
        ({"acc": 0.47}, {"acc": 0.27}, False),
        ({"acc": 0.9, "f1": 0.9, "auc": 0.9}, {"acc": 0.9, "f1": 0.0, "auc": 0.3}, False),
        ({"dice": 0.9, "balanced_acc": 0.9, "auc": 0.9}, {"dice": 0.0, "balanced_acc": 0.5, "auc": 0.5}, False),
        ({"auc": 0.9}, {"auc": 0.1}, True),
        ({"f1": 0.9, "iou": 0.9, "dice": 0.9, "eval_loss": 0.2}, {"eval_loss": 3.0}, True),
        ({"seconds": 9.0}, {"seconds": 1.0}, False),
        ({"acc": 0.9, "loss": 1.0}, {"acc": float("nan"), "loss": [1.0], "x" * 9999: 1.7e308}, False),
    ],
)
def test_only_a_far_worse_result_is_reported(usual, own, is_reported, tmp_path):
    sites = dict.fromkeys(range(7), make_site_reporting_evaluation(usual)) | {3: make_site_reporting_evaluation(own)}
    run_strategy(Robust(FedAvg(), "auto", f=1, audit_file=tmp_path / "audit.jsonl"), make_grid(hostile=sites), 1)
    assert list_badly_served_sites(tmp_path / "audit.jsonl") == (["node 103"] if is_reported else [])


@pytest.mark.slow
@pytest.mark.parametrize("fraction", [1.0, 0.02])
def test_the_audit_of_1000_clients_less_than_doubles(fraction, tmp_path):
    file = tmp_path / "audit.jsonl"
    metrics = {f"accuracy of class {k}": 8 / 9 for k in range(20)} | {"accuracy": 8 / 9}
    sites = dict.fromkeys(range(1000), make_site_reporting_evaluation(metrics)) | {
        777: make_site_reporting_evaluation(metrics | {"accuracy": 0.1})
    }
    run_strategy(Robust(FedAvg(fraction_train=fraction), "auto", f=2, audit_file=file), make_grid(1000, sites), 2)
    lines = map(json.loads, file.read_text().splitlines())
    without = [{key: value for key, value in line.items() if "self_reported" not in key} for line in lines]
    assert file.stat().st_size < 2 * len(json.dumps(without))
    assert list_badly_served_sites(file) == ["node 877"]


@pytest.mark.parametrize(("first_weight", "clean_round"), [(1, 0), (2, 1), (4, 3), (7, 6), (None, 9)])
def test_rounds_before_the_first_weight_are_clean(first_weight, clean_round):
    rounds, stored = [], SuspectHistory()
    for number in range(1, 10):
        weights = {"node 1": 0.1 if number == first_weight else 0.0, "node 2": 0.9}
        suspects = {"node 1": "harm"} if number >= 4 else {}
        rounds.append(Round(number, list(weights), weights, suspects=suspects, server=FLOWER, kept_folder="run"))
        stored = SuspectHistory.from_json(stored.to_json())
        stored.add_round(rounds[-1])
    assert stored.suspects["1"].clean_round == clean_round
    advice = judge_rounds(rounds).training["recovery"]
    assert (f"--round {clean_round}" if first_weight else "no rollback") in advice
    assert "exclude_nodes=[1]" in advice
    assert "--round 0" in judge_rounds([replace(round, weights={}) for round in rounds]).training["recovery"]
