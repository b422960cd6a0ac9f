"""Apps equal their twins with the plain mean. With an aggregator, no field of one reply takes over the model."""

from __future__ import annotations

import warnings
from dataclasses import replace

import numpy as np
import pytest
from flwr.app import ArrayRecord, MetricRecord
from flwr.common import FitIns, ndarrays_to_parameters, parameters_to_ndarrays
from flwr.server import strategy as older
from flwr.serverapp.strategy import FedAdam, FedAvg, FedAvgM, FedMedian, MultiKrum, QFedAvg

from byzflow_flower import Robust, legacy
from tests.flower import twins
from tests.flower.twins import App, compare, differences, influence, run

pytestmark = pytest.mark.slow


class PerStep(FedAvg):
    """Divides each update by the client's steps, as FedNova does."""

    def configure_train(self, server_round, arrays, config, grid):
        self.sent = arrays.to_numpy_ndarrays()
        return super().configure_train(server_round, arrays, config, grid)

    def aggregate_train(self, server_round, replies):
        contents = [reply.content for reply in replies]
        steps = np.array([content["metrics"]["steps"] for content in contents])
        shares = np.array([content["metrics"]["num-examples"] for content in contents], float)
        shares /= shares.sum()
        self.mean_steps = shares @ steps
        models = zip(*(content["arrays"].to_numpy_ndarrays() for content in contents), strict=True)
        arrays = [
            np.float32(sent + self.mean_steps * np.tensordot(shares / steps, np.array(layers) - sent, 1))
            for sent, layers in zip(self.sent, models, strict=True)
        ]
        return ArrayRecord(arrays), self.train_metrics_aggr_fn(contents, self.weighted_by_key)


class StepByLoss(FedAvgM):
    """Sets the server's learning rate from the losses of an evaluation."""

    def aggregate_evaluate(self, server_round, replies):
        self.server_learning_rate = float(np.mean([reply.content["metrics"]["loss"] for reply in replies]))
        return super().aggregate_evaluate(server_round, replies)


class StepByText(FedAvgM):
    """Reads a number from the text, and a flag, of a ConfigRecord."""

    def aggregate_train(self, server_round, replies):
        replies = list(replies)
        self.server_learning_rate = max(float(reply.content["info"]["rate"]) for reply in replies)
        if any(reply.content["info"]["diverged"] for reply in replies):
            self.server_learning_rate = -10.0
        return super().aggregate_train(server_round, replies)


class OlderByLoss(older.FedAvg):
    """Weighs each client by its loss."""

    def aggregate_fit(self, server_round, results, failures):
        for _, result in results:
            result.num_examples = result.metrics["train_loss"]
        return super().aggregate_fit(server_round, results, failures)


class OlderWithHead(older.FedAvg):
    """Attaches a head to the model, as FedPer does. Clients return the body alone."""

    def configure_fit(self, server_round, parameters, client_manager):
        whole = ndarrays_to_parameters([*parameters_to_ndarrays(parameters), np.arange(2.0)])
        return [(client, FitIns(whole, {})) for client in client_manager.all().values()]


def with_metrics(**more):
    def fit(arrays, config, client):
        trained, examples, metrics = twins.fit(arrays, config, client)
        return trained, examples, metrics | more

    return fit


def with_statistics(arrays, config, client):
    (weight, bias, scale, offset, mean, variance), examples, metrics = twins.fit(arrays, config, client)
    return [weight, bias, scale, offset, 0.5 * mean + 10 * client, 0.5 * variance + 40 + client], examples, metrics


def totals(results):
    return {"accuracy": sum(metrics["correct"] for _, metrics in results) / sum(n for n, _ in results)}


def newer_totals(contents, key):
    return MetricRecord(totals([(content["metrics"][key], content["metrics"]) for content in contents]))


