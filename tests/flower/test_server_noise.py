"""With `Robust`, the guarantee of Flower's noise holds. All other uses of its wrappers are refused."""

import copy
import errno
import inspect
import re
from itertools import pairwise

import numpy as np
import pytest
from flwr.app import MetricRecord
from flwr.common import ndarrays_to_parameters
from flwr.server import strategy as older
from flwr.serverapp import strategy as newer
from flwr.serverapp.strategy import FedAvg

from byzflow.aggregation import state as memory
from byzflow.errors import ArgumentError, CheckpointError, SpecError
from byzflow_flower import LocalGrid, Robust, legacy
from tests.flower import comparison
from tests.flower.federation import (
    BATCH_NORM,
    CLIENTS,
    make_client,
    make_grid,
    make_initial_model,
    make_reply,
    run_strategy,
    to_numpy,
)
from tests.flower.private_strategies import (
    DP_CLIENTS,
    FIXED_CLIPPING_SIDES,
    PRIVATE_AGGREGATOR,
    WORST_CASE_REPLIES,
    ZERO_MODEL,
    make_dp_strategy_with_accountant,
    run_round_with_fixed_noise,
    wrap_with_dp_clipping,
)
from tests.flower.unreliable_grids import train_until_interrupted
from tests.tiers import weekly_case

NO_GUARANTEE = "Flower's privacy guarantee does not hold"
CLIPPING_SIDES = (*FIXED_CLIPPING_SIDES, "ServerSideAdaptive", "ClientSideAdaptive")


def measure_l2_distance(first, second):
    return float(np.sqrt(sum(np.square(first[name].astype(float) - second[name]).sum() for name in first)))


@pytest.mark.medium
@pytest.mark.parametrize("side", FIXED_CLIPPING_SIDES)
def test_on_the_hard_input_one_client_moves_the_model_by_its_share(side, caplog):
    with caplog.at_level("INFO", "flwr"):
        whole = run_round_with_fixed_noise(
            Robust(make_dp_strategy_with_accountant(side), PRIVATE_AGGREGATOR), WORST_CASE_REPLIES, ZERO_MODEL
        )
    for node in (0, DP_CLIENTS - 1):
        neighbour = run_round_with_fixed_noise(
            Robust(make_dp_strategy_with_accountant(side), PRIVATE_AGGREGATOR),
            [*WORST_CASE_REPLIES[:node], ZERO_MODEL, *WORST_CASE_REPLIES[node + 1 :]],
            ZERO_MODEL,
        )
        assert measure_l2_distance(whole, neighbour) == pytest.approx(0.9 / DP_CLIENTS, rel=1e-4)
    noise = run_round_with_fixed_noise(
        Robust(make_dp_strategy_with_accountant(side), PRIVATE_AGGREGATOR), [ZERO_MODEL] * DP_CLIENTS, ZERO_MODEL
    )
    assert whole["w"] == pytest.approx(0.9 * 8 / DP_CLIENTS + noise["w"], abs=1e-6)
    assert re.search(r"noise covers.*model alone", caplog.text)
    assert "malicious client moves" in caplog.text
    assert NO_GUARANTEE not in caplog.text


@pytest.mark.medium
@pytest.mark.parametrize("side", FIXED_CLIPPING_SIDES)
def test_the_noise_has_the_counted_size_and_no_seed_repeats_it(side):
    app, noises = (
        make_client(lambda message, arrays, metrics: make_reply(message, arrays | {"w": arrays["w"] - 1}, metrics)),
        [],
    )
    for _ in range(2):
        np.random.seed(0)
        nodes, model = LocalGrid(dict.fromkeys(range(2), app)), make_initial_model(w=np.zeros(40_000))
        noises.append(
            to_numpy(
                run_strategy(
                    Robust(make_dp_strategy_with_accountant(side, n=2), PRIVATE_AGGREGATOR), nodes, 1, model
                ).arrays
            )["w"]
            / (4.0 / 2)
        )
    assert abs(np.corrcoef(noises)[0, 1]) < 0.035  # each bound is 7 standard errors
    assert abs(noises[0].mean()) < 0.035
    assert noises[0].std() == pytest.approx(1, abs=0.025)
    assert np.mean(abs(noises[0]) > 1.96) == pytest.approx(0.05, abs=0.008)


