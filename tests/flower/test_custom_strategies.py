"""Custom strategies are unchanged inside `Robust` with the mean, and withstand an extreme client with f=1."""

import warnings
from dataclasses import replace

import numpy as np
import pytest
from flwr.app import MetricRecord
from flwr.common import FitIns, ndarrays_to_parameters, parameters_to_ndarrays
from flwr.server import strategy as older
from flwr.serverapp.strategy import FedAdam, FedAvg, FedAvgM, FedMedian, MultiKrum, QFedAvg

from byzflow_flower import Robust, legacy
from tests.flower import comparison
from tests.flower.comparison import (
    StrategyAndClients,
    compare_with_robust_mean,
    list_differences,
    measure_attacker_influence,
    run_app,
)
from tests.flower.custom_strategies import StepNormalizedFedAvg

pytestmark = pytest.mark.slow


class RateFromLossFedAvgM(FedAvgM):
    """Sets the server's learning rate from the trimmed loss of an evaluation, or without byzflow from the loss."""

    def aggregate_evaluate(self, server_round, replies):
        metrics = super().aggregate_evaluate(server_round, replies)
        self.server_learning_rate = float(metrics.get("robust-loss", metrics["loss"]))
        return metrics


class RateFromTextFedAvgM(FedAvgM):
    """Reads a number from the text, and a flag, of a ConfigRecord."""

    def aggregate_train(self, server_round, replies):
        replies = list(replies)
        self.server_learning_rate = max(float(reply.content["info"]["rate"]) for reply in replies)
        if any(reply.content["info"]["diverged"] for reply in replies):
            self.server_learning_rate = -10.0
        return super().aggregate_train(server_round, replies)


class OlderLossWeightedFedAvg(older.FedAvg):
    """Weighs each client by its loss."""

    def aggregate_fit(self, server_round, results, failures):
        for _, result in results:
            result.num_examples = result.metrics["train_loss"]
        return super().aggregate_fit(server_round, results, failures)


class OlderFedAvgWithHead(older.FedAvg):
    """Attaches a head to the model, as FedPer does. Clients return the body alone."""

    def configure_fit(self, server_round, parameters, client_manager):
        whole = ndarrays_to_parameters([*parameters_to_ndarrays(parameters), np.arange(2.0)])
        return [(client, FitIns(whole, {})) for client in client_manager.all().values()]


def make_fit_with_extra_metrics(**more):
    def fit_with_extra_metrics(arrays, config, client):
        trained, examples, metrics = comparison.fit_client(arrays, config, client)
        return trained, examples, metrics | more

    return fit_with_extra_metrics


def fit_with_running_statistics(arrays, config, client):
    (weight, bias, scale, offset, mean, variance), examples, metrics = comparison.fit_client(arrays, config, client)
    return [weight, bias, scale, offset, 0.5 * mean + 10 * client, 0.5 * variance + 40 + client], examples, metrics


def compute_pooled_accuracy(results):
    return {"accuracy": sum(metrics["correct"] for _, metrics in results) / sum(n for n, _ in results)}


def compute_pooled_accuracy_of_records(contents, key):
    return MetricRecord(
        compute_pooled_accuracy([(content["metrics"][key], content["metrics"]) for content in contents])
    )


