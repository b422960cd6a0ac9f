"""BatchNorm's statistics under "auto", in `Robust` and in `RobustServer`."""

from types import SimpleNamespace

import numpy as np
import pytest
from flwr.app import ArrayRecord
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAvg

from byzflow import RobustServer, parse
from byzflow.aggregation.round.receiver import Receiver
from byzflow.aggregation.round.running_statistics import RunningStatistics
from byzflow_flower import LocalGrid, Robust
from tests.flower.federation import (
    make_client,
    make_grid,
    make_initial_model,
    make_reply,
    run_strategy,
    to_numpy,
    to_record,
)

MEAN, VARIANCE, COUNTER = "bn.running_mean", "bn.running_var", "bn.num_batches_tracked"
START = {"w": np.zeros(50), MEAN: np.full(3, 8.0), VARIANCE: np.full(3, 64.0), COUNTER: np.array(0)}
BATCHES = {1: 22, 2: 11, 3: 2, 4: 2, 5: 2}
SIZES = {1: 700, 2: 350, 3: 60, 4: 50, 5: 40}


def train_site(model, site, number=0):
    """Return the model after a round on data for which all its floats should be 1."""
    trained = {name: 1 + 0.9 ** BATCHES[site] * (model[name] - 1) for name in (MEAN, VARIANCE)}
    if COUNTER in model:
        trained[COUNTER] = np.array(int(model[COUNTER]) + BATCHES[site])
    return {"w": 0.9 * model["w"] + 0.1} | trained


def compute_loss(model):
    return sum(np.square(model[name] - 1).mean() for name in ("w", MEAN, VARIANCE))


def train_with_robust_server(answer, rounds, model=START, **options):
    server = RobustServer(**options)
    for number in range(1, rounds + 1):
        model = server.aggregate({site: answer(model, site, number) for site in BATCHES}, start=model).value
    return model


def train_with_flower(answer, rounds, model=START, aggregator="auto", server_loss=None, **options):
    app = ClientApp()

    @app.train()
    def train_client(message, context):
        arrays = answer(to_numpy(message.content["arrays"]), context.node_id, message.content["config"]["server-round"])
        if arrays is None:
            raise ConnectionError
        return make_reply(message, arrays, {"num-examples": SIZES[context.node_id]})

    if server_loss is not None:
        options["server_loss"] = lambda arrays: server_loss(to_numpy(arrays))
    strategy = Robust(FedAvg(fraction_evaluate=0.0), aggregator, **options)
    return to_numpy(run_strategy(strategy, LocalGrid(dict.fromkeys(BATCHES, app)), rounds, to_record(model)).arrays)


on_both_servers = pytest.mark.parametrize("train_federation", [train_with_robust_server, train_with_flower])


@pytest.mark.sweep(quick=8)
@on_both_servers
@pytest.mark.parametrize(("options", "weights"), [({"f": 2}, BATCHES), ({"sizes": SIZES}, SIZES), ({}, BATCHES)])
@pytest.mark.parametrize("counter", [0, 0.0])
def test_the_model_and_the_validation_loss_get_the_mean_of_healthy_sites(train_federation, options, weights, counter):
    variances = []

    def record_loss(model):
        variances.append(model[VARIANCE])
        return compute_loss(model)

    model = train_federation(train_site, 1, START | {COUNTER: np.array(counter)}, server_loss=record_loss, **options)
    values = [train_site(START, site)[VARIANCE][0] for site in BATCHES]
    np.testing.assert_allclose(
        [model[VARIANCE], *variances[2:]], np.average(values, weights=weights and list(weights.values()))
    )
    assert model[COUNTER] == 2


def test_differences_give_the_same_statistics_as_models():
    updates = {site: {name: train_site(START, site)[name] - START[name] for name in START} for site in BATCHES}
    change = RobustServer(f=1).aggregate(updates, start=0).value[MEAN]
    np.testing.assert_allclose(START[MEAN] + change, train_with_robust_server(train_site, 1, f=1)[MEAN])


@pytest.mark.parametrize(
    ("train_federation", "options"),
    [
        (train_with_robust_server, {"aggregator": "screened_mean"}),
        (train_with_flower, {"aggregator": "screened_mean"}),
        (train_with_flower, {"buffers": "median"}),
    ],
)
def test_named_rules_keep_the_median(train_federation, options):
    np.testing.assert_allclose(train_federation(train_site, 1, f=1, **options)[MEAN], train_site(START, 3)[MEAN])


@on_both_servers
def test_an_excluded_site_is_left_out(train_federation):
    def poison_weights_of_site_5(model, site, number):
        trained = train_site(model, site) | {MEAN: model[MEAN] + site * (number == 8)}
        if site == 5:
            trained["w"] = model["w"] - 100
        return trained

    np.testing.assert_allclose(train_federation(poison_weights_of_site_5, 8, f=1)[MEAN], 8 + np.mean([2, 2, 3, 4]))


@pytest.mark.sweep(quick=3)
@on_both_servers
@pytest.mark.parametrize("poisoned", ["", "w", MEAN])
@pytest.mark.parametrize("f", [None, 2])
def test_a_minority_changes_the_statistics_only_with_a_validated_step(train_federation, poisoned, f):
    def keep_two_sites_after_round_1(model, site, number):
        trained = train_site(model, site) | {VARIANCE: model[VARIANCE] / 64 ** (number == 1)}
        if number == 1:
            return trained
        if poisoned:
            trained[poisoned] = model[poisoned] + {"w": -1, MEAN: 1}[poisoned]
        return trained if site < 3 else None

    before, after = (
        train_federation(keep_two_sites_after_round_1, rounds, f=f, server_loss=compute_loss)[MEAN][0]
        for rounds in (1, 2)
    )
    if poisoned or f:
        assert after == before
    else:
        assert after < 2 < before


