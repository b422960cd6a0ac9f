"""Sizes that the server's owner declares, by node id."""

import numpy as np
import pytest
from flwr.server import strategy as older
from flwr.serverapp.strategy import FedAvg

from byzflow.errors import ArgumentError, FederationError, SpecError
from byzflow_flower import Robust
from tests.flower import comparison
from tests.flower.custom_strategies import StepNormalizedFedAvg
from tests.flower.faulty_clients import reply_with_far_model
from tests.flower.federation import make_client, make_grid, make_reply, measure_target_distance, run_strategy, to_numpy
from tests.flower.unreliable_grids import GridWithLostReplies

SIZES = {100: 20_000, 101: 600, 102: 100, 103: 40}


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("strategy", [FedAvg, StepNormalizedFedAvg, older.FedAvg])
def test_with_the_mean_declared_sizes_weigh_as_true_claims_do(strategy):
    def fit_with_false_count(arrays, config, client):
        trained, _, metrics = comparison.fit_client(arrays, config, client)
        return trained, 10**9 // (client + 1), metrics

    alone = comparison.run_app(comparison.StrategyAndClients(strategy), 2)
    declared = comparison.run_app(
        comparison.StrategyAndClients(strategy, fit_with_false_count),
        2,
        "mean",
        sizes=dict(enumerate(comparison.SIZES, 1)),
    )
    assert comparison.list_differences(alone[-1]["model"], declared[-1]["model"]) == []


def test_the_large_site_keeps_its_weight_and_a_small_one_cannot_take_over(caplog):
    attacker = make_client(
        lambda message, arrays, metrics: reply_with_far_model(message, arrays, metrics | {"num-examples": 10**9})
    )
    robust = Robust(FedAvg(), f=1, sizes=SIZES)
    assert measure_target_distance(run_strategy(robust, make_grid(4, hostile={3: attacker})).arrays) < 0.7
    assert all(audit.weights[100] > 0.9 for audit in robust.audit)
    assert caplog.text.count("site 100 has 96 % of the weight: you trust it") == 1


@pytest.mark.parametrize("absence", ["silent", "gone", "partial"])
def test_the_weight_of_a_missing_large_site_does_not_go_to_a_malicious_one(absence):
    class GridWithLeavingNodes(GridWithLostReplies):
        def get_node_ids(self):
            return [node for node in self.inside.get_node_ids() if absence != "gone" or node not in self.lost]

    robust = Robust(FedAvg(fraction_evaluate=0.0), f=1, sizes=SIZES)
    start = run_strategy(robust, make_grid(4), 1).arrays
    bias_alone = make_client(
        lambda message, arrays, metrics: make_reply(message, {"layer.bias": arrays["layer.bias"]}, metrics)
    )
    clients = GridWithLeavingNodes(
        make_grid(4, hostile={0: bias_alone, 1: make_client(reply_with_far_model)}),
        lost=set() if absence == "partial" else {100},
    )
    assert (
        measure_target_distance(run_strategy(robust, clients, 2, start).arrays) < measure_target_distance(start) + 0.1
    )


def test_a_node_without_a_size_is_an_error_at_the_start_and_the_smallest_later(caplog):
    with pytest.raises(FederationError, match=r"lacks.*connected nodes 104"):
        run_strategy(Robust(FedAvg(), f=1, sizes=SIZES), make_grid(5))
    robust = Robust(FedAvg(), "mean", sizes=SIZES)
    run_strategy(robust, make_grid(4), 1)
    run_strategy(robust, make_grid(5), 2)
    assert robust.audit[-1].weights[104] == pytest.approx(40 / 20_780)
    assert caplog.text.count("sizes lacks the new nodes 104") == 1


