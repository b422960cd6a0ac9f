"""Declared differences and gradients are protected, undeclared ones are refused, and weights need no option."""

from typing import Any

import numpy as np
import pytest
from flwr.common import FitRes, ndarrays_to_parameters, parameters_to_ndarrays
from flwr.server import SimpleClientManager
from flwr.server import strategy as older
from flwr.serverapp.strategy import FedAdam, FedAvg

from byzflow.errors import ArgumentError, FederationError, SpecError
from byzflow_flower import Robust, legacy
from tests.flower.differences import (
    CLIENTS,
    INITIAL_WEIGHTS,
    NOISE,
    ROUNDS,
    TARGET_OFFSET,
    Arrays,
    DifferenceAddingFedAvg,
    F,
    make_client_step,
    measure_remaining_distance,
    train_model,
)
from tests.flower.older_api import StubClientProxy
from tests.flower.private_strategies import make_dp_strategy_with_accountant
from tests.tiers import weekly_case

pytestmark = pytest.mark.medium


class FedAvgSubclass(FedAvg):
    def aggregate_train(self, server_round: int, replies: Any) -> Any:
        return super().aggregate_train(server_round, replies)


class FedAdamSubclass(FedAdam):
    def aggregate_train(self, server_round: int, replies: Any) -> Any:
        return super().aggregate_train(server_round, replies)


@pytest.mark.parametrize("aggregator", ["auto", weekly_case("bounded_mean"), weekly_case("arc | caf")])
@pytest.mark.parametrize(
    ("scale", "factor"),
    [(1, 1), (0, 1), (1e-3, 1), (1, -0.5), (1, -0.01)],
    ids=["differences", "zero model", "tiny model", "gradients", "long gradients"],
)
def test_they_are_protected_as_weights_are(aggregator: str, scale: float, factor: float) -> None:
    first = scale * INITIAL_WEIGHTS
    compute_step = make_client_step(first)
    baseline = Robust(FedAvg(fraction_evaluate=0.0), aggregator, f=F)
    weights = train_model(baseline, lambda node, sent: {"w": sent["w"] + compute_step(node, sent["w"])}, {"w": first})
    declared = None if factor == 1 else "median"  # `differences` declares only that the step adds the average
    strategy = Robust(DifferenceAddingFedAvg(factor), aggregator, f=F, differences="*", strategy_metrics=declared)
    result = train_model(strategy, lambda node, sent: {"w": compute_step(node, sent["w"]) / factor}, {"w": first})
    assert (
        measure_remaining_distance(result["w"], first)
        < 1.5 * measure_remaining_distance(weights["w"], first) + 0.05
        < 0.6
    )


@pytest.mark.parametrize(("scale", "factor", "rounds"), [(1, 1, 1), (1, -0.5, 1), (0, 1, 4), (1e-3, 1, 4)])
def test_undeclared_differences_are_refused_once_they_show(scale: float, factor: float, rounds: int) -> None:
    first = scale * INITIAL_WEIGHTS
    compute_step = make_client_step(first, factor=1)
    strategy = Robust(DifferenceAddingFedAvg(factor), strategy_metrics="median")
    with pytest.raises(FederationError, match=r'7 of 7 .*differences="\*".*differences=\(\)'):
        train_model(strategy, lambda node, sent: {"w": compute_step(node, sent["w"]) / factor}, {"w": first})
    assert len(strategy.audit) < rounds


def test_f_replies_that_look_like_weights_do_not_prevent_the_refusal() -> None:
    compute_step, f = make_client_step(INITIAL_WEIGHTS), CLIENTS // 2

    def compute_client_reply(node: int, sent: Arrays) -> Arrays:
        return {"w": 0.7 * sent["w"] if node < f else compute_step(node, sent["w"])}

    with pytest.raises(FederationError, match="4 of 7 replies look like differences"):
        train_model(Robust(DifferenceAddingFedAvg(), f=f), compute_client_reply, {"w": INITIAL_WEIGHTS})


