"""With validation data and no f, a faulty minority of the federation ruins no sample, also behind a filter."""

from dataclasses import dataclass, replace
from typing import ClassVar

import numpy as np
import pytest
import torch

import byzflow
from byzflow.aggregation.rules.tolerance import Tolerance
from byzflow.registry import plugins

WITHOUT_SAFEGUARD = "vetted_mean(damp_drift=true, min_progress=0.5, stretch=true)"
SIZES = dict.fromkeys(range(10), 1)


def make_model():
    return {"weight": np.ones((5, 20)), "norm.running_mean": np.zeros(5), "norm.running_var": np.ones(5)}


def compute_loss(model):
    return np.square(model["weight"]).mean() + np.square(model["norm.running_mean"]).mean()


def train(server, factor=1.0, shift=0.0, rounds=range(30), model=None, sample=5, clients=10, faulty=4):
    """Return the model before each round, and the last one."""
    models = [model or make_model()]
    for number in rounds:
        random = np.random.default_rng(number)
        start = models[-1]
        replies = {}
        for client in random.choice(clients, sample, replace=False).tolist():
            step = -0.05 * start["weight"] * random.normal(1, 0.5, (5, 20))
            replies[client] = start | {"weight": start["weight"] + (factor if client < faulty else 1) * step}
            replies[client]["norm.running_mean"] = start["norm.running_mean"] + shift * (client < faulty)
        models.append(server.aggregate(replies, start=start).value)
    return models


@pytest.mark.sweep(quick=0, ci=3)
@pytest.mark.parametrize("rule", ["auto", "direction_filter | auto"])
@pytest.mark.parametrize(("factor", "sample"), [(-8, 3), (-8, 5), (-1e12, 4), (500, 5)])
def test_a_faulty_majority_of_a_sample_is_dropped_and_frames_nobody(rule, factor, sample, tmp_path):
    server = byzflow.RobustServer(rule, server_loss=compute_loss, sizes=SIZES, audit_file=tmp_path / "audit.jsonl")
    losses = [compute_loss(model) for model in train(server, factor, sample=sample)]
    assert (np.diff(losses) < 0.01).all()
    assert losses[-1] < 0.3
    verdict = byzflow.make_verdict(tmp_path / "audit.jsonl")
    assert "outvoted" in verdict.training
    assert set(verdict.suspects) <= {f"node {client}" for client in range(4)}


@pytest.mark.medium
def test_the_rule_of_version_0_9_keeps_its_result():
    server = byzflow.RobustServer(WITHOUT_SAFEGUARD, server_loss=compute_loss, sizes=SIZES)
    assert np.diff([compute_loss(model) for model in train(server, -8)]).max() > 0.1


@pytest.mark.medium
def test_a_majority_of_a_sample_cannot_ruin_the_statistics():
    server = byzflow.RobustServer(server_loss=compute_loss, sizes=SIZES)
    assert not train(server, shift=1e6)[-1]["norm.running_mean"].any()


def test_a_round_that_asks_everybody_is_never_outvoted():
    server = byzflow.RobustServer(server_loss=compute_loss)
    train(server, -8, rounds=range(4), clients=5)
    assert "outvoted" not in byzflow.make_verdict(server).training


@pytest.mark.medium
def test_a_resumed_server_knows_its_senders():
    whole, first, second = (byzflow.RobustServer(server_loss=compute_loss) for _ in range(3))
    model = train(first, -8, rounds=range(10))[-1]
    second.load_state_dict(first.state_dict())
    np.testing.assert_equal(train(second, -8, rounds=range(10, 30), model=model)[-1], train(whole, -8)[-1])


def test_a_large_sample_of_10000_members_keeps_the_limit_on_calls():
    calls = []
    sizes = {client: 1 + client % 2 for client in range(10_000)}
    server = byzflow.RobustServer(server_loss=lambda model: calls.append(1) or compute_loss(model), sizes=sizes)
    before, after = train(server, -8, rounds=[0], sample=100, clients=10_000, faulty=7000)
    assert compute_loss(after) <= compute_loss(before)
    assert 32 < len(calls) <= 55


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize(("rule", "drops_site"), [("auto", False), (WITHOUT_SAFEGUARD, True)])
def test_a_weak_signal_drops_no_healthy_site(rule, drops_site):
    random = np.random.default_rng(0)
    optimum, *local_optima = 1 + 0.3 * random.normal(size=(4, 10))
    server = byzflow.RobustServer(rule, server_loss=lambda model: 12 + np.square(model - optimum).mean())
    model = np.zeros(10)
    for _ in range(15):
        outcome = server.aggregate({site: (model + own) / 2 for site, own in enumerate(local_optima)}, start=model)
        model = outcome.value
    assert (0 in outcome.weights.values()) == drops_site


@pytest.mark.medium
def test_a_slow_training_gets_no_early_allowance():
    server = byzflow.RobustServer(server_loss=lambda model: 1 - model[0])
    steps = np.array([(gain, 1) for gain in (-0.003, 0.01, 0.011, 0.012, 0.013)])
    model = np.zeros(2)
    for _ in range(15):
        outcome = server.aggregate(dict(enumerate(model + steps)), start=model)
        model = outcome.value
    assert list(outcome.excluded) == [0]


@dataclass(frozen=True)
class DropLarge(byzflow.PreAggregator):
    name: ClassVar[str] = "drop_large"
    drops_rows: ClassVar[bool] = True

    def weights(self, gram):
        return torch.diag((gram.squared_norms < 1000).double())


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("absent", [{}, {5: None}, {5: None, 6: None}])
def test_auto_treats_a_dropped_update_as_missing(absent, monkeypatch):
    names = plugins.installed().names
    monkeypatch.setitem(names, "drop_large", replace(names["arc"], operator=DropLarge))
    filtered, plain = (
        byzflow.RobustServer(rule, server_loss=lambda step: np.square(step - 3).mean())
        for rule in ("drop_large | auto", "auto")
    )
    for rows in np.random.default_rng(0).normal(1, 0.5, (6, 5, 40)):
        updates = dict(enumerate(rows)) | absent
        expected = plain.aggregate(updates | {1: None}, start=0)
        np.testing.assert_allclose(filtered.aggregate(updates | {1: 6 * rows[1]}, start=0).value, expected.value)
    assert 1 not in filtered.aggregate(updates | {1: 6 * rows[1]}, start=0).excluded


def test_the_verdict_reports_the_stage_that_dropped_a_client():
    server = byzflow.RobustServer(DropLarge() >> byzflow.parse("mean"))
    for rows in np.random.default_rng(0).normal(4, 0.5, (6, 5, 40)):
        server.aggregate(dict(enumerate(rows)) | {1: 2 * rows[1]}, start=0)
    assert "node 1: not used in 6 of 6 rounds. Evidence: drop_large dropped" in str(byzflow.make_verdict(server))


@pytest.mark.sweep(quick=0, ci=1)
@pytest.mark.parametrize("stages", ["arc", "clipping(c=5)", "arc | direction_filter"])
def test_stages_that_clip_need_no_f(stages):
    server = byzflow.RobustServer(f"{stages} | auto", server_loss=compute_loss)
    assert compute_loss(train(server, -8, sample=10, rounds=range(10))[-1]) < 0.6


@pytest.mark.parametrize("stages", ["nnm", "bucketing", "direction_filter | nnm"])
def test_other_stages_tolerate_a_fifth_and_not_any_minority(stages):
    rule = Tolerance(f"{stages} | auto", has_validation=True)
    assert rule.choose_f(20, 20, 100) == 4
