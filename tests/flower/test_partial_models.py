"""Adapters and other parts of models: sent alone, or sent back alone."""

import numpy as np
import pytest
from flwr.app import MetricRecord
from flwr.serverapp.strategy import FedAdam, FedAvg, Strategy

from byzflow_flower import Robust
from tests.flower.federation import (
    CLIENTS,
    make_client,
    make_grid,
    make_initial_model,
    make_reply,
    make_target_model,
    measure_target_distance,
    run_strategy,
    to_numpy,
    to_record,
)

BASE = {"base.weight": np.arange(6, dtype=np.float32), "base.count": np.array(2**40, np.int64)}
ADAPTERS = tuple(make_target_model())  # what the federation's clients train


def reply_with_adapters_only(message, arrays, metrics):
    return make_reply(message, {name: arrays[name] for name in ADAPTERS}, metrics)


ADAPTER_CLIENTS = dict.fromkeys(range(CLIENTS), make_client(reply_with_adapters_only))


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("strategy", [FedAvg, lambda: FedAdam(eta=0.1)], ids=["fedavg", "fedadam"])
def test_a_part_is_sent_back_and_the_rest_of_the_model_stays(strategy) -> None:
    robust = Robust(strategy(), "nnm | trimmed_mean", f=2, trained=("layer.*",))
    result = run_strategy(robust, make_grid(hostile=ADAPTER_CLIENTS), 3, make_initial_model(**BASE))
    adapters = run_strategy(Robust(strategy(), "nnm | trimmed_mean", f=2), make_grid(), 3)  # as if there were no base
    model = to_numpy(result.arrays)
    assert list(model) == list(make_initial_model(**BASE))
    for name, values in BASE.items():
        np.testing.assert_array_equal(model[name], values)
        assert model[name].dtype == values.dtype
    for name in ADAPTERS:
        np.testing.assert_array_equal(model[name], to_numpy(adapters.arrays)[name])
    assert all(not audit.rejected and not audit.kept_model for audit in robust.audit)


def test_a_client_that_changes_the_frozen_part_too_is_rejected() -> None:
    robust = Robust(FedAvg(), "median", f=2, trained=("layer.*",))
    result = run_strategy(
        robust, make_grid(hostile=ADAPTER_CLIENTS | {3: make_client()}), 2, make_initial_model(**BASE)
    )
    assert [rejection.node_id for rejection in robust.audit[1].rejected] == [103]
    assert "not in trained=: 'base.weight'" in robust.audit[1].rejected[0].reason
    np.testing.assert_array_equal(to_numpy(result.arrays)["base.weight"], BASE["base.weight"])


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("aggregator", ["median", "arc | caf", "momentum | trimmed_mean"])
def test_without_the_option_it_is_the_same_and_the_option_is_named(aggregator: str, caplog) -> None:
    named = run_strategy(
        Robust(FedAvg(), aggregator, f=2, trained=("layer.*",)),
        make_grid(hostile=ADAPTER_CLIENTS),
        3,
        make_initial_model(**BASE),
    )
    assert "trained=" not in caplog.text
    result = run_strategy(
        Robust(FedAvg(), aggregator, f=2), make_grid(hostile=ADAPTER_CLIENTS), 3, make_initial_model(**BASE)
    )
    for name, values in to_numpy(named.arrays).items():
        np.testing.assert_array_equal(to_numpy(result.arrays)[name], values)
    assert caplog.text.count("no client sends back 'base.weight', 'base.count'") == 1


def make_client_sending_layers(*names: str):
    return make_client(
        lambda message, arrays, metrics: make_reply(message, {name: arrays[name] for name in names}, metrics)
    )


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("aggregator", ["arc | caf", "trimmed_mean", "nnm | median"])
def test_each_array_is_aggregated_over_those_that_sent_it(aggregator: str) -> None:
    """Five clients send one layer, five the other, and two malicious ones send whatever they like."""
    weight_client, bias_client = make_client_sending_layers("layer.weight"), make_client_sending_layers("layer.bias")
    attacker = make_client(
        lambda message, arrays, metrics: make_reply(
            message, {name: values + 1000 for name, values in arrays.items()}, metrics
        )
    )
    robust = Robust(FedAvg(), aggregator, f=2)
    client_apps = (
        dict.fromkeys(range(5), weight_client)
        | dict.fromkeys(range(5, 10), bias_client)
        | dict.fromkeys((10, 11), attacker)
    )
    result = run_strategy(robust, make_grid(12, hostile=client_apps), 8)
    assert measure_target_distance(result.arrays) < 0.5
    assert not any(audit.rejected for audit in robust.audit)
    assert sum(robust.audit[0].weights.values()) <= 1 + 1e-9
    suspicion = robust.audit[-1].suspicion
    assert min(suspicion[110], suspicion[111]) > 2 * max(suspicion[100 + place] for place in range(10))