KERAS_ARRAYS = [*comparison.make_initial_arrays(), *(np.full(3, value, np.float32) for value in (1, 0, 0, 1))]
OWN_STEP = {
    "steps": StrategyAndClients(StepNormalizedFedAvg),
    "loss of an evaluation": StrategyAndClients(lambda: RateFromLossFedAvgM(server_momentum=0.5)),
    "text and flags": StrategyAndClients(
        lambda: RateFromTextFedAvgM(server_momentum=0.5), make_fit_with_extra_metrics(rate="0.7", diverged=False)
    ),
    "older, weights by loss": StrategyAndClients(OlderLossWeightedFedAvg),
}
FLOWERS_OWN_STEP = {
    "FedMedian": StrategyAndClients(FedMedian),
    "MultiKrum": StrategyAndClients(lambda: MultiKrum(num_nodes_to_select=3)),
}
AVERAGES = {
    "FedAvg": StrategyAndClients(FedAvg),
    "FedAdam": StrategyAndClients(FedAdam),
    "metric function": StrategyAndClients(lambda: FedAvg(evaluate_metrics_aggr_fn=compute_pooled_accuracy_of_records)),
    "older": StrategyAndClients(lambda: older.FedAvg(evaluate_metrics_aggregation_fn=compute_pooled_accuracy)),
    "older, attached head": StrategyAndClients(
        OlderFedAvgWithHead, lambda arrays, config, client: comparison.fit_client(arrays[:2], config, client)
    ),
    "statistics in a list": StrategyAndClients(FedAvg, fit_with_running_statistics, arrays=KERAS_ARRAYS),
    "older, statistics in a list": StrategyAndClients(older.FedAvg, fit_with_running_statistics, arrays=KERAS_ARRAYS),
}
APPS = OWN_STEP | FLOWERS_OWN_STEP | AVERAGES


@pytest.mark.parametrize("name", APPS)
def test_with_the_plain_mean_an_app_equals_its_twin(name, caplog):
    assert compare_with_robust_mean(APPS[name]) == []
    assert " gets " not in caplog.text


def test_the_harness_sees_a_difference_in_model_metrics_and_state():
    places = list_differences(
        run_app(StrategyAndClients(StepNormalizedFedAvg), 1),
        run_app(StrategyAndClients(StepNormalizedFedAvg), 1, f=1, strategy_metrics="median"),
    )
    assert {"/0/model/0", "/0/evaluate/loss", "/0/state/mean_steps"} <= set(places)


@pytest.mark.parametrize("name", [*OWN_STEP, "older, attached head"])
def test_one_extreme_client_moves_the_model_less_than_honest_ones_differ(name):
    assert measure_attacker_influence(APPS[name], strategy_metrics="median") < 1


def test_without_protection_the_extreme_client_takes_over(monkeypatch):
    monkeypatch.setattr(comparison, "Robust", lambda strategy, f: strategy)
    with warnings.catch_warnings(action="ignore"):
        assert not measure_attacker_influence(StrategyAndClients(StepNormalizedFedAvg)) < 1000


@pytest.mark.parametrize("name", APPS)
def test_a_step_of_flower_that_is_no_average_is_warned_of_before_training(name, caplog):
    strategy = APPS[name].strategy()
    (legacy.Robust if "older" in name else Robust)(strategy, f=1)
    assert ("gets the same robust model" in caplog.text) == (name in FLOWERS_OWN_STEP)


def test_other_ways_to_see_replies_are_warned_of(caplog):
    class OwnLoopFedAvg(FedAvg):
        def start(self, *args, **kwargs): ...

    class CustomStepFedAvg(FedAvg):
        def aggregate_custom(self, replies): ...

    for strategy in (OwnLoopFedAvg(), CustomStepFedAvg(), QFedAvg(0.1)):
        Robust(strategy, f=1)
    assert [message.split()[0] for message in caplog.messages if "no aggregator" not in message] == [
        "OwnLoopFedAvg.start",
        "CustomStepFedAvg.aggregate_custom",
        "QFedAvg.aggregate_train",
    ]


@pytest.mark.parametrize("strategy", [FedAvg, older.FedAvg])
def test_statistics_in_a_list_do_not_hide_reversed_weights(strategy):
    def fit_with_two_reversed_updates(arrays, config, client):
        trained, examples, metrics = fit_with_running_statistics(arrays, config, 3 if client < 2 else client)
        if client < 2:
            trained[:2] = [sent - 5 * (new - sent) for sent, new in zip(arrays[:2], trained[:2], strict=True)]
        return trained, examples, metrics

    app = StrategyAndClients(strategy, fit_with_running_statistics, arrays=KERAS_ARRAYS)
    honest, attacked = (
        run_app(variant, 1, f=2)[0]["model"][0] - KERAS_ARRAYS[0]
        for variant in (app, replace(app, fit=fit_with_two_reversed_updates))
    )
    assert np.vdot(honest, attacked) > 0.9 * np.linalg.norm(honest) * np.linalg.norm(attacked)
