"""With the mean and nobody lying, a wrapped strategy trains as it does alone."""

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
from tests.flower.federation import (
    CLIENTS,
    make_grid,
    make_initial_model,
    measure_target_distance,
    run_strategy,
    to_numpy,
)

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
    alone = run_strategy(STRATEGIES[name](), make_grid(), rounds)
    wrapped = run_strategy(Robust(STRATEGIES[name](), "mean"), make_grid(), rounds)
    assert measure_target_distance(alone.arrays) < 0.95 * measure_target_distance(make_initial_model())  # it did train
    for key, values in to_numpy(alone.arrays).items():
        np.testing.assert_allclose(to_numpy(wrapped.arrays)[key], values, rtol=0, atol=1e-6, err_msg=key)


def test_a_robust_rule_is_not_the_mean() -> None:
    alone, wrapped = run_strategy(FedAvg(), make_grid()), run_strategy(Robust(FedAvg(), "krum", f=1), make_grid())
    assert np.abs(to_numpy(alone.arrays)["layer.weight"] - to_numpy(wrapped.arrays)["layer.weight"]).max() > 1e-4


def test_metric_functions_of_the_user_are_called_with_every_reply() -> None:
    calls = []

    def record_metrics(contents, key):
        calls.append([dict(content["metrics"]) for content in contents])
        return MetricRecord({"of-the-user": float(len(contents))})

    wrapped = Robust(FedAvg(train_metrics_aggr_fn=record_metrics, evaluate_metrics_aggr_fn=record_metrics), "mean")
    result = run_strategy(wrapped, make_grid(), rounds=1)
    assert result.train_metrics_clientapp[1]["of-the-user"] == CLIENTS
    assert result.evaluate_metrics_clientapp[1]["of-the-user"] == CLIENTS
    assert [len(contents) for contents in calls] == [CLIENTS, CLIENTS]
    assert all(metrics["num-examples"] == 10 for contents in calls for metrics in contents)
    assert [metrics["accuracy"] for metrics in calls[1]] == pytest.approx([0.5 + i / 100 for i in range(CLIENTS)])


def test_a_loop_of_the_users_own_is_kept() -> None:
    class ExtraRoundFedAvg(FedAvg):
        """Trains one round more than asked, and remembers how it ended."""

        def start(self, grid, initial_arrays, num_rounds=3, **options):
            result = super().start(grid, initial_arrays, num_rounds + 1, **options)
            self.ended = len(result.train_metrics_clientapp)
            return result

    inner = ExtraRoundFedAvg()
    wrapped = Robust(inner, "median")
    result = run_strategy(wrapped, make_grid(), rounds=2)
    assert inner.ended == 3
    assert len(wrapped.audit) == 3
    assert "robust-highest-weight" in result.train_metrics_clientapp[3]


def test_the_proximal_term_reaches_the_clients() -> None:
    sent = []

    class ConfigRecordingFedProx(FedProx):
        def configure_train(self, *args):
            messages = list(super().configure_train(*args))
            sent.extend(dict(message.content["config"]) for message in messages)
            return messages

    run_strategy(Robust(ConfigRecordingFedProx(proximal_mu=0.25), "mean"), make_grid(), rounds=1)
    assert [config["proximal-mu"] for config in sent] == [0.25] * CLIENTS