def test_too_few_senders_of_an_array_move_it_little() -> None:
    """Three of seven train the bias, among them two malicious ones: it is as good as not trained, and not lost."""
    attacker = make_client(
        lambda message, arrays, metrics: make_reply(message, {"layer.bias": arrays["layer.bias"] + 1000}, metrics)
    )
    client_apps = dict.fromkeys((0, 1), attacker) | dict.fromkeys(
        range(3, 7), make_client_sending_layers("layer.weight")
    )
    model = to_numpy(run_strategy(Robust(FedAvg(), f=2), make_grid(hostile=client_apps), 5).arrays)
    assert np.abs(model["layer.bias"]).max() < np.abs(make_target_model()["layer.bias"]).max()
    assert np.abs(model["layer.weight"] - make_target_model()["layer.weight"]).max() < 0.3


def test_adapters_are_named_by_patterns() -> None:
    """As PEFT names them: low-rank factors beside the weights that they adapt."""
    lora = {"q.lora_A.weight": np.full((2, 8), 0.5, np.float32), "q.lora_B.weight": np.zeros((8, 2), np.float32)}
    client_apps = dict.fromkeys(
        range(CLIENTS),
        make_client(lambda message, arrays, metrics: make_reply(message, move_halfway_to_one(message, lora), metrics)),
    )

    def move_halfway_to_one(message, like):
        sent = to_numpy(message.content["arrays"])
        return {name: sent[name] + (1 - sent[name]) / 2 for name in like}

    start = to_record(lora | dict(to_numpy(make_initial_model())))
    with pytest.raises(ValueError, match=r"names none.*arrays"):
        run_strategy(Robust(FedAvg(), "median", trained=("no*",)), make_grid(hostile=client_apps), 1, start)
    robust = Robust(FedAvg(), "nnm | median", f=2, trained=("*lora_*",))
    model = to_numpy(run_strategy(robust, make_grid(hostile=client_apps), 4, start).arrays)
    np.testing.assert_allclose(model["q.lora_B.weight"], 1 - 0.5**4, atol=1e-6)
    np.testing.assert_array_equal(model["layer.bias"], np.zeros(4))


def test_an_app_that_sends_and_gets_adapters_resumes_where_it_stopped(tmp_path) -> None:
    def make_adapter_strategy() -> Robust:
        return Robust(FedAvg(), "momentum | trimmed_mean", f=2, trained=("layer.*",), exclude_after=3)

    whole = to_numpy(
        run_strategy(make_adapter_strategy(), make_grid(hostile=ADAPTER_CLIENTS), 4, make_initial_model(**BASE)).arrays
    )
    first, second = make_adapter_strategy(), make_adapter_strategy()
    middle = run_strategy(first, make_grid(hostile=ADAPTER_CLIENTS), 2, make_initial_model(**BASE)).arrays
    first.save_state(tmp_path / "state.safetensors")
    second.load_state(tmp_path / "state.safetensors")
    resumed = to_numpy(run_strategy(second, make_grid(hostile=ADAPTER_CLIENTS), 2, middle).arrays)
    for name, values in whole.items():
        np.testing.assert_array_equal(resumed[name], values)


def test_arrays_that_a_strategy_adds_are_kept() -> None:
    class ExtraArrayFedAvg(FedAvg):
        def aggregate_train(self, server_round, replies):
            arrays, metrics = super().aggregate_train(server_round, replies)
            arrays.update(to_record({"more": np.ones(2, np.float32)}))
            return arrays, metrics or MetricRecord()

    strategy: Strategy = Robust(ExtraArrayFedAvg(), "median", f=2, trained=("layer.*",), strategy_metrics="median")
    assert "more" in run_strategy(strategy, make_grid(hostile=ADAPTER_CLIENTS), 1, make_initial_model(**BASE)).arrays
