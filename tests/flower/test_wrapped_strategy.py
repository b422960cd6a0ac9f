"""A strategy keeps working inside `Robust`: attributes, checkpoints, metrics, and parameters as lists."""

import copy
import inspect
import re
from typing import Any

import numpy as np
import pytest
from flwr.app import MetricRecord
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAdam, FedAvg, FedAvgM, FedYogi, Strategy

from byzflow.errors import SpecError
from byzflow_flower import Robust
from byzflow_flower.arrays.sent_model import SentModel
from tests.flower.federation import (
    BATCH_NORM,
    CLIENTS,
    make_client,
    make_grid,
    make_initial_model,
    make_reply,
    measure_target_distance,
    run_strategy,
    to_numpy,
    to_record,
)


def test_attributes_are_forwarded_to_the_wrapped_strategy() -> None:
    class SavingFedAvg(FedAvg):
        def set_save_path(self, path: str) -> None:
            self.save_path = path

    inner = SavingFedAvg()
    robust = Robust(inner, f=1)
    robust.set_save_path("here")
    assert (inner.save_path, robust.save_path) == ("here", "here")
    robust.fraction_train = 0.5
    assert inner.fraction_train == 0.5
    with pytest.raises(AttributeError, match="no attribute 'set_save_pth'"):
        robust.set_save_pth("there")
    assert repr(robust) == "Robust(SavingFedAvg, 'adaptive_mean(f=1, own_arrays=true, stretch=false)')"
    assert copy.copy(robust).save_path == "here"


def test_a_shadowed_attribute_logs_a_warning(caplog: pytest.LogCaptureFixture) -> None:
    class FedAvgWithClashingNames(FedAvg):
        def save(self) -> str:
            return "mine"

        def save_state(self) -> str:
            return "hidden"

    inner = FedAvgWithClashingNames()
    inner.state = "mine, too"
    robust = Robust(inner, f=1)
    assert robust.save() == "mine"
    assert re.search(r"save_state and state.*\.strategy\.save_state", caplog.text)


def test_a_nested_robust_is_refused() -> None:
    with pytest.raises(SpecError, match="is in a Robust already"):
        Robust(Robust(FedAvg(), f=1), f=1)


def test_one_pattern_needs_no_list() -> None:
    robust = Robust(FedAvg(), f=1, trained="head.*", buffer_names="norm.*")
    assert (robust.trained, robust.buffer_names) == (("head.*",), ("norm.*",))


def test_start_shows_its_parameters() -> None:
    assert inspect.signature(Robust.start) == inspect.signature(Strategy.start)


@pytest.mark.sweep(quick=2)
@pytest.mark.parametrize("kind", [FedAvg, FedAvgM, FedAdam, FedYogi])
def test_a_checkpoint_written_inside_the_strategy_is_the_model_that_is_sent_next(kind: Any) -> None:
    """As Flower's how-to teaches: a subclass that saves what its parent's `aggregate_train` returns."""
    saved = []

    class SavingStrategy(kind):  # type: ignore[misc]
        def aggregate_train(self, server_round: int, replies: Any) -> Any:
            arrays, metrics = super().aggregate_train(server_round, replies)
            saved.append(to_numpy(arrays))
            return arrays, metrics

    result = run_strategy(Robust(SavingStrategy(), f=2), make_grid(), 3, make_initial_model(**BATCH_NORM))
    assert len(saved) == 3
    for name, values in to_numpy(result.arrays).items():
        assert saved[-1][name].dtype == values.dtype
        np.testing.assert_array_equal(saved[-1][name], values)
    np.testing.assert_array_equal(saved[0]["norm.running_mean"], np.ones(3))


# -- metrics


def test_metrics_are_a_handful_however_many_clients_there_are() -> None:
    plain, robust = (run_strategy(strategy, make_grid(30), 1) for strategy in (FedAvg(), Robust(FedAvg(), f=2)))
    assert len(robust.train_metrics_clientapp[1]) == 2 * len(plain.train_metrics_clientapp[1]) + 5
    assert robust.evaluate_metrics_clientapp[1].keys() == {"accuracy", "robust-accuracy"}
    assert len(str(robust).splitlines()) <= len(str(plain).splitlines()) + 7


def test_a_metric_function_gets_each_clients_metrics_and_false_ones_end_no_run() -> None:
    def summarize_worst_accuracy(contents: list[Any], weighted_by: str) -> MetricRecord:
        records = [next(iter(content.metric_records.values())) for content in contents]
        total = sum(site_metrics[weighted_by] for site_metrics in records)
        worst_accuracy = min(site_metrics["accuracy"] for site_metrics in records)
        return MetricRecord({"worst": worst_accuracy, "total": total, "inverse": 1 / worst_accuracy})

    strategy = Robust(FedAvg(evaluate_metrics_aggr_fn=summarize_worst_accuracy), f=2)
    assert run_strategy(strategy, make_grid(), 1).evaluate_metrics_clientapp[1]["worst"] == 0.5

    def reply_with_false_metrics(message: Any, metrics: dict[str, Any]) -> Any:
        return make_reply(message, {}, metrics | {"accuracy": 0, "num-examples": 10**12})

    reported_metrics = run_strategy(
        strategy, make_grid(hostile={0: make_client(evaluate=reply_with_false_metrics)}), 1
    ).evaluate_metrics_clientapp[1]
    assert list(reported_metrics) == ["robust-accuracy"]  # it raised on the lie


