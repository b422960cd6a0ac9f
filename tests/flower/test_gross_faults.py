"""Without f and validation data, a server raises f under gross faults, and restores the length of FedAvg's step."""

import logging

import numpy as np
import pytest

import byzflow
from tests.flower.gross_faults import FAULTS, START, D, make_reply, protect, train


@pytest.mark.parametrize("onset", [1, 4])
@pytest.mark.parametrize("fault", FAULTS)
def test_three_of_ten_are_left_out_and_named(fault, onset, caplog):
    server = byzflow.RobustServer()
    model = START
    with caplog.at_level(logging.WARNING):
        for number in range(1, 9):
            replies = {site: make_reply(model, site, number, FAULTS[fault], onset) for site in range(10)}
            outcome = server.aggregate(replies, start=model)
            model = outcome.value
    assert model["w"].mean() == pytest.approx(38, abs=0.3)
    assert model["bn.running_var"] == pytest.approx(1)
    assert set(outcome.suspects) == {0, 1, 2}
    assert caplog.text.count("f=4") == 1
    assert "failed" not in caplog.text + str(byzflow.make_verdict(server))


@pytest.mark.parametrize(
    "options",
    [
        {},
        {"sizes": "latest"},
        {"examples_cap": 10},
        {"trusted_nodes": [19]},
        {"aggregator": "clipping(c=500) | auto"},
        {"pool": "thread:"},
    ],
    ids=str,
)
def test_the_whole_flower_round_has_the_raised_f(options):
    strategy = protect(**options)
    steps, model = train(strategy, fault=FAULTS["random"], onset=3)
    assert steps == pytest.approx(1, abs=0.15)
    assert model["bn.running_var"] == pytest.approx(1)
    assert [audit.basis["f"] for audit in strategy.audit] == [2, 2, 4, 4, 4, 4]
    assert strategy.f == 4


def test_a_false_count_does_not_excuse_random_weights():
    steps, _ = train(protect(), examples=[1e300] * 3 + [10] * 7, fault=FAULTS["random"])
    assert steps == pytest.approx(1, abs=0.1)


def test_partial_models_are_protected():
    def omit_head(start, site, number):
        model = make_reply(start, site, number, FAULTS["random"])
        return {name: array for name, array in model.items() if name != "head" or site < 8}

    _, model = train(protect(), omit_head)
    assert np.abs(model["head"] - 6).max() < 3
    assert np.abs(model["w"] - 36).max() < 3


def test_f_falls_back_after_the_fault():
    strategy = protect()
    train(strategy, lambda start, site, number: make_reply(start, site, number, number == 2 and FAULTS["random"]))
    assert [audit.basis["f"] for audit in strategy.audit] == [2, 4, 2, 2, 2, 2]


def test_mild_faults_get_the_call_with_a_larger_f():
    strategy = protect()
    train(strategy, fault=lambda start, end, random: {name: 2 * start[name] - end[name] for name in end})
    assert strategy.f == 2
    assert 'Robust(strategy, "auto", f=3)' in str(byzflow.make_verdict(strategy))


def train_with_large_site(strategy, examples=100):
    def reply(start, site, number):
        return make_reply(start, site, number, steps=10 if site == 4 else 1)

    return train(strategy, reply, [10] * 4 + [examples])[0]


def test_only_unequal_counts_stretch_the_step_after_round_one():
    usual = train_with_large_site(protect("auto", f=1))
    ratios = train_with_large_site(protect()) / usual
    assert ratios[[0, -1]] == pytest.approx([1, 3])
    assert train_with_large_site(protect(), examples=10) == pytest.approx(usual)


def test_the_stretch_keeps_an_array_nonnegative():
    def reply(start, site, number):
        return make_reply(start, site, number, steps=10 if site == 4 else 1) | {"w": 0.5 * start["w"]}

    strategy = protect()
    _, model = train(strategy, reply, [10] * 4 + [100])
    assert strategy.state["latest_stretch"] > 2
    assert model["w"].min() > 0


def test_declared_sizes_excuse_any_norm_that_they_explain():
    sizes = {site: 40 if site < 3 else 1 for site in range(10)}
    random = np.random.default_rng(0)
    updates = {site: size * random.normal(size=D) for site, size in sizes.items()}
    assert not byzflow.RobustServer(sizes=sizes).aggregate(updates, start=0).excluded
    assert set(byzflow.RobustServer().aggregate(updates, start=0).excluded) == {0, 1, 2}
    most_data = {site: min(size, 3) for site, size in sizes.items()}
    assert not byzflow.RobustServer(sizes=most_data).aggregate(updates, start=0).excluded
