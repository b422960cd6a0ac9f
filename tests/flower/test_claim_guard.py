"""False numbers of examples and false values in the app's metric functions and steps, and the options for them."""

from __future__ import annotations

import math
import re

import numpy as np
import pytest
from flwr.app import MetricRecord
from flwr.server import strategy as older
from flwr.serverapp.strategy import FedAvg

from byzflow.errors import SpecError
from byzflow_flower import Robust
from byzflow_flower.robust.claim_guard import ClaimGuard
from tests.flower import comparison
from tests.flower.comparison import StrategyAndClients, run_app
from tests.flower.federation import CLIENTS, make_client, make_grid, make_reply, run_strategy

HONEST_CLAIM = (100, {"accuracy": 0.9, "correct": 90})
on_both_apis = pytest.mark.parametrize("api", ["newer", "older"])


def aggregate_metric_tuples(results):
    total = sum(examples for examples, _ in results)
    return {
        "total": total,
        "mean": sum(examples * metrics["accuracy"] for examples, metrics in results) / total,
        "ratio": sum(metrics["correct"] for _, metrics in results) / total,
    }


def aggregate_metric_records(contents, key):
    return MetricRecord(
        aggregate_metric_tuples([(content["metrics"][key], content["metrics"]) for content in contents])
    )


def run_and_get_eval_metrics(api, claims, rounds=1, **options):
    """Return the function's last result, which must be the same in training and evaluation."""
    claims = [*claims, *[HONEST_CLAIM] * CLIENTS]
    strategy = (
        FedAvg(train_metrics_aggr_fn=aggregate_metric_records, evaluate_metrics_aggr_fn=aggregate_metric_records)
        if api == "newer"
        else older.FedAvg(
            fit_metrics_aggregation_fn=aggregate_metric_tuples, evaluate_metrics_aggregation_fn=aggregate_metric_tuples
        )
    )
    app = StrategyAndClients(
        lambda: strategy, lambda arrays, _, i: (arrays, *claims[i]), lambda arrays, _, i: (0.3, *claims[i])
    )
    result = run_app(app, rounds, "median", **options)[-1]
    evaluated = result["evaluate"] if api == "newer" else result["evaluate"][1]
    assert evaluated == pytest.approx({name: result["train"][name] for name in evaluated}, nan_ok=True)
    return evaluated


def list_logged_nodes(caplog):
    return [message.split()[1] for message in caplog.messages if message.startswith("node ")]


@pytest.mark.sweep(quick=2)
@on_both_apis
@pytest.mark.parametrize(("examples", "f"), [(10**9, 1), (2000, 1), (10**9, 2), (1e308, 2)])
def test_liars_weigh_as_honest_clients_and_are_named_once(api, examples, f, caplog):
    result = run_and_get_eval_metrics(api, [(examples, {"accuracy": 0.0, "correct": 0})] * f, 2, f=f)
    assert result == pytest.approx({"total": 700, "mean": 0.9 * (7 - f) / 7, "ratio": 0.9 * (7 - f) / 7})
    assert sorted(list_logged_nodes(caplog)) == ["1", "2"][:f]
    assert 'function_metrics="raw"' in caplog.text


@pytest.mark.sweep(quick=3)
@on_both_apis
@pytest.mark.parametrize(("examples", "correct"), [(2000, 90), (10**9, 90), (10**9, 9 * 10**8)])
def test_a_count_in_the_metrics_stays_in_proportion_to_the_examples(api, examples, correct):
    result = run_and_get_eval_metrics(api, [(examples, {"accuracy": 0.9, "correct": correct})], f=1)
    assert result == pytest.approx({"total": 700, "mean": 0.9, "ratio": 0.9})


@pytest.mark.sweep(quick=3)
@on_both_apis
@pytest.mark.parametrize("value", [1e9, -1e308, math.nan, math.inf])
def test_an_extreme_value_is_named_and_clipped(api, value, caplog):
    lie = [(100, {"accuracy": value, "correct": 90})]
    mean = value if math.isnan(value) else 0.9  # an honest site may report NaN too, so the function decides
    assert run_and_get_eval_metrics(api, lie, f=1)["mean"] == pytest.approx(mean, nan_ok=True)
    assert list_logged_nodes(caplog) == ["1"]
    assert ("skip NaN" if math.isnan(value) else 'function_metrics="raw"') in caplog.text
    assert run_and_get_eval_metrics(api, lie, f=1, function_metrics="median") == pytest.approx(
        {"total": 700, "mean": 0.9, "ratio": 0.9}
    )


@on_both_apis
@pytest.mark.parametrize("options", [{"f": 1, "function_metrics": "raw"}, {"f": 0}])
def test_raw_claims_stay_without_a_warning(api, options, caplog):
    assert run_and_get_eval_metrics(api, [(10**9, {"accuracy": 0.0, "correct": 0})], **options)["total"] == 10**9 + 600
    assert not list_logged_nodes(caplog)


