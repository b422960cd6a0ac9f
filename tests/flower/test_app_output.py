"""An app's author can find a client and read a score, and the reports cost a run nothing."""

import json
import logging

import numpy as np
import pytest
from flwr.app import ArrayRecord, ConfigRecord, MetricRecord
from flwr.common import FitRes, GetParametersRes, ndarrays_to_parameters
from flwr.server import Server
from flwr.server import strategy as older
from flwr.serverapp.strategy import FedAvg

import byzflow
from byzflow.pages.run_page import render_run_page
from byzflow.verdicts.files import RunFile
from byzflow_flower import LocalGrid, Robust, RoundAudit, legacy
from tests.flower.audit_files import read_audits
from tests.flower.federation import (
    make_client,
    make_grid,
    make_initial_model,
    make_reply,
    run_strategy,
)
from tests.flower.logs import list_warnings
from tests.flower.older_api import OK, START, StubClientProxy, make_client_manager, run_fit_rounds


@pytest.mark.parametrize("factor", [-9, np.nan])
@pytest.mark.parametrize(
    ("report", "claim"),
    [
        (lambda node: {"partition-id": node - 1, "device": "cpu"}, "partition-id=1"),
        (lambda node: {"site": f"<i>\x1b\n{node}"}, r"site='<i>\x1b\n2'"),
        (lambda node: {"name": "resnet", "id": 10**400 + node}, "12 examples"),
        (lambda node: {"cid": max(node, 2)}, "cid=2, like 1 more"),
    ],
)
def test_an_entry_has_what_its_client_reports(report, claim, factor, tmp_path):
    def answer(message, arrays, _):
        node = message.metadata.dst_node_id
        arrays = {name: values * (factor if node == 2 else 1) for name, values in arrays.items()}
        reply = make_reply(message, arrays, {"num-examples": 10 + node})
        reply.content["about"] = ConfigRecord(report(node))
        return reply

    file = tmp_path / "audit.jsonl"
    strategy = Robust(FedAvg(fraction_evaluate=0.0), audit_file=file)
    run_strategy(strategy, LocalGrid(dict.fromkeys(range(1, 5), make_client(answer))))
    assert f"node 2 (self-reported: {claim}): " in str(byzflow.make_verdict(file))
    assert "<i>" not in render_run_page(file)


def test_the_summary_does_not_say_that_examples_weigh_the_updates(caplog):
    caplog.set_level(logging.INFO, "flwr")
    run_strategy(Robust(FedAvg()), LocalGrid(dict.fromkeys(range(3), make_client())), 1)
    assert "Robust aggregation" in caplog.text
    assert "Weighted by" not in caplog.text


def test_an_older_subclass_that_saves_gets_no_warning(caplog):
    class Saving(older.FedAvg):
        def aggregate_fit(self, server_round, results, failures):
            assert {type(result) for _, result in results} == {FitRes}
            self.latest = super().aggregate_fit(server_round, results, failures)
            return self.latest

    run_fit_rounds(legacy.Robust(Saving()), 2)
    assert not any("Saving.aggregate_fit" in line for line in list_warnings(caplog))


@pytest.mark.parametrize("has_own_sample", [False, True])
def test_the_first_model_respects_the_apps_manager_timeout_and_minimum(has_own_sample, node_wait_clock):
    timeouts = []
    manager = make_client_manager(["0"])

    def get_parameters(ins, timeout, group_id):
        timeouts.append(timeout)
        return GetParametersRes(OK, ndarrays_to_parameters(START))

    def connect_client(seconds):
        node_wait_clock.now += seconds
        manager.register(StubClientProxy(str(len(manager) % 5)))
        for client in manager.all().values():
            client.get_parameters = get_parameters

    node_wait_clock.sleep = connect_client
    connect_client(0)
    if has_own_sample:
        manager.sample = lambda count: list(manager.all().values())
    Server(client_manager=manager, strategy=legacy.Robust(older.FedAvg(min_available_clients=5))).fit(0, timeout=7)
    assert timeouts == [7] * (1 if has_own_sample else 5)