@pytest.mark.parametrize(("kind", "options"), [(FedAvg, {}), (FedAdam, {}), (FedAvgSubclass, {"differences": ()})])
def test_weights_that_shrink_run_with_the_option_or_with_flowers_own_step(kind: Any, options: Any) -> None:
    strategy = Robust(kind(fraction_evaluate=0.0), **options)
    model = train_model(strategy, lambda node, sent: {"w": TARGET_OFFSET + NOISE[node]}, {"w": 10 * INITIAL_WEIGHTS}, 2)
    assert np.linalg.norm(model["w"]) < np.linalg.norm(10 * INITIAL_WEIGHTS)


def test_the_first_round_withstands_a_reply_as_long_as_the_model() -> None:
    compute_step = make_client_step(INITIAL_WEIGHTS)

    def compute_client_reply(node: int, sent: Arrays) -> Arrays:
        return {"w": sent["w"] if node < F else compute_step(node, sent["w"])}  # it looks like weights

    for rounds, max_distance in [(1, 1.1), (ROUNDS, 0.6)]:
        assert (
            measure_remaining_distance(
                train_model(
                    Robust(DifferenceAddingFedAvg(), "bounded_mean", f=F, differences="*"),
                    compute_client_reply,
                    {"w": INITIAL_WEIGHTS},
                    rounds,
                )["w"]
            )
            < max_distance
        )


@pytest.mark.parametrize(
    "kind",
    [weekly_case(FedAvg), FedAvgSubclass, weekly_case(FedAdamSubclass)],
)
@pytest.mark.parametrize(
    ("first", "fit"),
    [
        (INITIAL_WEIGHTS, lambda node, w: w + make_client_step(INITIAL_WEIGHTS)(node, w)),
        (0 * INITIAL_WEIGHTS, lambda node, w: w + make_client_step(0 * INITIAL_WEIGHTS)(node, w)),
        (1e-6 * INITIAL_WEIGHTS, lambda node, w: w + make_client_step(INITIAL_WEIGHTS)(node, w)),
        (INITIAL_WEIGHTS, lambda node, w: w + 100 * (TARGET_OFFSET + NOISE[node])),
        (INITIAL_WEIGHTS, lambda node, w: 0.01 * w if node < F else w + NOISE[node]),
    ],
    ids=["usual", "zero model", "tiny model", "long updates", "f send differences"],
)
def test_programs_with_weights_do_not_change(kind: Any, first: np.ndarray, fit: Any) -> None:
    strategies = [Robust(kind(fraction_evaluate=0.0), f=F, differences=option) for option in (None, ())]
    models = [
        train_model(strategy, lambda node, sent: {"w": fit(node, sent["w"])}, {"w": first}, 5)
        for strategy in strategies
    ]
    np.testing.assert_array_equal(models[0]["w"], models[1]["w"])


def test_differences_of_buffers_are_added_too() -> None:
    compute_step = make_client_step(INITIAL_WEIGHTS)
    model = {"w": INITIAL_WEIGHTS, "norm.running_var": np.ones(3, np.float32), "norm.num_batches_tracked": np.array(0)}

    def compute_differences(node: int, sent: Arrays) -> Arrays:
        variance = np.full(3, 1e6 if node < F else 0.5, np.float32)
        return {
            "w": compute_step(node, sent["w"]),
            "norm.running_var": variance,
            "norm.num_batches_tracked": np.array(10),
        }

    result = train_model(Robust(DifferenceAddingFedAvg(), "auto", f=F, differences="*"), compute_differences, model, 4)
    np.testing.assert_allclose(result["norm.running_var"], np.full(3, 3, np.float32), atol=0.1)
    assert result["norm.running_var"].dtype == np.float32
    np.testing.assert_array_equal(result["norm.num_batches_tracked"], np.array(40), strict=True)


def test_the_option_names_a_part_of_the_model() -> None:
    compute_step = make_client_step(INITIAL_WEIGHTS)

    def compute_client_reply(node: int, sent: Arrays, is_difference: bool = True) -> Arrays:
        control = compute_step(node, sent["control"]) + (0 if is_difference else sent["control"])
        return {"plain": sent["plain"] + compute_step(node, sent["plain"]), "control": control}

    model = {"plain": INITIAL_WEIGHTS, "control": INITIAL_WEIGHTS, "control.unused": INITIAL_WEIGHTS}
    result = train_model(
        Robust(DifferenceAddingFedAvg(), "auto", f=F, differences="control*", tied={}), compute_client_reply, model
    )
    baseline = train_model(
        Robust(FedAvg(fraction_evaluate=0.0), "auto", f=F, tied={}),
        lambda *args: compute_client_reply(*args, False),
        model,
    )
    for name in ("plain", "control"):
        np.testing.assert_allclose(result[name], baseline[name], atol=1e-4)


