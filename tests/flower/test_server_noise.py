"""With `Robust`, an epsilon that Flower prints is true. All other uses of its wrappers are refused or warned of."""

from __future__ import annotations

import errno
from itertools import pairwise
from types import SimpleNamespace
from unittest import mock

import flwr.serverapp
import numpy as np
import pytest
from flwr.app import MetricRecord
from flwr.clientapp import ClientApp
from flwr.server import strategy as older
from flwr.serverapp import strategy as newer
from flwr.serverapp.strategy import FedAvg

from byzflow.aggregation import state as memory
from byzflow.errors import CheckpointError, SpecError
from byzflow_flower import LocalGrid, Robust, legacy
from byzflow_flower.robust import privacy
from tests.flower import twins
from tests.flower.federation import BATCH_NORM, CLIENTS, client, grid, initial, numpy, record, reply, train
from tests.flower.test_checkpoint import stopped
from tests.tiers import weekly_case

PROVEN = "clipping(c=1.0) | mean"
FALSE = "Flower's privacy guarantee does not hold"
N = 20
FIXED = ("ServerSideFixed", "ClientSideFixed")
SIDES = (*FIXED, "ServerSideAdaptive", "ClientSideAdaptive")
needs_accountant = pytest.mark.skipif(not hasattr(flwr.serverapp, "PrivacyConfig"), reason="this Flower has none")


def wrapper(side, inner, n=N, noise=4.0, api=newer, **options):
    kind = getattr(api, f"DifferentialPrivacy{side}Clipping")
    return kind(inner, noise, 1.0, n, **options) if side in FIXED else kind(inner, noise, n, clipped_count_stddev=9.0)


def private(side="ServerSideFixed", n=N, max_epsilon=None, inner=None):
    app = flwr.serverapp
    relation, sampling = app.NeighboringRelation.ADD_OR_REMOVE_ONE, app.SamplingMethod.NO_AMPLIFICATION
    accountant = app.RdpAccountant(
        app.PrivacyConfig(1e-5, n, relation, sampling, max_epsilon), orders=(2, 4, 8, 16, 32)
    )
    return wrapper(side, inner or FedAvg(fraction_evaluate=0.0), n, accountant=accountant)


def one_round(strategy, answers, model):
    """The model after a round in which node i sends answers[i], or fails for None. The noise is always the same."""
    app = ClientApp()

    @app.train()
    def answer(message, context):
        return reply(message, answers[context.node_id], {"num-examples": 1 + 99 * context.node_id, "norm_bit": 1})

    np.random.seed(0)
    with mock.patch.object(privacy, "os", SimpleNamespace(urandom=np.random.default_rng(0).bytes)):
        return numpy(train(strategy, LocalGrid(dict.fromkeys(range(len(answers)), app)), 1, record(model)).arrays)


def gap(one, other):
    return float(np.sqrt(sum(np.square(one[name].astype(float) - other[name]).sum() for name in one)))


ZERO = {"w": np.zeros(1, np.float32)}
HARD = [{"w": np.float32([0.9 if node < 14 else -0.9])} for node in range(N)]


@needs_accountant
@pytest.mark.parametrize("side", FIXED)
def test_on_the_hard_input_one_client_moves_the_model_by_its_share(side, caplog):
    with caplog.at_level("INFO", "flwr"):
        whole = one_round(Robust(private(side), PROVEN), HARD, ZERO)
    for node in (0, N - 1):
        neighbour = one_round(Robust(private(side), PROVEN), [*HARD[:node], ZERO, *HARD[node + 1 :]], ZERO)
        assert gap(whole, neighbour) == pytest.approx(0.9 / N, rel=1e-4)
    noise = one_round(Robust(private(side), PROVEN), [ZERO] * N, ZERO)
    assert whole["w"] == pytest.approx(0.9 * 8 / N + noise["w"], abs=1e-6)
    assert "The noise covers the model alone" in caplog.text
    assert "Each malicious client moves a step by up to" in caplog.text
    assert FALSE not in caplog.text


@needs_accountant
@pytest.mark.parametrize("side", FIXED)
def test_the_noise_has_the_counted_size_and_no_seed_repeats_it(side):
    app, noises = client(lambda m, a, s: reply(m, a | {"w": a["w"] - 1}, s)), []
    for _ in range(2):
        np.random.seed(0)
        nodes, model = LocalGrid(dict.fromkeys(range(2), app)), initial(w=np.zeros(40_000))
        noises.append(numpy(train(Robust(private(side, n=2), PROVEN), nodes, 1, model).arrays)["w"] / (4.0 / 2))
    assert abs(np.corrcoef(noises)[0, 1]) < 0.035  # each bound is 7 standard errors
    assert abs(noises[0].mean()) < 0.035
    assert noises[0].std() == pytest.approx(1, abs=0.025)
    assert np.mean(abs(noises[0]) > 1.96) == pytest.approx(0.05, abs=0.008)


