"""A trimmed estimate needs 2f + 1 values. With fewer it is NaN, and without any chance of so many it is omitted."""

import math

import pytest
from flwr.app import ConfigRecord, Error, Message, MetricRecord, RecordDict
from flwr.server import strategy as older
from flwr.serverapp.strategy import FedAvg

from byzflow_flower import Robust
from tests.flower.comparison import StrategyAndClients, run_app
from tests.flower.federation import make_client, make_grid, run_strategy
from tests.flower.logs import list_warnings
from tests.flower.unreliable_grids import make_variable_size_grid


def fail(message, metrics):
    return Message(Error(0, "down"), reply_to=message)


def report_nan(message, metrics):
    return Message(RecordDict({"metrics": MetricRecord(metrics | {"accuracy": math.nan})}), reply_to=message)


@pytest.mark.sweep(quick=2)
@pytest.mark.parametrize("values", [4, 5])
@pytest.mark.parametrize("f", [None, 2])
@pytest.mark.parametrize("evaluate", [fail, report_nan])
def test_a_round_with_too_few_values_has_nan(evaluate, f, values):
    grid = make_grid(hostile=dict.fromkeys(range(values, 7), make_client(evaluate=evaluate)))
    metrics = run_strategy(Robust(FedAvg(), f=f), grid, 1).evaluate_metrics_clientapp[1]
    assert math.isnan(metrics["robust-accuracy"]) == (values == 4)
    assert metrics["accuracy"] == pytest.approx(0.5 + 0.005 * (values - 1))


@pytest.mark.sweep(quick=2)
@pytest.mark.parametrize(("f", "sampled"), [(None, 4), (None, 5), (1, 2), (1, 3), (0, 1)])
def test_a_sample_that_is_always_too_small_has_no_twin_and_one_warning(f, sampled, caplog):
    strategy = Robust(FedAvg(fraction_evaluate=0.01, min_evaluate_nodes=sampled), f=f)
    rounds = run_strategy(strategy, make_grid(), 2).evaluate_metrics_clientapp
    has_twin = sampled > 2 * strategy.f
    assert [math.isfinite(metrics.get("robust-accuracy", math.inf)) for metrics in rounds.values()] == [has_twin] * 2
    assert ("robust-accuracy" in rounds[1]) == has_twin
    assert sum("is omitted" in line for line in list_warnings(caplog)) == (not has_twin)


@pytest.mark.medium
def test_nodes_that_have_left_make_the_twin_nan():
    strategy = Robust(FedAvg())
    grid = make_variable_size_grid(lambda: 2 if strategy.audit else 5)
    assert math.isnan(run_strategy(strategy, grid, 1).evaluate_metrics_clientapp[1]["robust-accuracy"])


@pytest.mark.medium
def test_a_sampled_run_keeps_the_twin_for_the_f_of_its_training():
    strategy = Robust(FedAvg(fraction_train=0.3, fraction_evaluate=0.3))
    assert run_strategy(strategy, make_grid(20), 1).evaluate_metrics_clientapp[1]["robust-accuracy"] > 0.5


@pytest.mark.medium
@pytest.mark.parametrize("sampled", [2, 3])
def test_the_older_api_has_the_same_bound(sampled):
    app = StrategyAndClients(lambda: older.FedAvg(fraction_evaluate=0.01, min_evaluate_clients=sampled))
    _, metrics = run_app(app, 1, f=1)[0]["evaluate"]
    assert ("robust-loss" in metrics) == (sampled == 3)


@pytest.mark.medium
def test_a_reply_without_a_record_ends_no_evaluation():
    class Listing(FedAvg):
        def aggregate_evaluate(self, server_round, replies):
            self.sites = [next(iter(reply.content.config_records.values())) for reply in replies]
            return super().aggregate_evaluate(server_round, replies)

    def add_site(message, metrics):
        records = {"metrics": MetricRecord(metrics), "site": ConfigRecord({"scanner": "A"})}
        return Message(RecordDict(records), reply_to=message)

    strategy = Robust(Listing())
    result = run_strategy(strategy, make_grid(hostile=dict.fromkeys(range(6), make_client(evaluate=add_site))), 1)
    assert len(strategy.sites) == 6
    assert "accuracy" in result.evaluate_metrics_clientapp[1]