@on_both_apis
@pytest.mark.parametrize("sizes", [(50, 100, 400, 1000, 0, 0, -5), (100,) * 6 + (1000,)])
def test_honest_sites_of_unequal_size_keep_their_figures(api, sizes, caplog):
    claims = [(n, {"accuracy": 0.8 + i / 50, "correct": round(n * (0.8 + i / 50))}) for i, n in enumerate(sizes)]
    assert run_and_get_eval_metrics(api, claims, f=1) == pytest.approx(
        aggregate_metric_tuples([claim for claim in claims if claim[0] > 0])
    )
    assert not list_logged_nodes(caplog)


def test_the_cap_follows_the_strategys_key():
    def make_reporting_client(examples, accuracy):
        return make_client(
            lambda message, arrays, metrics: make_reply(
                message, arrays, {"rows": examples, "accuracy": accuracy, "correct": 1}
            )
        )

    strategy = FedAvg(fraction_evaluate=0.0, weighted_by_key="rows", train_metrics_aggr_fn=aggregate_metric_records)
    clients = make_grid(
        hostile=dict.fromkeys(range(CLIENTS), make_reporting_client(10, 0.9)) | {0: make_reporting_client(10**9, 0.0)}
    )
    assert run_strategy(Robust(strategy, f=1), clients, 1).train_metrics_clientapp[1]["total"] == 70


def cap_claims(claims, f=1):
    guard = ClaimGuard("capped")
    guard.f = f
    keyed = [{("n",): examples} | {(name,): value for name, value in metrics.items()} for examples, metrics in claims]
    return [list(values.values()) for values in guard.cap_claims(range(len(claims)), keyed, ("n",))]


def test_an_unusual_id_stays():
    claims = [(100, {"client-id": number}) for number in (1, 2, 3, 4, 4711)]
    assert cap_claims(claims)[-1] == [100, 4711]


@pytest.mark.parametrize(("positives", "expected"), [(60, 60), (101, 2), (-60, 0)])
def test_the_count_of_a_rare_class_stays_if_the_site_has_that_many_examples(positives, expected):
    claims = [(100, {"true-positives": count}) for count in (0, 0, 1, 2, positives)]
    assert cap_claims(claims)[-1] == [100, expected]


def test_a_liar_gains_nothing_if_honest_clients_are_missing():
    assert cap_claims([HONEST_CLAIM, (900, {"accuracy": 0.0, "correct": 0})]) == [[100, 0.9, 90], [100, 0.0, 0]]


@pytest.mark.parametrize("metrics", [{}, {"accuracy": False, "correct": False}])
def test_a_large_client_without_the_usual_numbers_is_cut(metrics):
    assert cap_claims([HONEST_CLAIM] * 4 + [(2000, metrics)])[-1][0] == 100