@pytest.mark.sweep(quick=1)
@on_both_servers
def test_validation_keeps_the_variance_of_a_feature_that_few_sites_have(train_federation):
    def train_with_rare_feature(model, site, number):
        target = 2.5 if site < 3 else 0.0
        return train_site(model, 3) | {VARIANCE: (model[VARIANCE] + target) / 2}

    model = train_federation(train_with_rare_feature, 6, START | {VARIANCE: np.ones(3)}, server_loss=compute_loss)
    np.testing.assert_allclose(model[VARIANCE], 1)


def test_reported_examples_weight_the_validated_mean_without_counters():
    start = {name: START[name] for name in ("w", MEAN, VARIANCE)}
    expected = np.average([train_site(start, site)[MEAN][0] for site in SIZES], weights=list(SIZES.values()))
    np.testing.assert_allclose(train_with_flower(train_site, 1, start, server_loss=compute_loss)[MEAN], expected)


@on_both_servers
def test_dropouts_make_no_site_large(train_federation):
    def overshoot_at_site_2(model, site, number):
        return None if site == 1 else train_site(model, site) | {MEAN: model[MEAN] - (1000 if site == 2 else 1)}

    np.testing.assert_allclose(train_federation(overshoot_at_site_2, 1, f=1, sizes=SIZES)[MEAN], 7)


def test_the_bound_holds_whoever_is_excluded_or_missing():
    rng = np.random.default_rng(0)
    for _ in range(200):
        n = rng.integers(1, 8)
        values = rng.normal(size=(n, 4))
        values[:2] *= 1e9
        batches = rng.integers(1, 30, n)
        changes = [{MEAN: row, COUNTER: count} for row, count in zip(values, batches, strict=True)]
        receiver = Receiver(parse("median"))
        sizes = list(rng.lognormal(0, 3, n))
        fields = {"senders": range(n), "models": changes, "buffers": [MEAN, COUNTER], "buffer_f": 2, "sizes": sizes}
        statistics = RunningStatistics(receiver.view, SimpleNamespace(start={}, origin={}, member_sizes=(), **fields))
        targets = (1 + 1e-9) * values[2:]
        change = statistics.average_changes(rng.choice(n, 2).tolist())[MEAN]
        assert (targets.min(0, initial=0) <= change).all()
        assert (change <= targets.max(0, initial=0)).all()


@pytest.mark.parametrize(
    ("sent", "returned", "is_accepted"),
    [(3.0, 3, True), (1.0, True, True), (3, 3.0, True), (3, np.int32(3), True), (3, 3.5, False), (3, np.nan, False)],
)
def test_integer_arrays_may_change_their_dtype(sent, returned, is_accepted):
    app = make_client(
        lambda message, arrays, metrics: make_reply(message, arrays | {"ids": np.full(2, returned)}, metrics)
    )
    strategy = Robust(FedAvg(), "auto", f=1)
    run_strategy(strategy, make_grid(5, {0: app}), 1, make_initial_model(ids=np.full(2, sent)))
    assert bool(strategy.audit[0].rejected) != is_accepted


def test_the_averaged_counter_of_a_list_of_arrays_is_no_weight():
    def count_batches(model, site, number):
        return model | {"0": model["0"] + 1, "5": np.array(int(model["5"]) + BATCHES[site])}

    start = to_numpy(ArrayRecord([np.zeros((3, 3)), *np.ones((4, 3)), np.array(7.5)]))
    assert train_with_flower(count_batches, 1, start, f=1)["5"] == 9


def overshoot_at_site_2(model, site):
    """Site 2 has 29% of all examples, but 70% without site 1. The honest sites reach their statistics in one round."""
    trained = train_site(model, site)
    return trained | {MEAN: model[MEAN] + (1 - model[MEAN]) * (100 if site == 2 else 1)}


def test_a_sample_gives_no_site_the_limits_of_a_large_one():
    replies = {site: overshoot_at_site_2(START, site) for site in (2, 3, 4, 5)}
    np.testing.assert_allclose(RobustServer(f=1, sizes=SIZES).aggregate(replies, start=START).value[MEAN], 1)


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("sizes", [SIZES, "reported", "latest"])
def test_a_dropout_gives_no_site_the_limits_of_a_large_one(sizes):
    def lose_site_1_after_round_1(model, site, number):
        if number == 1:
            return train_site(model, site)
        return None if site == 1 else overshoot_at_site_2(model, site)

    np.testing.assert_allclose(train_with_flower(lose_site_1_after_round_1, 5, f=1, sizes=sizes)[MEAN], 1)


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("sizes", [SIZES, "reported", "latest"])
def test_a_site_that_never_replies_gives_no_other_the_limits_of_a_large_one(sizes):
    def lose_site_1(model, site, number):
        return None if site == 1 else overshoot_at_site_2(model, site)

    np.testing.assert_allclose(train_with_flower(lose_site_1, 5, f=1, sizes=sizes)[MEAN], 1)


@pytest.mark.parametrize("excluded", [(), (5,)])
def test_a_large_site_gets_its_limits_once_all_members_have_reported(excluded):
    sites = SIZES.keys() - excluded
    means = [train_site(START, site)[MEAN][0] for site in sites]
    expected = np.average(means, weights=[SIZES[site] for site in sites])
    model = train_with_flower(train_site, 1, f=1, sizes="reported", exclude_nodes=excluded)
    np.testing.assert_allclose(model[MEAN], expected)