def test_the_last_round_is_in_the_file_before_the_final_evaluation(tmp_path):
    file = tmp_path / "audit.jsonl"

    def count_lines(round, model):
        return MetricRecord({"lines": file.read_text().count("\n")})

    Robust(FedAvg(), audit_file=file).start(make_grid(3), make_initial_model(), 2, evaluate_fn=count_lines)
    _, _, training, evaluation = map(json.loads, file.read_text().splitlines())
    assert (training["basis"]["final_metrics"], evaluation["step"]) == ({"lines": 4}, "evaluate")


def test_readers_can_follow_the_open_audit_through_two_runs(tmp_path):
    file = tmp_path / "audit.jsonl"
    file.touch()
    watched = RunFile(file)
    lines = []

    def read_new_lines(round, model):
        lines.extend(map(json.loads, reader))
        watched.read_new()
        return MetricRecord({f"class {label}": round / 3 for label in range(12)})

    with file.open() as reader:
        for _ in range(2):
            Robust(FedAvg(), audit_file=file).start(make_grid(3), make_initial_model(), 1, evaluate_fn=read_new_lines)
    assert [line["step"] for line in lines] == ["train", "evaluate"] * 2
    assert watched.read_new()
    assert watched.rounds[-1].basis["final_metrics"]["class 11"] == 1 / 3


def test_final_metrics_may_exceed_the_spare_bytes(tmp_path):
    file = tmp_path / "audit.jsonl"
    metrics = [None, MetricRecord({"é" * length: 1 / 3 for length in range(40, 50)})]
    Robust(FedAvg(), audit_file=file).start(make_grid(3), make_initial_model(), 1, evaluate_fn=lambda t, _: metrics[t])
    training, _ = map(json.loads, file.read_text().splitlines())
    assert training["basis"]["final_metrics"] == dict(metrics[1])


@pytest.mark.parametrize("letter", ["e", "é"], ids=["in place", "beyond the spare bytes"])
def test_a_rewrite_that_stops_midway_costs_at_most_its_round(tmp_path, letter):
    file = tmp_path / "audit.jsonl"
    versions = []

    def evaluate(round, model):
        versions.append(file.read_bytes())
        return MetricRecord({letter * length: 1 / 3 for length in range(40, 50)} if round == 2 else {})

    Robust(FedAvg(), audit_file=file).start(make_grid(3), make_initial_model(), 2, evaluate_fn=evaluate)
    old, new = versions[-1], file.read_bytes()
    start = new.index(b"final_metrics")
    for end in (start, start + 20) if letter == "e" else (start, len(old) - 400, len(old) - 100, len(old) - 5):
        file.write_bytes(new[:end] + old[end:])
        with pytest.warns(UserWarning, match="is skipped"):
            assert byzflow.make_verdict(file).last_round >= 1
        with pytest.warns(UserWarning, match="is skipped"):
            assert [audit.step for audit in read_audits(file)[:2]] == ["train", "evaluate"]


@pytest.mark.parametrize("prefix", ["", "renamed."])
def test_the_final_loss_gets_the_sent_arrays_and_ends_no_run(prefix):
    class Extending(FedAvg):
        def aggregate_train(self, server_round, replies):
            arrays, metrics = super().aggregate_train(server_round, replies)
            own = {prefix + name: array for name, array in arrays.items()}
            return ArrayRecord(own | {"body": arrays["layer.bias"]}), metrics

    def compute_loss(model):
        _, bias = model.to_numpy_ndarrays()
        return np.square(bias + 1).mean()

    strategy = Robust(Extending(fraction_evaluate=0.0), server_loss=compute_loss, strategy_metrics="median")
    assert "body" in run_strategy(strategy, make_grid(3), 1).arrays
    assert ("next_loss" in strategy.audit[-1].basis) == (not prefix)


def test_a_shortened_line_is_not_read_alone_in_silence():
    with pytest.warns(UserWarning, match="shortened"):
        RoundAudit.of_dict(RoundAudit(1, "mean", {}).as_dict() | {"removed": {}})