@pytest.mark.medium
@pytest.mark.parametrize("side", FIXED_CLIPPING_SIDES)
@pytest.mark.parametrize("declared", [DP_CLIENTS, 10, 40])
def test_without_an_accountant_one_client_moves_the_model_by_its_share(side, declared):
    """Flower's wrapper then accepts any number of clients."""

    def run_round(first):
        strategy = Robust(wrap_with_dp_clipping(side, FedAvg(fraction_evaluate=0.0), declared), "auto")
        return run_round_with_fixed_noise(strategy, [first, *WORST_CASE_REPLIES[1:]], ZERO_MODEL)

    share = 1 / max(declared, DP_CLIENTS)
    for neighbour in (ZERO_MODEL, None):
        distance = measure_l2_distance(run_round({"w": np.float32([1e6])}), run_round(neighbour))
        assert distance == pytest.approx(share, rel=1e-4)


NON_PRIVATE_OPTIONS = [
    {"aggregator": "mean"},
    {"aggregator": "krum", "f": 2},
    {"aggregator": "median"},
    {"aggregator": "clipping(c=2.0) | mean"},
    {"aggregator": "clipping(c=1.0) | median"},
    {"aggregator": "momentum | clipping(c=1.0) | mean"},
    {"aggregator": "centered_clipping(tau=1.0)"},
    {"aggregator": PRIVATE_AGGREGATOR, "per_layer": True},
    {"aggregator": PRIVATE_AGGREGATOR, "examples_cap": 50},
    {"aggregator": PRIVATE_AGGREGATOR, "sizes": {1: 5}},
    {"aggregator": PRIVATE_AGGREGATOR, "buffers": "median"},
]


@pytest.mark.parametrize("options", NON_PRIVATE_OPTIONS, ids=str)
def test_an_accountant_with_another_aggregator_is_refused(options):
    class OuterStrategy(FedAvg):
        def __init__(self, inner):
            self.hidden = inner

    for strategy in (
        *map(make_dp_strategy_with_accountant, FIXED_CLIPPING_SIDES),
        OuterStrategy(make_dp_strategy_with_accountant()),
    ):
        with pytest.raises(
            SpecError, match=rf"{NO_GUARANTEE} with .*'clipping\(c=1.0\) \| mean' alone, or .* at the sites"
        ):
            Robust(strategy, **options)


def test_a_clipping_norm_that_changes_later_is_refused():
    robust = Robust(make_dp_strategy_with_accountant(), PRIVATE_AGGREGATOR)
    robust.clipping_norm = 0.1
    with pytest.raises(SpecError, match=NO_GUARANTEE):
        run_round_with_fixed_noise(robust, WORST_CASE_REPLIES, ZERO_MODEL)


@pytest.mark.medium
@pytest.mark.parametrize("side", CLIPPING_SIDES)
@pytest.mark.parametrize("api", [newer, older], ids=["newer", "older"])
def test_each_wrapper_and_order_that_would_break_the_guarantee_is_refused(api, side):
    robust = Robust if api is newer else legacy.Robust
    choices = [{"aggregator": "mean"}, {"aggregator": "median", "f": 2}, {"aggregator": "krum"}]
    if api is older or side not in FIXED_CLIPPING_SIDES:
        choices += [{}, {"aggregator": "auto", "f": 2}, {"aggregator": PRIVATE_AGGREGATOR}]
    for options in choices:
        with pytest.raises(SpecError, match=NO_GUARANTEE):
            robust(wrap_with_dp_clipping(side, api.FedAvg(), api=api), **options)
    app = comparison.StrategyAndClients(lambda: wrap_with_dp_clipping(side, robust(api.FedAvg()), CLIENTS, api=api))
    with pytest.raises(SpecError, match=f"{NO_GUARANTEE} with Robust inside DifferentialPrivacy{side}"):
        comparison.run_app(app, 1)


class SavingFedAvg(FedAvg):
    def aggregate_train(self, server_round, replies):
        self.saved, metrics = super().aggregate_train(server_round, replies)
        return self.saved, metrics


