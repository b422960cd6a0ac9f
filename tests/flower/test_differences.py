"""Clients that send differences or gradients are protected, and programs whose clients send weights do not change."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from flwr.app import ArrayRecord
from flwr.clientapp import ClientApp
from flwr.common import FitRes, ndarrays_to_parameters, parameters_to_ndarrays
from flwr.server import SimpleClientManager
from flwr.server import strategy as older
from flwr.serverapp.strategy import FedAdam, FedAvg

from byzflow.errors import ArgumentError, SpecError
from byzflow_flower import LocalGrid, Robust, legacy
from tests.flower.federation import numpy, record, reply
from tests.flower.test_legacy import Client
from tests.flower.test_server_noise import needs_accountant, private
from tests.tiers import weekly_case

CLIENTS, F, ROUNDS = 7, 2, 12
RNG = np.random.default_rng(0)
FIRST = RNG.normal(size=100).astype(np.float32)
WAY = 0.3 * RNG.normal(size=100).astype(np.float32)
NOISE = 0.03 * RNG.normal(size=(CLIENTS, 100)).astype(np.float32)
SEEM = "seem to be differences"
Arrays = dict[str, np.ndarray]
Fit = Callable[[int, Arrays], Arrays]


def make_change(first: np.ndarray, factor: float = -4) -> Callable[[int, np.ndarray], np.ndarray]:
    """Return the step of a node towards `first + WAY`. The first F nodes multiply theirs by `factor`."""
    return lambda node, w: (factor if node < F else 1) * 0.3 * (first + WAY + NOISE[node] - w)


def make_grid(fit: Fit) -> LocalGrid:
    app = ClientApp()

    @app.train()
    def answer(message: Any, context: Any) -> Any:
        return reply(message, fit(context.node_id, numpy(message.content["arrays"])), {"num-examples": 1})

    return LocalGrid(dict.fromkeys(range(CLIENTS), app))


def run(strategy: Any, fit: Fit, model: Arrays, rounds: int = ROUNDS) -> Arrays:
    return numpy(strategy.start(make_grid(fit), record(model), num_rounds=rounds).arrays)


def measure_rest(w: np.ndarray, first: np.ndarray = FIRST) -> float:
    return float(np.linalg.norm(w - first - WAY) / np.linalg.norm(WAY))


class Adding(FedAvg):
    """Adds a multiple of the average to the arrays whose names do not begin with "plain"."""

    def __init__(self, factor: float = 1) -> None:
        super().__init__(fraction_evaluate=0.0)
        self.factor = factor

    def configure_train(self, server_round: int, arrays: ArrayRecord, config: Any, grid: Any) -> Any:
        self.sent = numpy(arrays)
        return super().configure_train(server_round, arrays, config, grid)

    def aggregate_train(self, server_round: int, replies: Any) -> Any:
        average, metrics = super().aggregate_train(server_round, replies)
        arrays = numpy(average)
        added = {k: self.sent[k] + self.factor * v for k, v in arrays.items() if not k.startswith("plain")}
        return record(arrays | added), metrics


class Logging(FedAvg):
    def aggregate_train(self, server_round: int, replies: Any) -> Any:
        return super().aggregate_train(server_round, replies)


class LoggingAdam(FedAdam):
    def aggregate_train(self, server_round: int, replies: Any) -> Any:
        return super().aggregate_train(server_round, replies)


@pytest.mark.parametrize("aggregator", ["auto", weekly_case("bounded_mean"), weekly_case("arc | caf")])
@pytest.mark.parametrize(
    ("scale", "factor"),
    [(1, 1), (0, 1), (1e-3, 1), (1, -0.5), (1, -0.01)],
    ids=["differences", "zero model", "tiny model", "gradients", "long gradients"],
)
def test_they_are_protected_as_weights_are(aggregator: str, scale: float, factor: float, caplog: Any) -> None:
    first = scale * FIRST
    change = make_change(first)
    twin = Robust(FedAvg(fraction_evaluate=0.0), aggregator, f=F)
    weights = run(twin, lambda node, sent: {"w": sent["w"] + change(node, sent["w"])}, {"w": first})
    assert SEEM not in caplog.text
    strategy = Robust(Adding(factor), aggregator, f=F)
    result = run(strategy, lambda node, sent: {"w": change(node, sent["w"]) / factor}, {"w": first})
    assert measure_rest(result["w"], first) < 1.5 * measure_rest(weights["w"], first) + 0.05 < 0.6
    assert caplog.text.count(SEEM) == 1


def test_the_first_round_withstands_a_reply_as_long_as_the_model() -> None:
    change = make_change(FIRST)

    def fit(node: int, sent: Arrays) -> Arrays:
        return {"w": sent["w"] if node < F else change(node, sent["w"])}  # it looks like weights

    for rounds, most in [(1, 1.1), (ROUNDS, 0.6)]:
        assert measure_rest(run(Robust(Adding(), "bounded_mean", f=F), fit, {"w": FIRST}, rounds)["w"]) < most


@pytest.mark.parametrize("kind", [weekly_case(FedAvg), Logging, weekly_case(LoggingAdam)])
@pytest.mark.parametrize(
    ("first", "fit"),
    [
        (FIRST, lambda node, w: w + make_change(FIRST)(node, w)),
        (0 * FIRST, lambda node, w: w + make_change(0 * FIRST)(node, w)),
        (1e-6 * FIRST, lambda node, w: w + make_change(FIRST)(node, w)),
        (FIRST, lambda node, w: w + 100 * (WAY + NOISE[node])),
        (FIRST, lambda node, w: 0.01 * w if node < F else w + NOISE[node]),
        (10 * FIRST, lambda node, w: WAY + NOISE[node]),
        (FIRST, lambda node, w: 0.1 * w + 0.1 * NOISE[node]),
    ],
    ids=["usual", "zero model", "tiny model", "long updates", "f send differences", "forgetting", "shrinking"],
)
def test_programs_with_weights_do_not_change(kind: Any, first: np.ndarray, fit: Any, caplog: Any) -> None:
    strategies = [Robust(kind(fraction_evaluate=0.0), f=F, differences=option) for option in (None, ())]
    models = [run(each, lambda node, sent: {"w": fit(node, sent["w"])}, {"w": first}, 5) for each in strategies]
    np.testing.assert_array_equal(models[0]["w"], models[1]["w"])
    assert SEEM not in caplog.text


class Mixing(Adding):
    def aggregate_train(self, server_round: int, replies: Any) -> Any:
        average, metrics = FedAvg.aggregate_train(self, server_round, replies)
        return record({k: v + self.factor * (numpy(average)[k] - v) for k, v in self.sent.items()}), metrics


@pytest.mark.parametrize("factor", [0.2, 0.01])
def test_a_server_that_moves_towards_small_weights_does_not_change(factor: float, caplog: Any) -> None:
    strategies = [Robust(Mixing(factor), f=F, differences=option) for option in (None, ())]
    models = [run(each, lambda node, sent: {"w": WAY + NOISE[node]}, {"w": FIRST}, 5) for each in strategies]
    np.testing.assert_array_equal(models[0]["w"], models[1]["w"])
    assert SEEM not in caplog.text


@pytest.mark.parametrize("option", [None, "*"])
def test_differences_of_buffers_are_added_too(option: str | None) -> None:
    change = make_change(FIRST)
    model = {"w": FIRST, "norm.running_var": np.ones(3, np.float32), "norm.num_batches_tracked": np.array(0)}

    def fit(node: int, sent: Arrays) -> Arrays:
        variance = np.full(3, 1e6 if node < F else 0.5, np.float32)
        return {"w": change(node, sent["w"]), "norm.running_var": variance, "norm.num_batches_tracked": np.array(10)}

    result = run(Robust(Adding(), "auto", f=F, differences=option), fit, model, 4)
    np.testing.assert_allclose(result["norm.running_var"], np.full(3, 3, np.float32), atol=0.1)
    assert result["norm.running_var"].dtype == np.float32
    np.testing.assert_array_equal(result["norm.num_batches_tracked"], np.array(40), strict=True)


def test_the_option_names_a_part_of_the_model(caplog: Any) -> None:
    change = make_change(FIRST)

    def fit(node: int, sent: Arrays, is_difference: bool = True) -> Arrays:
        control = change(node, sent["control"]) + (0 if is_difference else sent["control"])
        return {"plain": sent["plain"] + change(node, sent["plain"]), "control": control}

    model = {"plain": FIRST, "control": FIRST, "control.unused": FIRST}
    result = run(Robust(Adding(), "auto", f=F, differences="control*"), fit, model)
    twin = run(Robust(FedAvg(fraction_evaluate=0.0), "auto", f=F, tied={}), lambda *args: fit(*args, False), model)
    for name in ("plain", "control"):
        np.testing.assert_allclose(result[name], twin[name], atol=1e-4)
    assert SEEM not in caplog.text


def test_with_the_option_missing_clients_vote_for_no_change() -> None:
    def fit(node: int, sent: Arrays) -> Arrays:
        return {"w": np.full(100, 0.1 if node < 4 else np.nan, np.float32), "other": np.zeros(1, np.float32)}

    model = {"w": FIRST, "other": np.ones(1, np.float32), "unused": np.full(1, 2, np.float32)}
    result = run(strategy := Robust(Adding(), "trimmed_mean", f=F, differences="*"), fit, model, 1)
    assert strategy.audit[0].votes == 1
    np.testing.assert_allclose(result["w"], FIRST + 0.1, atol=1e-6)
    assert result["unused"] == 2


@pytest.mark.parametrize("stop", [1, 3])
def test_a_resumed_run_reads_the_replies_as_before(stop: int, tmp_path: Path) -> None:
    change = make_change(FIRST)

    def train(rounds: int, **options: Any) -> Arrays:
        strategy = Robust(Adding(), "bounded_mean", f=F, **options)
        return run(strategy, lambda node, sent: {"w": change(node, sent["w"])}, {"w": FIRST}, rounds)

    train(stop, checkpoint=tmp_path)
    np.testing.assert_array_equal(train(5, checkpoint=tmp_path)["w"], train(5)["w"])


@pytest.mark.parametrize("option", [None, "*"])
def test_a_server_of_the_older_api_adds_them_itself(option: str | None) -> None:
    clients, change, w = SimpleClientManager(), make_change(FIRST), FIRST
    for cid in range(CLIENTS):
        clients.register(Client(str(cid)))
    strategy = legacy.Robust(older.FedAvg(), "bounded_mean", f=F, differences=option)
    for number in range(1, ROUNDS + 1):
        results = [
            (client, FitRes(legacy.OK, ndarrays_to_parameters([change(int(client.cid), w)]), 1, {}))
            for client, _ in strategy.configure_fit(number, ndarrays_to_parameters([w]), clients)
        ]
        w = w + parameters_to_ndarrays(strategy.aggregate_fit(number, results, [])[0])[0]
    assert measure_rest(w) < 0.5


def test_a_wrong_option_ends_the_run_before_any_training() -> None:
    def fail(node: int, sent: Arrays) -> Arrays:
        raise SystemExit

    with pytest.raises(SpecError, match="differences='x' names none"):
        run(Robust(Adding(), f=F, differences=("w", "x")), fail, {"w": FIRST})
    with pytest.raises(SpecError, match=r"FedAvg .* remove differences"):
        run(Robust(FedAvg(), f=F, differences="*"), fail, {"w": FIRST})
    with pytest.raises(ArgumentError, match="differences must be patterns"):
        Robust(Adding(), f=F, differences=True)


@needs_accountant
def test_noise_at_the_server_needs_weights() -> None:
    with pytest.raises(SpecError, match="does not hold with differences"):
        Robust(private(), "auto", differences="*")


@pytest.mark.parametrize("follows_advice", [True, False])
def test_scaffold_converges_if_clients_send_their_control_variate_minus_the_servers(follows_advice: bool) -> None:
    optima = WAY + 10 * NOISE
    controls = np.zeros_like(optima)
    controls[0] = 10 * FIRST  # a stale control variate, whose correction is clipped

    def fit(node: int, sent: Arrays) -> Arrays:
        gradient = sent["w"] - optima[node]
        step = -0.3 * (gradient + sent["control"] - controls[node])
        reference = sent["control"] if follows_advice else controls[node].copy()
        controls[node] = gradient
        return {"w": step, "control": gradient - reference}

    strategy = Robust(Adding(), "auto", f=F, differences="*")
    model = run(strategy, fit, {"w": FIRST, "control": controls.mean(0)}, 20)
    error = np.linalg.norm(model["w"] - optima.mean(0)) / np.linalg.norm(FIRST)
    assert error < 0.1 if follows_advice else error > 0.5
