"""Clients that compute the validation loss."""

import copy
import math
import pickle
import random
import re
from collections import Counter
from dataclasses import replace

import numpy as np
import pytest
from flwr.app import ConfigRecord, Message, MetricRecord, RecordDict
from flwr.server.strategy import FedAvg as OlderFedAvg
from flwr.serverapp.strategy import DifferentialPrivacyServerSideFixedClipping, FedAvg

import byzflow
from benchmarks.accuracy.sending_grid import SendingGrid
from byzflow.errors import ArgumentError, FederationError, SpecError
from byzflow_flower import ClientLoss, Robust, legacy, mods
from byzflow_flower.robust.waits import waiting
from tests.flower.federation import (
    begin_round,
    make_client,
    make_initial_model,
    measure_target_distance,
    run_strategy,
    to_numpy,
)

pytestmark = pytest.mark.medium

VALIDATORS = (5, 6)


def compute_mean_validator_loss(model, nodes=VALIDATORS):
    """Each node has another scale, so that losses of different nodes cannot be compared."""
    return sum(measure_target_distance(model) * node for node in nodes) / len(nodes)


class AttackedValidatorGrid(SendingGrid):
    """Node 1 attacks. `fail(node, round, call)` returns how a validation fails, or nothing."""

    def __init__(self, fail=lambda *_: None):
        apps = dict.fromkeys(range(1, 8), make_client(evaluate=self.report_validation_loss))
        super().__init__(apps | {1: make_client(evaluate=self.report_validation_loss, mods=[mods.sign_flip])})
        self.fail, self.configs, self.calls, self.timeouts = fail, [], Counter(), []

    def report_validation_loss(self, message, metrics):
        node, config = message.metadata.dst_node_id, message.content["config"]
        metrics["eval_loss"] = compute_mean_validator_loss(message.content["arrays"], [node])
        if config.get("robust-validation"):
            self.configs.append(dict(config))
            key = node, config["server-round"]
            self.calls[key] += 1
            failure = self.fail(*key, self.calls[key])
            if failure == "error":
                raise RuntimeError("out of memory")
            if failure == "nan" or metrics["eval_loss"] > 100:
                metrics["eval_loss"] = math.nan
            if failure == "late":
                return Message(RecordDict(), reply_to=message)
        return Message(RecordDict({"metrics": MetricRecord(metrics)}), reply_to=message)

    def send_and_receive(self, messages, *, timeout=None):
        replies = super().send_and_receive(messages)
        in_time = [reply for reply in replies if reply.has_error() or reply.content]
        if len(in_time) < len(replies):
            self.timeouts.append(timeout)
        return in_time


def make_robust_with_client_loss(loss=None, strategy=None, **options):
    return Robust(strategy or FedAvg(), "auto", f=1, server_loss=loss or ClientLoss(VALIDATORS), **options)


def assert_same_result(result, expected):
    np.testing.assert_equal(to_numpy(result.arrays), to_numpy(expected.arrays))
    assert result.evaluate_metrics_clientapp == expected.evaluate_metrics_clientapp


def test_validators_give_the_run_of_the_same_loss_at_the_server(caplog):
    results = []
    for loss in compute_mean_validator_loss, None:
        random.seed(0)
        strategy, sites = make_robust_with_client_loss(loss, FedAvg(fraction_evaluate=0.5)), AttackedValidatorGrid()
        results.append(run_strategy(strategy, sites, 6))
    assert_same_result(*results)
    assert byzflow.make_verdict(strategy).suspects == ["node 1"]
    assert {node for node, _ in sites.calls} == {*VALIDATORS}
    assert sites.calls[5, 6] <= 7 + 1 + 4
    assert "ClientLoss failed" not in caplog.text  # NaN for a damaged model is no failure
    assert run_strategy(pickle.loads(pickle.dumps(strategy)), AttackedValidatorGrid(), 1).arrays