class CheckingFedAvg(FedAvg):
    def _check_and_log_replies(self, replies, *args, **kwargs):
        self.saved = replies
        return super()._check_and_log_replies(replies, *args, **kwargs)


class SamplingFedAvg(FedAvg):
    def configure_train(self, *args):
        return super().configure_train(*args)


def make_inner_strategies(api):
    """Return one of each of Flower's strategies, by name."""
    required = {"client_learning_rate": 0.1, "proximal_mu": 0.1, "initial_parameters": ndarrays_to_parameters([])}
    strategies = {}
    for name in api.__all__:
        kind = getattr(api, name)
        if isinstance(kind, type) and issubclass(kind, api.Strategy) and not inspect.isabstract(kind):
            parameters = inspect.signature(kind).parameters
            if "strategy" not in parameters:
                strategies[name] = kind(**{key: value for key, value in required.items() if key in parameters})
    return strategies


@pytest.mark.medium
@pytest.mark.parametrize("side", CLIPPING_SIDES)
@pytest.mark.parametrize("api", [newer, older], ids=["newer", "older"])
def test_each_strategy_inside_each_wrapper_is_refused_or_keeps_the_bound(api, side):
    robust = Robust if api is newer else legacy.Robust
    strategies = make_inner_strategies(api)
    assert {"FedAvg", "FedAdam", "FedAdagrad", "FedAvgM", "FedMedian", "QFedAvg"} <= strategies.keys()
    if api is newer:
        strategies |= {kind.__name__: kind() for kind in (SavingFedAvg, CheckingFedAvg, SamplingFedAvg)}
    accepted = set()
    for name, inner in strategies.items():
        inner.fraction_evaluate = 0.0
        try:
            runs = [robust(wrap_with_dp_clipping(side, copy.deepcopy(inner), 4, api=api)) for _ in range(2)]
        except (SpecError, ArgumentError) as error:
            assert NO_GUARANTEE in str(error) or "sends trees" in str(error)  # noqa: PT017
            continue
        accepted.add(name)
        models = [
            run_round_with_fixed_noise(run, [first, *WORST_CASE_REPLIES[:3]], ZERO_MODEL)
            for run, first in zip(runs, [{"w": np.float32([1e6])}, ZERO_MODEL], strict=True)
        ]
        assert measure_l2_distance(*models) == pytest.approx(1 / 4, rel=1e-4)
    is_supported = api is newer and side in FIXED_CLIPPING_SIDES
    assert accepted == ({"FedAvg", "FedProx", "SamplingFedAvg"} if is_supported else set())


@pytest.mark.parametrize("aggregator", ["auto", PRIVATE_AGGREGATOR])
def test_a_step_before_the_noise_is_named_and_no_guarantee_is_logged(aggregator, caplog):
    with caplog.at_level("INFO", "flwr"), pytest.raises(SpecError, match=r"SavingFedAvg\.aggregate_train.*evaluate_fn"):
        Robust(wrap_with_dp_clipping("ServerSideFixed", SavingFedAvg()), aggregator)
    assert "preserves" not in caplog.text


def test_a_step_that_is_replaced_later_is_refused_before_training():
    inner = FedAvg()
    robust = Robust(wrap_with_dp_clipping("ServerSideFixed", inner))
    inner.aggregate_train = newer.FedAdam().aggregate_train
    with pytest.raises(SpecError, match=r"FedAvg\.aggregate_train"):
        run_round_with_fixed_noise(robust, [], ZERO_MODEL)


def test_a_wrapper_without_noise_promises_nothing(caplog):
    Robust(wrap_with_dp_clipping("ServerSideFixed", FedAvg(), noise=0.0), f=1)
    run_strategy(wrap_with_dp_clipping("ServerSideFixed", Robust(FedAvg(), f=1), CLIENTS, noise=0.0), make_grid(), 1)
    assert NO_GUARANTEE not in caplog.text


def test_flower_refuses_an_accountant_around_robust():
    with pytest.raises(ValueError, match="FedAvg"):
        make_dp_strategy_with_accountant(inner=Robust(FedAvg(), PRIVATE_AGGREGATOR))