def test_sums_and_lists_are_cut_in_proportion_but_means_and_settings_stay():
    def make_claim(n, loss):
        return n, {"loss": loss, "loss-sum": n * loss, "classes": [n // 2, n // 2], "epochs": 5}

    capped = cap_claims([make_claim(50, 0.51), make_claim(100, 0.52), make_claim(400, 0.53), make_claim(1000, 2.5)])
    assert capped[-1] == [400, 2.5, 1000.0, [200, 200], 5]


ACCURACIES = (0.0, 0.31, 0.8, 0.82, 0.85, 0.9, 0.93)


class SiteMetricsFedAvg(FedAvg):
    def aggregate_train(self, server_round, replies):
        self.steps = [reply.content["metrics"]["steps"] for reply in replies]
        return super().aggregate_train(server_round, replies)

    def aggregate_evaluate(self, server_round, replies):
        self.table = [[reply.content["metrics"][name] for name in ("site", "accuracy")] for reply in replies]
        return super().aggregate_evaluate(server_round, replies)


def run_with_site_accuracies(accuracies=ACCURACIES, strategy=SiteMetricsFedAvg, **options):
    app = StrategyAndClients(strategy, evaluate=lambda arrays, _, i: (0.3, 10, {"site": i, "accuracy": accuracies[i]}))
    return run_app(app, 1, "median", **options)[0]


@pytest.mark.parametrize(("f", "accuracy"), [(0, 4.61 / 7), (1, 4.89 / 7), (3, 0.82)])
def test_a_subclass_lists_its_sites_and_reports_the_clipped_mean(f, accuracy, caplog):
    result = run_with_site_accuracies(f=f)
    assert result["state"]["table"] == [list(row) for row in enumerate(ACCURACIES)]
    assert result["evaluate"]["accuracy"] == pytest.approx(accuracy)
    assert 'strategy_metrics="clipped"' in caplog.text


@pytest.mark.parametrize(
    ("lie", "f", "expected"), [(1e9, 1, 0.93), (-1.0, 1, 0.31), (1e9, 0, 0.85), (math.nan, 1, 0.835)]
)
def test_a_subclass_gets_no_implausible_number(lie, f, expected, caplog):
    assert run_with_site_accuracies((lie, *ACCURACIES[1:]), f=f)["state"]["table"][0] == pytest.approx([0, expected])
    assert re.search("'accuracy' of node 1 clipped|node 1 .*'accuracy'.* clipped", caplog.text)


def test_a_subclass_that_computes_the_result_itself_gets_clipped_numbers(caplog):
    class MaxAccuracyFedAvg(FedAvg):
        def aggregate_evaluate(self, server_round, replies):
            return MetricRecord({"largest": max(reply.content["metrics"]["accuracy"] for reply in replies)})

    assert run_with_site_accuracies((5.0, *ACCURACIES[1:]), MaxAccuracyFedAvg, f=1)["evaluate"] == {"largest": 0.93}
    assert '"own" changes no value' in caplog.text


def test_a_false_number_of_examples_does_not_take_over_the_mean_of_a_subclass():
    class WeightedMetricsFedAvg(FedAvg):
        def aggregate_evaluate(self, server_round, replies):
            super().aggregate_evaluate(server_round, replies)
            return aggregate_metric_records([reply.content for reply in replies], "num-examples")

    claims = [(900, {"accuracy": 0.0, "correct": 0}), *[HONEST_CLAIM] * 6]
    assert (
        run_app(
            StrategyAndClients(WeightedMetricsFedAvg, evaluate=lambda arrays, config, i: (0.3, *claims[i])), 1, f=1
        )[0]["evaluate"]["total"]
        == 700
    )


def test_a_step_that_raises_on_a_clients_number_gets_clipped_ones(caplog):
    class InverseAccuracyFedAvg(FedAvg):
        def aggregate_evaluate(self, server_round, replies):
            super().aggregate_evaluate(server_round, replies)
            return MetricRecord({"inverse": max(1 / reply.content["metrics"]["accuracy"] for reply in replies)})

    assert run_with_site_accuracies(strategy=InverseAccuracyFedAvg, f=1)["evaluate"] == {"inverse": 1 / 0.31}
    assert "raised ZeroDivisionError" in caplog.text


@pytest.mark.parametrize(
    ("choice", "first", "steps"),
    [
        ("own", [0, 1e9], list(comparison.STEPS)),
        ("plausible", [0, 0.93], [5] * 7),
        ("clipped", [1, 0.93], [5] * 7),
        ("median", [3, 0.85], [5] * 7),
    ],
)
def test_an_option_chooses_the_metrics_of_the_strategy(choice, first, steps):
    state = run_with_site_accuracies((1e9, *ACCURACIES[1:]), f=1, strategy_metrics=choice)["state"]
    assert (state["table"][0], state["steps"]) == (first, steps)


class AccuracyListFedAvg(FedAvg):
    def aggregate_evaluate(self, server_round, replies):
        self.table = [reply.content["metrics"]["accuracy"] for reply in replies]


class OlderAccuracyListFedAvg(older.FedAvg):
    def aggregate_evaluate(self, server_round, results, failures):
        self.table = [result.metrics["accuracy"] for _, result in results]
        return None, {}


@pytest.mark.parametrize("strategy", [AccuracyListFedAvg, OlderAccuracyListFedAvg])
def test_plausible_numbers_need_no_call_of_the_base(strategy):
    accuracies = (5.0, 1e9, *ACCURACIES[2:])
    highest_honest = max(ACCURACIES[2:])
    plausible = run_with_site_accuracies(accuracies, strategy, f=2, strategy_metrics="plausible")["state"]["table"]
    assert sorted(plausible) == sorted([5.0, highest_honest, *ACCURACIES[2:]])
    assert max(run_with_site_accuracies(accuracies, strategy, f=2)["state"]["table"]) == highest_honest


def test_the_loss_of_the_older_api_stays_in_the_honest_range():
    class OlderFedAvgSubclass(older.FedAvg):
        def aggregate_evaluate(self, *args):
            return super().aggregate_evaluate(*args)

    for strategy in (older.FedAvg, OlderFedAvgSubclass):
        app = StrategyAndClients(strategy, evaluate=lambda arrays, config, i: (0.3, 100, {}) if i else (2.0, 10**9, {}))
        assert run_app(app, 1, f=1)[0]["evaluate"][0] == pytest.approx(0.3)


@pytest.mark.sweep(quick=2)
@pytest.mark.parametrize("choice", [None, "own", "median"])
@pytest.mark.parametrize("strategy", [FedAvg, older.FedAvg])
def test_the_plain_mean_reports_means(strategy, choice):
    app = StrategyAndClients(strategy, evaluate=lambda arrays, config, i: (ACCURACIES[i], 10, {}))
    result = run_app(app, 2, "mean", strategy_metrics=choice)[0]["evaluate"]
    loss = result["loss"] if strategy is FedAvg else result[0]
    assert loss == pytest.approx(0.82 if choice == "median" else np.mean(ACCURACIES))


@pytest.mark.parametrize(
    "config",
    [
        {"robust-function-metrics": "own"},
        *({"robust-strategy-metrics": choice} for choice in ("raw", "clipped", "plausible")),
    ],
)
def test_a_wrong_choice_is_refused(config):
    with pytest.raises(SpecError, match=r"(function|strategy)_metrics"):
        Robust.from_run_config(FedAvg(), {"f": 0} | config)