def test_messages_have_the_config_of_the_strategy_which_notices_nothing():
    class RoundRecordingFedAvg(FedAvg):
        def configure_evaluate(self, server_round, arrays, config, grid):
            self.rounds.append(server_round)
            config["split"] = "val"
            return super().configure_evaluate(server_round, arrays, config, grid)

    inner, sites, config = (
        RoundRecordingFedAvg(fraction_evaluate=0.0),
        AttackedValidatorGrid(),
        ConfigRecord({"batch": 8}),
    )
    inner.rounds = []
    make_robust_with_client_loss(strategy=inner).start(sites, make_initial_model(), 2, evaluate_config=config)
    assert sites.configs[0] == {"batch": 8, "split": "val", "server-round": 1, "robust-validation": True}
    assert inner.rounds == [1, 2]
    assert "robust-validation" not in config


@pytest.mark.sweep(quick=0, ci=3)
@pytest.mark.parametrize("failure", ["error", "nan", "late"])
@pytest.mark.parametrize("first_call", [1, 5])
def test_a_validator_that_fails_is_left_out_of_the_whole_round(failure, first_call, caplog):
    sites = AttackedValidatorGrid(
        lambda node, round, call: node == 6 and round in (2, 3) and call >= first_call and failure
    )
    local = make_robust_with_client_loss(
        lambda model: compute_mean_validator_loss(model, [5] if len(local.audit) in (1, 2) else VALIDATORS)
    )
    strategy = make_robust_with_client_loss(ClientLoss(VALIDATORS, timeout=77))
    assert_same_result(run_strategy(strategy, sites, 4), run_strategy(local, AttackedValidatorGrid(), 4))
    assert [replace(audit, validation="") for audit in strategy.audit] == local.audit
    assert re.search(r"2 of 4 rounds.*no loss.*node 6,", str(byzflow.make_verdict(strategy)))
    assert sites.timeouts == ([77, 77] if failure == "late" else [])
    assert caplog.text.count("ClientLoss failed") == 1


@pytest.mark.sweep(quick=0, ci=1)
@pytest.mark.parametrize("failure", ["error", "nan", "late"])
def test_without_any_validator_the_run_is_that_without_validation(failure, caplog):
    strategy, plain = make_robust_with_client_loss(), Robust(FedAvg(), "auto", f=1)
    assert_same_result(
        run_strategy(strategy, AttackedValidatorGrid(lambda *_: failure), 6),
        run_strategy(plain, AttackedValidatorGrid(), 6),
    )
    verdict = byzflow.make_verdict(strategy)
    assert verdict.findings == byzflow.make_verdict(plain).findings != ()
    assert re.search(r"6 of 6\b.*ClientLoss\D*node 5, node 6\b", verdict.training["validation"])
    assert caplog.text.count("ClientLoss failed") == 1


def test_a_round_without_validators_keeps_the_evidence():
    strategy = make_robust_with_client_loss()
    run_strategy(strategy, AttackedValidatorGrid(lambda node, round, call: round == 4 and call > 3 and "late"), 5)
    before, during, after = (audit.exclusions[1] for audit in strategy.audit[2:])
    assert before == during
    assert "validation loss" in after
    assert strategy.state["harmful_rounds"][1] == 4


def test_a_score_is_noticed_also_while_one_validator_is_down():
    strategy = make_robust_with_client_loss(ClientLoss(VALIDATORS, "accuracy"))
    run_strategy(strategy, AttackedValidatorGrid(lambda node, *_: node == 6 and "late"))
    assert re.search(r"not behave.*loss", byzflow.make_verdict(strategy).training["validation"])


def test_validators_that_draw_new_samples_are_reported(caplog):
    class NoisyLossGrid(AttackedValidatorGrid):
        def report_validation_loss(self, message, metrics):
            reply = super().report_validation_loss(message, metrics)
            reply.content["metrics"]["eval_loss"] *= generator.normal(1, 0.05)
            return reply

    generator = np.random.default_rng(0)
    run_strategy(make_robust_with_client_loss(), AttackedValidatorGrid())
    assert "the same model" not in caplog.text
    run_strategy(make_robust_with_client_loss(), NoisyLossGrid())
    assert "the same model" in caplog.text