KERAS = [*twins.initial(), *(np.full(3, value, np.float32) for value in (1, 0, 0, 1))]
OWN_STEP = {
    "steps": App(PerStep),
    "loss of an evaluation": App(lambda: StepByLoss(server_momentum=0.5)),
    "text and flags": App(lambda: StepByText(server_momentum=0.5), with_metrics(rate="0.7", diverged=False)),
    "older, weights by loss": App(OlderByLoss),
}
FLOWERS_OWN_STEP = {"FedMedian": App(FedMedian), "MultiKrum": App(lambda: MultiKrum(num_nodes_to_select=3))}
AVERAGES = {
    "FedAvg": App(FedAvg),
    "FedAdam": App(FedAdam),
    "metric function": App(lambda: FedAvg(evaluate_metrics_aggr_fn=newer_totals)),
    "older": App(lambda: older.FedAvg(evaluate_metrics_aggregation_fn=totals)),
    "older, attached head": App(OlderWithHead, lambda arrays, config, client: twins.fit(arrays[:2], config, client)),
    "statistics in a list": App(FedAvg, with_statistics, arrays=KERAS),
    "older, statistics in a list": App(older.FedAvg, with_statistics, arrays=KERAS),
}
APPS = OWN_STEP | FLOWERS_OWN_STEP | AVERAGES


@pytest.mark.parametrize("name", APPS)
def test_with_the_plain_mean_an_app_equals_its_twin(name, caplog):
    assert differences(APPS[name]) == []
    assert " gets " not in caplog.text


def test_the_harness_sees_a_difference_in_model_metrics_and_state():
    places = compare(run(App(PerStep), 1), run(App(PerStep), 1, f=1))
    assert {"/0/model/0", "/0/train/steps", "/0/evaluate/loss", "/0/state/mean_steps"} <= set(places)


@pytest.mark.parametrize("name", [*OWN_STEP, "older, attached head"])
def test_one_extreme_client_moves_the_model_less_than_honest_ones_differ(name):
    assert influence(APPS[name]) < 1


def test_without_protection_the_extreme_client_takes_over(monkeypatch):
    monkeypatch.setattr(twins, "Robust", lambda strategy, f: strategy)
    with warnings.catch_warnings(action="ignore"):
        assert not influence(App(PerStep)) < 1000


@pytest.mark.parametrize("name", APPS)
def test_a_step_that_byzflow_does_not_know_as_an_average_is_warned_of_before_training(name, caplog):
    strategy = APPS[name].strategy()
    (legacy.Robust if "older" in name else Robust)(strategy, f=1)
    assert (f"{type(strategy).__name__}.aggregate_" in caplog.text) == (name not in AVERAGES)


def test_other_ways_to_see_replies_are_warned_of(caplog):
    class Looping(FedAvg):
        def start(self, *args, **kwargs): ...

    class Custom(FedAvg):
        def aggregate_custom(self, replies): ...

    patched = FedAvg()
    patched.aggregate_train = lambda server_round, replies: (None, None)
    for strategy in (Looping(), Custom(), patched, QFedAvg(0.1)):
        Robust(strategy, f=1)
    assert [message.split()[0] for message in caplog.messages if "no aggregator" not in message] == [
        "Looping.start",
        "Custom.aggregate_custom",
        "FedAvg.aggregate_train",
        "QFedAvg.aggregate_train",
    ]


@pytest.mark.parametrize("strategy", [FedAvg, older.FedAvg])
def test_statistics_in_a_list_do_not_hide_reversed_weights(strategy):
    def reversing(arrays, config, client):
        trained, examples, metrics = with_statistics(arrays, config, 3 if client < 2 else client)
        if client < 2:
            trained[:2] = [sent - 5 * (new - sent) for sent, new in zip(arrays[:2], trained[:2], strict=True)]
        return trained, examples, metrics

    app = App(strategy, with_statistics, arrays=KERAS)
    honest, attacked = (run(twin, 1, f=2)[0]["model"][0] - KERAS[0] for twin in (app, replace(app, fit=reversing)))
    assert np.vdot(honest, attacked) > 0.9 * np.linalg.norm(honest) * np.linalg.norm(attacked)