@pytest.mark.parametrize(
    ("options", "error", "expected_text"),
    [
        ({"sizes": [5, 6]}, ArgumentError, "node ids"),
        ({"sizes": {"bern": 5}}, ArgumentError, "flwr supernode list"),
        ({"sizes": "claimed"}, ArgumentError, "reported"),
        ({"sizes": "reported", "examples_cap": 5}, SpecError, "not both"),
        ({"sizes": "reported", "aggregator": "clipping | median"}, SpecError, "clipping"),
        ({"sizes": {}}, SpecError, "empty"),
        ({"sizes": {1: np.nan}}, SpecError, "nan"),
        ({"sizes": SIZES, "examples_cap": 5}, SpecError, "not both"),
        ({"sizes": SIZES, "aggregator": "clipping | median"}, SpecError, "clipping"),
    ],
)
def test_wrong_sizes_are_an_error_when_it_is_made(options, error, expected_text):
    with pytest.raises(error, match=expected_text):
        Robust(FedAvg(), f=1, **options)


def test_sizes_in_the_run_config():
    robust = Robust.from_run_config(FedAvg(), {"f": 0, "robust-sizes": "100: 30, 101:10"})
    run_strategy(robust, make_grid(2), 1)
    assert robust.audit[0].weights == pytest.approx({100: 0.75, 101: 0.25})
    for text in ("100", "bern:5", "1:2, 1:3"):
        with pytest.raises(SpecError, match="robust-sizes"):
            Robust.from_run_config(FedAvg(), {"f": 0, "robust-sizes": text})


def make_grid_reporting_sizes(sizes):
    def report_size(message, arrays, metrics):
        return make_reply(message, arrays, metrics | {"num-examples": sizes[message.metadata.dst_node_id]})

    return make_grid(len(sizes), dict.fromkeys(range(len(sizes)), make_client(report_size)))


@pytest.mark.parametrize("strategy", [FedAvg, older.FedAvg])
def test_the_mean_with_reported_sizes_is_fedavg(strategy):
    alone = comparison.run_app(comparison.StrategyAndClients(strategy), 2)
    reported = comparison.run_app(comparison.StrategyAndClients(strategy), 2, "mean", sizes="reported")
    assert comparison.list_differences(alone[-1]["model"], reported[-1]["model"]) == []


@pytest.mark.medium
def test_the_first_report_is_the_declared_size_also_after_a_resume(tmp_path, caplog):
    config = {"robust-sizes": "reported", "robust-checkpoint": str(tmp_path)}
    run_strategy(
        Robust.from_run_config(FedAvg(), config, server_loss=measure_target_distance),
        make_grid_reporting_sizes(SIZES),
        2,
    )
    assert caplog.text.count("buys weight") == 1
    robust = Robust.from_run_config(FedAvg(), config, server_loss=measure_target_distance)
    resumed = run_strategy(robust, make_grid_reporting_sizes(SIZES | {103: 10**9}), 4)
    declared = run_strategy(
        Robust(FedAvg(), server_loss=measure_target_distance, sizes=SIZES), make_grid_reporting_sizes(SIZES), 4
    )
    assert caplog.text.count("keeps its first number") == 1
    assert robust.audit[-1].sizes == SIZES
    np.testing.assert_equal(to_numpy(resumed.arrays), to_numpy(declared.arrays))


def test_the_latest_report_counts_up_to_the_sum_of_the_others():
    robust = Robust.from_run_config(FedAvg(), {"robust-sizes": "latest"}, server_loss=measure_target_distance)
    for claim in 1e308, 40, 5:
        run_strategy(robust, make_grid_reporting_sizes({100: claim, 101: 20, 102: 30}), 1)
    assert [audit.sizes[100] for audit in robust.audit] == [50, 40, 5]


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("claim", [10**12, 1e308, 5e-324])
def test_an_absurd_report_has_no_effect_once_its_node_has_left(claim):
    robust = Robust(FedAvg(), server_loss=measure_target_distance, sizes="reported")
    run_strategy(robust, make_grid_reporting_sizes(SIZES | {104: claim}), 1)
    assert measure_target_distance(run_strategy(robust, make_grid_reporting_sizes(SIZES)).arrays) < 0.7


def test_a_retired_large_site_does_not_shorten_the_step(tmp_path):
    options = {"f": 1, "sizes": SIZES | {104: 10**6}, "checkpoint": tmp_path}
    run_strategy(Robust(FedAvg(), "auto", **options), make_grid(5), 1)
    robust = Robust(FedAvg(), "auto", exclude_nodes=[104], **options)
    run_strategy(robust, make_grid(4), 2)
    assert sum(robust.audit[-1].weights.values()) > 0.9