def test_a_resumed_run_is_the_same(tmp_path):
    run_strategy(make_robust_with_client_loss(checkpoint=tmp_path), AttackedValidatorGrid(), 2)
    assert_same_result(
        run_strategy(make_robust_with_client_loss(checkpoint=tmp_path), AttackedValidatorGrid(), 5),
        run_strategy(make_robust_with_client_loss(), AttackedValidatorGrid(), 5),
    )


def test_round_1_waits_for_the_validators(monkeypatch):
    class LateValidatorGrid(AttackedValidatorGrid):
        def get_node_ids(self):
            return [node for node in range(1, 8) if node != 6 or len(pauses) > 2]

    pauses, sites = [], LateValidatorGrid()
    monkeypatch.setattr(waiting.time, "sleep", pauses.append)
    run_strategy(make_robust_with_client_loss(), sites, 1)
    assert sites.calls[6, 1] == sites.calls[5, 1] > 7


def test_the_run_config_names_the_validators():
    config = {"aggregator": "auto", "f": 1, "robust-client-loss-nodes": "5, 6", "robust-client-loss-metric": ""}
    assert_same_result(
        run_strategy(Robust.from_run_config(FedAvg(), config), AttackedValidatorGrid()),
        run_strategy(make_robust_with_client_loss(), AttackedValidatorGrid()),
    )


def wrap_with_server_noise(strategy):
    return DifferentialPrivacyServerSideFixedClipping(strategy, 1.0, 1.0, 7)


@pytest.mark.parametrize(
    ("make_strategy", "error", "text"),
    [
        (
            lambda: make_robust_with_client_loss(ClientLoss([5], "loss")),
            FederationError,
            "'loss'.* num-examples, accuracy, eval_loss",
        ),
        (lambda: make_robust_with_client_loss(ClientLoss([5, 99])), FederationError, "node 99"),
        (lambda: make_robust_with_client_loss(exclude_nodes=[5]), SpecError, "node 5 .* exclude_nodes"),
        (
            lambda: make_robust_with_client_loss(strategy=wrap_with_server_noise(FedAvg())),
            SpecError,
            "ClientLoss .* privacy",
        ),
        (lambda: wrap_with_server_noise(make_robust_with_client_loss()), SpecError, "privacy guarantee"),
        (lambda: Robust(FedAvg(), "loss_selection", server_loss=ClientLoss([5])), SpecError, "use 'auto'"),
        (lambda: legacy.Robust(OlderFedAvg(), "auto", f=1, server_loss=ClientLoss([5])), ArgumentError, "Message API"),
        (lambda: byzflow.RobustServer(f=1, server_loss=ClientLoss([5])), ArgumentError, "got ClientLoss"),
        (lambda: Robust.from_run_config(FedAvg(), {"robust-client-loss-metric": "loss"}), SpecError, "loss-nodes"),
        (lambda: ClientLoss([]), SpecError, "at least one"),
        (lambda: ClientLoss("5"), ArgumentError, "node ids"),
        (lambda: ClientLoss([5], timeout=math.inf), SpecError, "timeout"),
    ],
)
def test_a_mistake_is_an_error(make_strategy, error, text):
    with pytest.raises(error, match=text):
        run_strategy(make_strategy(), AttackedValidatorGrid())


@pytest.mark.parametrize("number", [1, 5])
def test_a_copy_within_a_round_ends_it_without_validators(number, caplog):
    strategy, grid = make_robust_with_client_loss(), AttackedValidatorGrid()
    if number > 1:
        strategy.start(grid, make_initial_model(), number - 1, evaluate_config=ConfigRecord({"batch": 7}))
    replies = begin_round(strategy, grid, number)
    for other in pickle.loads(pickle.dumps(strategy)), copy.deepcopy(strategy):
        caplog.clear()
        grid.configs.clear()
        arrays, _ = other.aggregate_train(number, copy.deepcopy(replies))
        assert arrays
        assert not grid.configs
        assert f"round {number}: a validator of ClientLoss failed" in caplog.text
        assert number == 1 or other.audit[-1].weights[1] == 0  # the attacker stays excluded
        other.aggregate_train(number + 1, begin_round(other, grid, number + 1))
        assert {config.get("batch") for config in grid.configs} == {7 if number > 1 else None}