def test_the_hard_input_breaks_the_guarantee_with_the_default_aggregator():
    def model(answers):
        return one_round(Robust(wrapper("ServerSideFixed", FedAvg(fraction_evaluate=0.0)), f=4), answers, ZERO)

    assert max(gap(model(HARD), model([*HARD[:i], ZERO, *HARD[i + 1 :]])) for i in (0, N - 1)) > 2 / N


OTHERS = [
    {"f": 2},
    {"f": 0},
    {"aggregator": "median"},
    {"aggregator": "clipping(c=2.0) | mean"},
    {"aggregator": "clipping(c=1.0) | median"},
    {"aggregator": "momentum | clipping(c=1.0) | mean"},
    {"aggregator": "centered_clipping(tau=1.0)"},
    {"aggregator": PROVEN, "per_layer": True},
    {"aggregator": PROVEN, "examples_cap": 50},
    {"aggregator": PROVEN, "sizes": {1: 5}},
    {"aggregator": PROVEN, "buffers": "median"},
]


@needs_accountant
@pytest.mark.parametrize("options", OTHERS, ids=str)
def test_an_accountant_with_another_aggregator_is_refused(options):
    class Around(FedAvg):
        def __init__(self, inner):
            self.hidden = inner

    for strategy in (*map(private, FIXED), Around(private())):
        with pytest.raises(SpecError, match=rf"{FALSE} with .*'clipping\(c=1.0\) \| mean' alone, or .* at the sites"):
            Robust(strategy, **options)


@needs_accountant
def test_a_clipping_norm_that_changes_later_is_refused():
    robust = Robust(private(), PROVEN)
    robust.clipping_norm = 0.1
    with pytest.raises(SpecError, match=FALSE):
        one_round(robust, HARD, ZERO)


@pytest.mark.parametrize("options", [{"f": 2}, {"f": 0}, {"aggregator": PROVEN}], ids=str)
@pytest.mark.parametrize("side", SIDES)
@pytest.mark.parametrize("api", [newer, older], ids=["newer", "older"])
def test_without_an_accountant_each_wrapper_and_order_is_warned_of(api, side, options, caplog):
    robust = Robust if api is newer else legacy.Robust
    robust(wrapper(side, api.FedAvg(), api=api), **options)
    assert caplog.text.count(FALSE) == 1

    def fit(arrays, config, client):
        return twins.fit(arrays, config, client)[0], 10, {"norm_bit": 1}

    twins.run(twins.App(lambda: wrapper(side, robust(api.FedAvg(), **options), CLIENTS, api=api), fit), 2)
    assert caplog.text.count(FALSE) == 2
    assert f"{FALSE} with Robust inside DifferentialPrivacy{side}" in caplog.text


def test_a_wrapper_without_noise_promises_nothing(caplog):
    Robust(wrapper("ServerSideFixed", FedAvg(), noise=0.0), f=1)
    train(wrapper("ServerSideFixed", Robust(FedAvg(), f=1), CLIENTS, noise=0.0), grid(), 1)
    assert FALSE not in caplog.text


@needs_accountant
def test_flower_refuses_an_accountant_around_robust():
    with pytest.raises(ValueError, match="FedAvg"):
        private(inner=Robust(FedAvg(), PROVEN))


@pytest.mark.slow
@needs_accountant
@pytest.mark.parametrize("dtype", [np.float32, weekly_case(np.float64)])
def test_no_client_moves_the_model_by_more_than_its_share(dtype):
    n, rng = 5, np.random.default_rng(0)
    model = {name: rng.normal(size=3).astype(dtype) for name in ("a", "b")}
    model |= {"twin": model["a"].copy(), **BATCH_NORM}
    weights, largest = ("a", "b", "twin"), np.finfo(dtype).max

    def filled(value, names=weights):
        return {name: np.full(3, value, dtype) for name in names}

    lies = [filled(value) for value in (1e6, -1e30, largest, -largest, np.nan, np.inf)]
    lies += [None, {}, filled(9, ["a"]), filled(9, ["a", "b"]), filled(9) | {"more": np.ones(2)}]
    lies += [filled(9) | {name: values + 1 for name, values in BATCH_NORM.items()}]
    for others in (
        [filled(2), filled(-3), filled(0.1), filled(7)],
        [filled(2), None, filled(9, ["b"]), filled(np.nan)],
    ):
        neighbour = one_round(Robust(private(n=n), PROVEN), [model, *others], model)
        for lie in lies:
            assert gap(one_round(Robust(private(n=n), PROVEN), [lie, *others], model), neighbour) <= 1.0001 / n


