"""A healthy app gets no warning. A step that Robust affects gets one."""

import copy

import pytest
from flwr.app import Array, ConfigRecord
from flwr.serverapp.strategy import FedAdam, FedAvg, QFedAvg, Result

from byzflow_flower import Robust
from tests.flower.custom_strategies import MetricReadingFedAvg
from tests.flower.federation import (
    make_client_with_metrics,
    make_grid,
    make_initial_model,
    run_strategy,
)
from tests.flower.logs import list_warnings


def make_delegating_subclass(base):
    class DelegatingStrategy(base):
        def start(self, *args, **kwargs):
            return super().start(*args, **kwargs)

        def aggregate_train(self, server_round, replies):
            replies = [copy.copy(message) for message in replies if not message.has_error()]
            self.model, metrics = super().aggregate_train(server_round, replies)
            return self.model, metrics

        def aggregate_evaluate(self, server_round, replies):
            return super().aggregate_evaluate(server_round, replies)

        def aggregate_losses(self, losses):
            return sum(losses)

    return DelegatingStrategy


@pytest.mark.parametrize("kind", [FedAvg, make_delegating_subclass(FedAvg), make_delegating_subclass(FedAdam)])
def test_a_step_that_passes_the_average_on_gets_no_warning_also_with_a_large_site(kind, caplog):
    large = make_client_with_metrics({"num-examples": 5000, "accuracy": 0.9})
    run_strategy(Robust(kind(), "auto", f=2), make_grid(hostile={0: large}), rounds=2)
    assert list_warnings(caplog) == []


@pytest.mark.parametrize("choice", [None, "own", "median"])
def test_a_step_that_only_reads_replies_gets_no_warning(choice, caplog):
    run_strategy(Robust(MetricReadingFedAvg(), "auto", f=2, strategy_metrics=choice), make_grid(), rounds=2)
    assert list_warnings(caplog) == []


def test_a_base_that_weighs_clients_is_warned_of_before_training(caplog):
    Robust(make_delegating_subclass(QFedAvg)(0.1), "auto", f=2)
    assert [warning.split()[0] for warning in list_warnings(caplog)] == ["DelegatingStrategy.aggregate_train"]


@pytest.mark.parametrize("rounds", [0, 2])
def test_a_loop_of_its_own_is_warned_of_once(rounds, caplog):
    class OwnLoopFedAvg(FedAvg):
        def start(self, grid):
            for number in range(1, rounds + 1):
                messages = self.configure_train(number, make_initial_model(), ConfigRecord(), grid)
                assert list_warnings(caplog)
                self.aggregate_train(number, grid.send_and_receive(messages))
            return Result()

    Robust(OwnLoopFedAvg(), "auto", f=2).start(make_grid())
    assert [warning.split()[0] for warning in list_warnings(caplog)] == ["OwnLoopFedAvg.start"]


def test_an_unknown_step_is_warned_of_when_the_app_takes_it_from_robust(caplog):
    assert Robust(make_delegating_subclass(FedAvg)(), f=2, strategy_metrics="median").aggregate_losses([1, 2]) == 3
    assert [warning.split()[0] for warning in list_warnings(caplog)] == ["DelegatingStrategy.aggregate_losses"]


def test_all_minimums_share_one_warning(caplog):
    run_strategy(
        Robust(FedAvg(min_train_nodes=7, min_evaluate_nodes=7, min_available_nodes=6), "auto", f=2),
        make_grid(),
        rounds=1,
    )
    (warning,) = list_warnings(caplog)
    assert "min_train_nodes=7 and min_evaluate_nodes=7 and min_available_nodes=6" in warning


def count_record_bytes(message):
    return sum(record.count_bytes() for record in message.content.values())


def count_array_bytes(message):
    return sum(len(array.data) for record in message.content.array_records.values() for array in record.values())


def make_traffic_counting_strategy(base, count):
    class TrafficCountingStrategy(base):
        def aggregate_train(self, server_round, replies):
            self.traffic = sum(map(count, replies))
            arrays, metrics = super().aggregate_train(server_round, replies)
            self.saved = arrays.to_numpy_ndarrays()
            return arrays, metrics

        def aggregate_evaluate(self, server_round, replies):
            self.traffic += sum(map(count, replies))
            return super().aggregate_evaluate(server_round, replies)

    return TrafficCountingStrategy()


@pytest.mark.parametrize(
    ("base", "count"),
    [(FedAvg, count_record_bytes), (FedAdam, count_array_bytes)],
)
def test_a_subclass_that_counts_traffic_gets_its_count(base, count):
    plain, wrapped = make_traffic_counting_strategy(FedAvg, count), make_traffic_counting_strategy(base, count)
    run_strategy(plain, make_grid(), rounds=2)
    result = run_strategy(Robust(wrapped, "auto", f=2), make_grid(), rounds=2)
    assert wrapped.traffic == plain.traffic
    assert {type(array) for array in result.arrays.values()} == {Array}
