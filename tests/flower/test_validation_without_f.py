"""`Robust` with `server_loss` and without f."""

import numpy as np
import pytest
from flwr.server import strategy as older
from flwr.serverapp.strategy import DifferentialPrivacyServerSideFixedClipping as Private
from flwr.serverapp.strategy import FedAvg

import byzflow
from byzflow.errors import SpecError, TooFewClients
from byzflow.registry.auto import ADVISED
from byzflow_flower import Robust, legacy
from tests.flower.federation import make_client, make_grid, make_reply, measure_target_distance, run_strategy, to_numpy
from tests.flower.unreliable_grids import train_until_interrupted
from tests.released.future_release import patch_auto_rule

SIGN_FLIPPING_CLIENT = make_client(
    lambda message, arrays, metrics: make_reply(message, {k: -9 * v for k, v in arrays.items()}, metrics)
)


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("config", [{}, {"f": "", "aggregator": "auto"}, {"aggregator": "vetted_mean"}])
def test_four_broken_clients_of_ten_are_tolerated(config, caplog):
    caplog.set_level("INFO", "flwr")
    strategy = Robust.from_run_config(FedAvg(), config, server_loss=measure_target_distance)
    assert (
        measure_target_distance(
            run_strategy(strategy, make_grid(10, dict.fromkeys(range(4), SIGN_FLIPPING_CLIENT)), rounds=5).arrays
        )
        < 0.3
    )
    assert list(strategy.audit[-1].suspects) == [100, 101, 102, 103]
    assert caplog.text.count("f=4 of 10") == 1


@pytest.mark.parametrize(
    ("fraction_train", "options", "f"),
    [
        (0.5, {}, 2),
        (1.0, {"exclude_nodes": [100, 101, 102, 103]}, 2),
        (1.0, {"f": 1}, 1),
        (1.0, {"aggregator": "auto(f=1)"}, 1),
        (1.0, {"fraction": 0.3}, 3),
    ],
)
def test_f_follows_the_asked_clients_unless_it_is_given(fraction_train, options, f):
    strategy = Robust(FedAvg(fraction_train=fraction_train), server_loss=measure_target_distance, **options)
    run_strategy(strategy, make_grid(10), rounds=1)
    assert strategy.audit[0].operator.startswith(f"vetted_mean(f={f},")
    assert strategy.operator.stretch == options.keys().isdisjoint({"f", "aggregator", "fraction"})


def test_only_the_server_can_lower_f():
    strategy = Robust(FedAvg(), server_loss=measure_target_distance)
    run_strategy(strategy, make_grid(5), rounds=1)
    for connected, fraction_train, f in (10, 1.0, 4), (6, 1.0, 4), (10, 0.5, 2):
        strategy.fraction_train = fraction_train
        run_strategy(strategy, make_grid(connected), rounds=1)
        assert strategy.f == f


@pytest.mark.medium
def test_a_resume_keeps_the_result_and_f(tmp_path):
    def make_validated_strategy(**options):
        return Robust(FedAvg(), server_loss=measure_target_distance, **options)

    train_until_interrupted(make_validated_strategy(checkpoint=tmp_path), at=3)
    resumed = run_strategy(make_validated_strategy(checkpoint=tmp_path), make_grid(), rounds=5)
    np.testing.assert_equal(
        to_numpy(resumed.arrays), to_numpy(run_strategy(make_validated_strategy(), make_grid(), rounds=5).arrays)
    )
    strategy = make_validated_strategy(checkpoint=tmp_path)
    run_strategy(strategy, make_grid(5), rounds=6)
    assert (strategy.f, strategy.audit[-1].votes) == (3, 2)


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize(("declared_f", "f"), [(None, 3), (1, 1)])
def test_an_earlier_run_resumes_with_the_rule_and_the_f_of_the_new_call(declared_f, f, tmp_path, monkeypatch):
    with monkeypatch.context() as patch:
        patch_auto_rule(patch, "validated", "vetted_mean")
        train_until_interrupted(
            Robust(FedAvg(), "auto", f=1, server_loss=measure_target_distance, checkpoint=tmp_path), at=2
        )
    strategy = Robust(FedAvg(), f=declared_f, server_loss=measure_target_distance, checkpoint=tmp_path)
    run_strategy(strategy, make_grid())
    assert strategy.operator == byzflow.parse(ADVISED["validated" if declared_f else "minority"], f=f)


def test_the_older_api_needs_no_f_either():
    assert "any minority" in repr(legacy.Robust(older.FedAvg(), server_loss=measure_target_distance).robust)
    private = older.DifferentialPrivacyServerSideFixedClipping(older.FedAvg(), 1.0, 1.0, 7)
    with pytest.raises(SpecError, match="differential privacy"):
        legacy.Robust(private, server_loss=measure_target_distance)


def test_errors_say_why_f_is_needed():
    with pytest.raises(SpecError, match="differential privacy"):
        Robust(Private(FedAvg(), 1.0, 1.0, 7), server_loss=measure_target_distance)
    with pytest.raises(SpecError, match="privacy guarantee"):
        run_strategy(Private(Robust(FedAvg(), server_loss=measure_target_distance), 1.0, 1.0, 7), make_grid())
    with pytest.raises(TooFewClients, match="needs 3"):
        run_strategy(Robust(FedAvg(), server_loss=measure_target_distance), make_grid(2))
