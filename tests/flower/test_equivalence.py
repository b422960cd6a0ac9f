"""With the mean and nobody lying, a wrapped strategy trains as it does alone."""

from __future__ import annotations

import numpy as np
import pytest
from flwr.app import MetricRecord
from flwr.serverapp.strategy import (
    DifferentialPrivacyServerSideFixedClipping,
    FedAdagrad,
    FedAdam,
    FedAvg,
    FedAvgM,
    FedProx,
    FedYogi,
    QFedAvg,
)

from byzflow_flower import Robust
from tests.flower.federation import CLIENTS, distance, grid, initial, numpy, train

ROUNDS = 5
STRATEGIES = {
    "fedavg": FedAvg,
    "fedavgm": lambda **k: FedAvgM(server_learning_rate=0.7, server_momentum=0.9, **k),
    "fedprox": lambda **k: FedProx(proximal_mu=0.1, **k),
    "fedadam": FedAdam,
    "fedyogi": FedYogi,
    "fedadagrad": FedAdagrad,
    "qfedavg": lambda **k: QFedAvg(q=0.0, train_loss_key="loss", client_learning_rate=1.0, **k),
    "dp": lambda **k: DifferentialPrivacyServerSideFixedClipping(FedAvg(**k), 0.0, 100.0, CLIENTS),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", STRATEGIES)
def test_mean_without_attack_is_the_strategy_alone(name: str) -> None:
    rounds = 1 if name == "qfedavg" else ROUNDS  # Flower's calls the garbage collector for every reply: 0.1 s each
    alone = train(STRATEGIES[name](), grid(), rounds)
    wrapped = train(Robust(STRATEGIES[name](), "mean"), grid(), rounds)
    assert distance(alone.arrays) < 0.95 * distance(initial())  # it did train
    for key, values in numpy(alone.arrays).items():
        np.testing.assert_allclose(numpy(wrapped.arrays)[key], values, rtol=0, atol=1e-6, err_msg=key)


def test_a_robust_rule_is_not_the_mean() -> None:
    alone, wrapped = train(FedAvg(), grid()), train(Robust(FedAvg(), "krum", f=1), grid())
    assert np.abs(numpy(alone.arrays)["layer.weight"] - numpy(wrapped.arrays)["layer.weight"]).max() > 1e-4


def test_metric_functions_of_the_user_are_called_with_every_reply() -> None:
    seen = []

    def collect(contents, key):
        seen.append([dict(content["metrics"]) for content in contents])
        return MetricRecord({"of-the-user": float(len(contents))})

    wrapped = Robust(FedAvg(train_metrics_aggr_fn=collect, evaluate_metrics_aggr_fn=collect), "mean")
    result = train(wrapped, grid(), rounds=1)
    assert result.train_metrics_clientapp[1]["of-the-user"] == CLIENTS
    assert result.evaluate_metrics_clientapp[1]["of-the-user"] == CLIENTS
    assert [len(contents) for contents in seen] == [CLIENTS, CLIENTS]
    assert all(metrics["num-examples"] == 10 for contents in seen for metrics in contents)
    assert [metrics["accuracy"] for metrics in seen[1]] == pytest.approx([0.5 + i / 100 for i in range(CLIENTS)])


def test_a_loop_of_the_users_own_is_kept() -> None:
    class Stopping(FedAvg):
        """Trains one round more than asked, and remembers how it ended."""

        def start(self, grid, initial_arrays, num_rounds=3, **options):
            result = super().start(grid, initial_arrays, num_rounds + 1, **options)
            self.ended = len(result.train_metrics_clientapp)
            return result

    inner = Stopping()
    wrapped = Robust(inner, "median")
    result = train(wrapped, grid(), rounds=2)
    assert inner.ended == 3
    assert len(wrapped.audit) == 3
    assert "robust-highest-weight" in result.train_metrics_clientapp[3]


def test_the_proximal_term_reaches_the_clients() -> None:
    sent = []

    class Spy(FedProx):
        def configure_train(self, *args):
            messages = list(super().configure_train(*args))
            sent.extend(dict(message.content["config"]) for message in messages)
            return messages

    train(Robust(Spy(proximal_mu=0.25), "mean"), grid(), rounds=1)
    assert [config["proximal-mu"] for config in sent] == [0.25] * CLIENTS
