"""The scores that `Robust` reports are Flower's weighted means, as far as a tolerated minority cannot move them."""

from __future__ import annotations

import math

import numpy as np
import pytest
from flwr.app import Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.server import strategy as older
from flwr.serverapp.strategy import FedAvg

from byzflow.aggregation.reported_scores import cap_counts, compute_clipped_mean
from byzflow_flower import LocalGrid, Robust
from tests.flower.comparison import CLIENTS, StrategyAndClients, run_app
from tests.flower.federation import make_reply, to_numpy, to_record

# Three large sites with hard data, and four small ones. The median site has 0.92.
SITES = [(200, 0.5), (190, 0.5), (180, 0.5), (100, 0.92), (90, 0.92), (80, 0.92), (70, 0.92)]
TRUE_SCORE = np.average([score for _, score in SITES], weights=[count for count, _ in SITES])


def measure_norm(arrays):
    return sum(float(np.square(values).sum()) for values in to_numpy(arrays).values())


def report_score(strategy, sites, *aggregator, **options):
    """Return the loss that a run reports if client i claims sites[i]."""
    app = StrategyAndClients(strategy, evaluate=lambda arrays, config, i: (sites[i][1], sites[i][0], {}))
    result = run_app(app, 1, *aggregator, **options)[0]["evaluate"]
    return result[0] if isinstance(result, list) else result["loss"]


def average_losses(contents, key):
    metrics = [content["metrics"] for content in contents]
    return MetricRecord({"loss": np.average([own["loss"] for own in metrics], weights=[own[key] for own in metrics])})


class AveragingStep(FedAvg):
    def aggregate_evaluate(self, server_round, replies):
        return average_losses([reply.content for reply in replies], "num-examples")


class OlderAveragingStep(older.FedAvg):
    def aggregate_evaluate(self, server_round, results, failures):
        return super().aggregate_evaluate(server_round, results, failures)


STRATEGIES = {
    "newer": FedAvg,
    "older": older.FedAvg,
    "function": lambda: FedAvg(evaluate_metrics_aggr_fn=average_losses),
    "step": AveragingStep,
    "older step": OlderAveragingStep,
}


@pytest.mark.sweep(quick=3)
@pytest.mark.parametrize("strategy", STRATEGIES.values(), ids=STRATEGIES)
@pytest.mark.parametrize("rule", ["auto", "validated", "median", "mean"])
def test_healthy_sites_get_about_their_weighted_mean(strategy, rule):
    options = {"aggregator": "auto", "server_loss": measure_norm} if rule == "validated" else {"aggregator": rule}
    assert report_score(strategy, SITES, **options) == pytest.approx(TRUE_SCORE, abs=0.02)


def test_an_option_gives_the_medians():
    assert report_score(FedAvg, SITES, "auto", function_metrics="median") == 0.92


@pytest.mark.sweep(quick=3)
@pytest.mark.parametrize("strategy", [FedAvg, older.FedAvg, AveragingStep])
@pytest.mark.parametrize("count", [1, 10**12])
@pytest.mark.parametrize("lie", [1e308, -1e308, 0.0, math.nan, math.inf])
def test_a_fifth_cannot_move_a_score_out_of_the_honest_range(strategy, count, lie):
    sites = [(count, lie)] * 2 + [(100, score) for score in np.linspace(0.6, 0.8, CLIENTS - 2).tolist()]
    score = report_score(strategy, sites, "auto")
    assert 0.6 + 0.04 < score < 0.8 - 0.04  # their counts buy them less than half of the weight


@pytest.mark.sweep(quick=2)
@pytest.mark.parametrize("count", [1, 10**12])
@pytest.mark.parametrize("lie", [1e308, -1e308, 7.9, math.inf])
def test_a_fifth_moves_the_mean_of_a_metric_function_by_a_bounded_amount(count, lie):
    sites = [(count, lie)] * 2 + [(100, score) for score in np.linspace(0.6, 0.8, CLIENTS - 2).tolist()]
    assert 0.6 < report_score(STRATEGIES["function"], sites, "auto") < (3 if lie == 7.9 else 0.8)


def run_with_liars(strategy, clients, liars, rounds=1, factor=1):
    """Return the last scores of training and evaluation. Liars multiply their updates by `factor`."""

    def make_site(score, factor):
        app = ClientApp()
        metrics = {"num-examples": 10, "score": score}

        @app.train()
        def shrink_model(message, context):
            sent = to_numpy(message.content["arrays"])
            return make_reply(message, {name: (1 - 0.1 * factor) * sent[name] for name in sent}, metrics)

        app.evaluate()(lambda message, _: Message(RecordDict({"metrics": MetricRecord(metrics)}), reply_to=message))
        return app

    grid = LocalGrid({node: make_site(1e30, factor) if node < liars else make_site(0.5, 1) for node in range(clients)})
    result = strategy.start(grid, to_record({"w": np.ones(4)}), rounds)
    return result.train_metrics_clientapp[rounds]["score"], result.evaluate_metrics_clientapp[rounds]["score"]


@pytest.mark.medium
@pytest.mark.parametrize("f", [None, 4])
def test_an_evaluation_that_asks_more_clients_than_the_training_withstands_more(f):
    strategy = Robust(FedAvg(fraction_train=0.25), "auto", f=f)
    assert run_with_liars(strategy, clients=40, liars=8)[1] == 0.5


@pytest.mark.medium
def test_a_sampled_evaluation_withstands_all_liars_of_the_federation():
    for _ in range(10):
        assert run_with_liars(Robust(FedAvg(fraction_evaluate=0.5)), clients=10, liars=2) == (0.5, 0.5)


@pytest.mark.medium
def test_with_validation_more_than_a_fifth_cannot_lie_once_they_are_excluded():
    strategy = Robust(FedAvg(), server_loss=measure_norm)
    assert run_with_liars(strategy, clients=10, liars=4, rounds=6, factor=-3) == (0.5, 0.5)


def test_any_f_scores_and_counts_leave_the_mean_between_the_others():
    random = np.random.default_rng(0)
    for _ in range(300):
        f = int(random.integers(1, 4))
        honest = random.random((random.integers(f + 1, 9), 3))
        lies = random.choice([-1.7e308, 1.7e308, 0, 1, math.nan], (f, 3))
        counts = [*random.integers(1, 500, len(honest)), *random.choice([1e-300, 1, 1.7e308], f)]
        mean = compute_clipped_mean(np.vstack([honest, lies]), cap_counts(counts, f), f)
        assert (honest.min(0) <= mean).all()
        assert (mean <= honest.max(0)).all()


def test_a_declared_size_is_not_capped():
    assert cap_counts([900, 900, 10, 10, 10], 2, declared=[500, 0, 0, 0, 0]).tolist() == [500, 10, 10, 10, 10]