@pytest.mark.slow
@pytest.mark.parametrize("dtype", [np.float32, weekly_case(np.float64)])
def test_no_client_moves_the_model_by_more_than_its_share(dtype):
    n, rng = 5, np.random.default_rng(0)
    model = {name: rng.normal(size=3).astype(dtype) for name in ("a", "b")}
    model |= {"twin": model["a"].copy(), **BATCH_NORM}
    weights, largest = ("a", "b", "twin"), np.finfo(dtype).max

    def make_constant_arrays(value, names=weights):
        return {name: np.full(3, value, dtype) for name in names}

    hostile_replies = [make_constant_arrays(value) for value in (1e6, -1e30, largest, -largest, np.nan, np.inf)]
    hostile_replies += [
        None,
        {},
        make_constant_arrays(9, ["a"]),
        make_constant_arrays(9, ["a", "b"]),
        make_constant_arrays(9) | {"more": np.ones(2)},
    ]
    hostile_replies += [make_constant_arrays(9) | {name: values + 1 for name, values in BATCH_NORM.items()}]
    for others in (
        [make_constant_arrays(2), make_constant_arrays(-3), make_constant_arrays(0.1), make_constant_arrays(7)],
        [make_constant_arrays(2), None, make_constant_arrays(9, ["b"]), make_constant_arrays(np.nan)],
    ):
        neighbour = run_round_with_fixed_noise(
            Robust(make_dp_strategy_with_accountant(n=n), PRIVATE_AGGREGATOR), [model, *others], model
        )
        for hostile_reply in hostile_replies:
            assert (
                measure_l2_distance(
                    run_round_with_fixed_noise(
                        Robust(make_dp_strategy_with_accountant(n=n), PRIVATE_AGGREGATOR),
                        [hostile_reply, *others],
                        model,
                    ),
                    neighbour,
                )
                <= 1.0001 / n
            )


def test_no_array_depends_on_clients_without_noise():
    model = {"w": np.ones(3, np.float32), "frozen": np.ones(2, np.float32), "ids": np.arange(4), **BATCH_NORM}

    def run_round_with_shift(shift):
        answer = {name: values + shift for name, values in model.items() if name not in ("frozen", "ids")}
        return run_round_with_fixed_noise(
            Robust(make_dp_strategy_with_accountant(n=3), PRIVATE_AGGREGATOR, trained=("w", "norm.*", "steps")),
            [answer] * 3,
            model,
        )

    first, second = run_round_with_shift(1), run_round_with_shift(0)
    for name in model.keys() - {"w"}:
        np.testing.assert_array_equal(first[name], model[name], strict=True)
    assert measure_l2_distance(first, second) == pytest.approx(1, abs=1e-5)
    assert (second["w"] != 1).all()


@pytest.mark.medium
@pytest.mark.parametrize("broken", [1, CLIENTS])
def test_clients_that_send_nan_stop_no_round_and_skip_no_noise(broken):
    def reply_with_nan(message, arrays, metrics):
        later = message.content["config"]["server-round"] > 1 or broken == 1
        return make_reply(
            message, {name: values * (np.nan if later else 1) for name, values in arrays.items()}, metrics
        )

    counts, models = [], []
    inner = FedAvg(train_metrics_aggr_fn=lambda contents, key: counts.append(len(contents)) or MetricRecord())
    robust = Robust(make_dp_strategy_with_accountant(n=CLIENTS, inner=inner), PRIVATE_AGGREGATOR)
    clients = make_grid(hostile=dict.fromkeys(range(broken), make_client(reply_with_nan)))
    robust.start(clients, make_initial_model(), 3, evaluate_fn=lambda number, arrays: models.append(to_numpy(arrays)))
    assert robust.privacy_spent().num_releases == 3
    assert all(0 < measure_l2_distance(first, second) < np.inf for first, second in pairwise(models))
    assert counts == ([CLIENTS - 1] * 3 if broken == 1 else [CLIENTS])