def test_with_the_option_missing_clients_vote_for_no_change() -> None:
    def send_differences_or_nan(node: int, sent: Arrays) -> Arrays:
        return {"w": np.full(100, 0.1 if node < 4 else np.nan, np.float32), "other": np.zeros(1, np.float32)}

    model = {"w": INITIAL_WEIGHTS, "other": np.ones(1, np.float32), "unused": np.full(1, 2, np.float32)}
    result = train_model(
        strategy := Robust(DifferenceAddingFedAvg(), "trimmed_mean", f=F, differences="*"),
        send_differences_or_nan,
        model,
        1,
    )
    assert strategy.audit[0].votes == 1
    np.testing.assert_allclose(result["w"], INITIAL_WEIGHTS + 0.1, atol=1e-6)
    assert result["unused"] == 2


def test_a_server_of_the_older_api_adds_them_itself() -> None:
    clients, compute_step, w = SimpleClientManager(), make_client_step(INITIAL_WEIGHTS), INITIAL_WEIGHTS
    for cid in range(CLIENTS):
        clients.register(StubClientProxy(str(cid)))
    strategy = legacy.Robust(older.FedAvg(), "bounded_mean", f=F, differences="*")
    for number in range(1, ROUNDS + 1):
        results = [
            (client, FitRes(legacy.OK, ndarrays_to_parameters([compute_step(int(client.cid), w)]), 1, {}))
            for client, _ in strategy.configure_fit(number, ndarrays_to_parameters([w]), clients)
        ]
        w = w + parameters_to_ndarrays(strategy.aggregate_fit(number, results, [])[0])[0]
    assert measure_remaining_distance(w) < 0.5


def test_a_wrong_option_ends_the_run_before_any_training() -> None:
    def exit_if_trained(node: int, sent: Arrays) -> Arrays:
        raise SystemExit

    with pytest.raises(SpecError, match="differences='x' names none"):
        train_model(
            Robust(DifferenceAddingFedAvg(), f=F, differences=("w", "x")), exit_if_trained, {"w": INITIAL_WEIGHTS}
        )
    with pytest.raises(SpecError, match=r"FedAvg .* remove differences"):
        train_model(Robust(FedAvg(), f=F, differences="*"), exit_if_trained, {"w": INITIAL_WEIGHTS})
    with pytest.raises(ArgumentError, match="differences must be patterns"):
        Robust(DifferenceAddingFedAvg(), f=F, differences=True)


def test_noise_at_the_server_needs_weights() -> None:
    with pytest.raises(SpecError, match="does not hold with differences"):
        Robust(make_dp_strategy_with_accountant(), "auto", differences="*")


@pytest.mark.parametrize("follows_advice", [True, False])
def test_scaffold_converges_if_clients_send_their_control_variate_minus_the_servers(follows_advice: bool) -> None:
    optima = TARGET_OFFSET + 10 * NOISE
    controls = np.zeros_like(optima)
    controls[0] = 10 * INITIAL_WEIGHTS  # a stale control variate, whose correction is clipped

    def compute_scaffold_step(node: int, sent: Arrays) -> Arrays:
        gradient = sent["w"] - optima[node]
        step = -0.3 * (gradient + sent["control"] - controls[node])
        reference = sent["control"] if follows_advice else controls[node].copy()
        controls[node] = gradient
        return {"w": step, "control": gradient - reference}

    strategy = Robust(DifferenceAddingFedAvg(), "auto", f=F, differences="*")
    model = train_model(strategy, compute_scaffold_step, {"w": INITIAL_WEIGHTS, "control": controls.mean(0)}, 20)
    error = np.linalg.norm(model["w"] - optima.mean(0)) / np.linalg.norm(INITIAL_WEIGHTS)
    assert error < 0.1 if follows_advice else error > 0.5