# -- parameters as a list


def make_linear_and_batchnorm_arrays(rng: np.random.Generator) -> list[np.ndarray]:
    weight = rng.normal(size=(4, 3)).astype(np.float32)
    scale, offset = np.ones(4, np.float32), np.zeros(4, np.float32)
    return [weight, np.zeros(4, np.float32), scale, offset, *_make_running_statistics(), np.array(0)]


def _make_running_statistics() -> list[np.ndarray]:
    return [np.zeros(4, np.float32), np.ones(4, np.float32)]


@pytest.mark.parametrize(
    ("arrays", "buffers"),
    [
        (make_linear_and_batchnorm_arrays(np.random.default_rng(0)), ("4", "5", "6")),
        (make_linear_and_batchnorm_arrays(np.random.default_rng(0))[:-1], ("4", "5")),  # Keras: no count
        ([np.ones((2, 4)), np.zeros(4), np.ones(4), np.zeros(4), np.ones((4, 2)), np.zeros(2)], ()),  # LayerNorm
        (
            [
                *_make_running_statistics()[::-1],
                *_make_running_statistics(),
                *_make_running_statistics()[::-1],
                *_make_running_statistics(),
                np.ones((4, 2)),
            ],
            ("2", "3", "6", "7"),
        ),
        ([np.ones((4, 2)), np.zeros(2)], ()),
    ],
)
def test_running_statistics_are_known_in_a_list_of_arrays(arrays: list[np.ndarray], buffers: tuple[str, ...]) -> None:
    model = SentModel.from_record(to_record({str(place): values for place, values in enumerate(arrays)}), None)
    assert model.buffers == buffers


def test_fedyogi_trains_a_model_with_batchnorm_that_comes_as_a_list() -> None:
    """Its variance shrinks towards 0.01: a server optimiser that moves it, too, oversteps to below 0."""

    app = ClientApp()

    @app.train()
    def shrink_variance(message: Any, context: Any) -> Any:
        arrays = to_numpy(message.content["arrays"])
        variance = (arrays["5"] * 0.3 + 0.007).astype(np.float32)
        return make_reply(message, arrays | {"5": variance}, {"num-examples": 10})

    model = to_record(
        {
            str(place): values
            for place, values in enumerate(make_linear_and_batchnorm_arrays(np.random.default_rng(0))[:-1])
        }
    )
    client_apps = dict.fromkeys(range(CLIENTS), app)
    plain = run_strategy(FedYogi(eta=0.3, fraction_evaluate=0.0), make_grid(hostile=client_apps), 6, model)
    robust = run_strategy(
        Robust(FedYogi(eta=0.3, fraction_evaluate=0.0), f=2), make_grid(hostile=client_apps), 6, model
    )
    assert to_numpy(plain.arrays)["5"].min() < 0
    np.testing.assert_allclose(to_numpy(robust.arrays)["5"], 0.01, atol=0.01)


# -- clients in trouble


def test_a_client_without_examples_is_missing_and_never_excluded() -> None:
    idle = make_client(lambda message, arrays, metrics: make_reply(message, arrays, metrics | {"num-examples": 0}))
    robust = Robust(FedAvg(), f=2, exclude_after=1)
    assert measure_target_distance(run_strategy(robust, make_grid(hostile={3: idle}), 3).arrays) < 1
    assert robust.audit[-1].excluded == ()
    assert 103 not in robust.audit[-1].suspicion


@pytest.mark.parametrize("flower", [False, True])
def test_the_audit_says_why_a_client_crashed_in_a_simulation(flower: bool) -> None:
    flower_error = (
        RAY_TRACEBACK.replace("Traceback (most recent call last):\n", "").replace("ValueError", FLOWER_ERROR_PREFIX)
        + "\n'>"
    )

    def raise_simulation_error(message: Any, arrays: Any, metrics: Any) -> Any:
        raise RuntimeError(flower_error if flower else RAY_TRACEBACK)

    robust = Robust(FedAvg(), f=1)
    run_strategy(robust, make_grid(hostile={3: make_client(raise_simulation_error)}), 1)
    reason = "batch_size should be a positive integer"
    assert robust.audit[0].rejected[0].reason == f"error 2: {'' if flower else 'ValueError: '}{reason}"


FLOWER_ERROR_PREFIX = "Exception ClientAppException occurred. Message"


RAY_TRACEBACK = f"""ray::ClientAppActor.run() (pid=41, ip=10.0.0.1, actor_id=67, repr=<flwr.simulation.ray_transport>)
Traceback (most recent call last):
{50 * '  File "flwr/simulation/ray_transport/ray_actor.py", line 63, in run' + chr(10)}
ValueError: batch_size should be a positive integer
"""


def test_the_audits_file_is_named_with_its_folder(tmp_path: Any, monkeypatch: Any, caplog: Any) -> None:
    monkeypatch.chdir(tmp_path)
    with caplog.at_level("INFO", logger="flwr"):
        Robust(FedAvg(), f=1, audit_file="audit.jsonl")
    assert str(tmp_path / "audit.jsonl") in caplog.text