@needs_accountant
def test_no_array_depends_on_clients_without_noise():
    model = {"w": np.ones(3, np.float32), "frozen": np.ones(2, np.float32), "ids": np.arange(4), **BATCH_NORM}

    def after(shift):
        answer = {name: values + shift for name, values in model.items() if name not in ("frozen", "ids")}
        return one_round(Robust(private(n=3), PROVEN, trained=("w", "norm.*", "steps")), [answer] * 3, model)

    one, other = after(1), after(0)
    for name in model.keys() - {"w"}:
        np.testing.assert_array_equal(one[name], model[name], strict=True)
    assert gap(one, other) == pytest.approx(1, abs=1e-5)
    assert (other["w"] != 1).all()


@needs_accountant
@pytest.mark.parametrize("broken", [1, CLIENTS])
def test_clients_that_send_nan_stop_no_round_and_skip_no_noise(broken):
    def nan(message, arrays, metrics):
        later = message.content["config"]["server-round"] > 1 or broken == 1
        return reply(message, {name: values * (np.nan if later else 1) for name, values in arrays.items()}, metrics)

    counts, models = [], []
    inner = FedAvg(train_metrics_aggr_fn=lambda contents, key: counts.append(len(contents)) or MetricRecord())
    robust = Robust(private(n=CLIENTS, inner=inner), PROVEN)
    clients = grid(hostile=dict.fromkeys(range(broken), client(nan)))
    robust.start(clients, initial(), 3, evaluate_fn=lambda number, arrays: models.append(numpy(arrays)))
    assert robust.privacy_spent().num_releases == 3
    assert all(0 < gap(one, other) < np.inf for one, other in pairwise(models))
    assert counts == ([CLIENTS - 1] * 3 if broken == 1 else [CLIENTS])


@pytest.mark.parametrize("side", SIDES)
@pytest.mark.parametrize("api", [newer, older], ids=["newer", "older"])
def test_a_step_of_zero_stops_no_wrapper(api, side):
    app = twins.App(lambda: wrapper(side, api.FedAvg(), CLIENTS, 0.0, api), lambda a, c, _: (a, 5, {"norm_bit": 0}))
    np.testing.assert_allclose(twins.run(app, 2, f=1)[-1]["model"][0], twins.initial()[0], atol=1e-6)


@needs_accountant
def test_a_resumed_run_has_the_epsilon_of_one_that_never_stopped(tmp_path, caplog):
    whole = Robust(private(n=CLIENTS), PROVEN)
    train(whole, grid(), 5)
    for at in (3, 4):
        stopped(Robust(private(n=CLIENTS), PROVEN, checkpoint=tmp_path), at=at)
    resumed = Robust(private(n=CLIENTS), PROVEN, checkpoint=tmp_path)
    train(resumed, grid(), 5)
    assert resumed.privacy_spent() == whole.privacy_spent()
    assert whole.privacy_spent().num_releases == 5
    assert FALSE not in caplog.text
    assert "no checkpoint holds" not in caplog.text


@needs_accountant
def test_a_resumed_run_ends_at_max_epsilon(tmp_path):
    def robust(**options):
        return Robust(private(n=CLIENTS, max_epsilon=2.0), PROVEN, **options)

    stopped(robust(checkpoint=tmp_path), at=3, rounds=9)
    runs = [robust(), robust(checkpoint=tmp_path), robust(checkpoint=tmp_path)]
    for strategy in runs:
        with pytest.raises(Exception, match="would exceed max_epsilon"):
            train(strategy, grid(), 9)
    assert [len(strategy.audit) for strategy in runs] == [3, 1, 0]
    assert len({strategy.privacy_spent() for strategy in runs}) == 1


@needs_accountant
def test_a_round_that_cannot_be_saved_is_not_sent(tmp_path, monkeypatch):
    def full(*_):
        raise OSError(errno.ENOSPC, "No space left on device")

    seen = []
    robust = Robust(private(n=CLIENTS, inner=FedAvg()), PROVEN, checkpoint=tmp_path)
    monkeypatch.setattr(memory.os, "fsync", full)
    with pytest.raises(CheckpointError, match=r"round 1 is not saved.*No space left"):
        robust.start(grid(), initial(), 2, evaluate_fn=lambda number, arrays: seen.append(number))
    assert (seen, robust.evaluate_audit) == ([0], [])


@needs_accountant
def test_a_checkpoint_that_would_count_too_little_is_refused(tmp_path):
    def resume(folder, **options):
        train(Robust(private(n=CLIENTS, **options), PROVEN, checkpoint=tmp_path / folder), grid(), 3)

    train(Robust(FedAvg(), PROVEN, checkpoint=tmp_path / "without"), grid(), 1)
    with pytest.raises(CheckpointError, match="holds no privacy accountant"):
        resume("without")
    resume("with")
    with pytest.raises(CheckpointError, match="holds another privacy accountant"):
        resume("with", max_epsilon=9.0)
    (tmp_path / "with" / "flower.safetensors").write_bytes(b"torn")
    with pytest.raises(CheckpointError, match="an earlier one would count too little"):
        resume("with")