@pytest.mark.medium
@pytest.mark.parametrize("side", CLIPPING_SIDES)
@pytest.mark.parametrize("api", [newer, older], ids=["newer", "older"])
def test_a_step_of_zero_stops_no_wrapper(api, side):
    app = comparison.StrategyAndClients(
        lambda: wrap_with_dp_clipping(side, api.FedAvg(), CLIENTS, 0.0, api),
        lambda arrays, config, _: (arrays, 5, {"norm_bit": 0}),
    )
    np.testing.assert_allclose(
        comparison.run_app(app, 2, f=1)[-1]["model"][0], comparison.make_initial_arrays()[0], atol=1e-6
    )


@pytest.mark.medium
def test_a_resumed_run_has_the_epsilon_of_one_that_never_stopped(tmp_path, caplog):
    whole = Robust(make_dp_strategy_with_accountant(n=CLIENTS), PRIVATE_AGGREGATOR)
    run_strategy(whole, make_grid(), 5)
    for at in (3, 4):
        train_until_interrupted(
            Robust(make_dp_strategy_with_accountant(n=CLIENTS), PRIVATE_AGGREGATOR, checkpoint=tmp_path), at=at
        )
    resumed = Robust(make_dp_strategy_with_accountant(n=CLIENTS), PRIVATE_AGGREGATOR, checkpoint=tmp_path)
    run_strategy(resumed, make_grid(), 5)
    assert resumed.privacy_spent() == whole.privacy_spent()
    assert whole.privacy_spent().num_releases == 5
    assert NO_GUARANTEE not in caplog.text
    assert "no checkpoint holds" not in caplog.text


@pytest.mark.medium
def test_a_resumed_run_ends_at_max_epsilon(tmp_path):
    def make_strategy_with_budget(**options):
        return Robust(make_dp_strategy_with_accountant(n=CLIENTS, max_epsilon=2.0), PRIVATE_AGGREGATOR, **options)

    train_until_interrupted(make_strategy_with_budget(checkpoint=tmp_path), at=3, rounds=9)
    runs = [
        make_strategy_with_budget(),
        make_strategy_with_budget(checkpoint=tmp_path),
        make_strategy_with_budget(checkpoint=tmp_path),
    ]
    for strategy in runs:
        with pytest.raises(Exception, match="would exceed max_epsilon"):
            run_strategy(strategy, make_grid(), 9)
    assert [len(strategy.audit) for strategy in runs] == [3, 1, 0]
    assert len({strategy.privacy_spent() for strategy in runs}) == 1


def test_a_round_that_cannot_be_saved_is_not_sent(tmp_path, monkeypatch):
    def raise_disk_full(*_):
        raise OSError(errno.ENOSPC, "No space left on device")

    evaluated_rounds = []
    robust = Robust(
        make_dp_strategy_with_accountant(n=CLIENTS, inner=FedAvg()), PRIVATE_AGGREGATOR, checkpoint=tmp_path
    )
    monkeypatch.setattr(memory.os, "fsync", raise_disk_full)
    with pytest.raises(CheckpointError, match=r"round 1 .*not saved.*No space"):
        robust.start(
            make_grid(), make_initial_model(), 2, evaluate_fn=lambda number, arrays: evaluated_rounds.append(number)
        )
    assert (evaluated_rounds, robust.evaluate_audit) == ([0], [])


@pytest.mark.medium
def test_a_checkpoint_that_would_count_too_little_is_refused(tmp_path):
    def resume_private_run(folder, **options):
        run_strategy(
            Robust(
                make_dp_strategy_with_accountant(n=CLIENTS, **options), PRIVATE_AGGREGATOR, checkpoint=tmp_path / folder
            ),
            make_grid(),
            3,
        )

    run_strategy(Robust(FedAvg(), PRIVATE_AGGREGATOR, checkpoint=tmp_path / "without"), make_grid(), 1)
    with pytest.raises(CheckpointError, match="holds no privacy accountant"):
        resume_private_run("without")
    resume_private_run("with")
    with pytest.raises(CheckpointError, match="holds another privacy accountant"):
        resume_private_run("with", max_epsilon=9.0)
    (tmp_path / "with" / "flower.safetensors").write_bytes(b"torn")
    with pytest.raises(CheckpointError, match=r"earlier one.*too little"):
        resume_private_run("with")
