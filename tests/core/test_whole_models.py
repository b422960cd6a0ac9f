"""`RobustServer` and `aggregate` with whole models, and with gradients that look like them."""

from copy import deepcopy

import numpy as np
import pytest
import torch
from torch import nn

import byzflow
from byzflow.aggregation.whole_models import SAMPLE_COORDINATES
from byzflow.errors import ArgumentError, RowsError

pytestmark = pytest.mark.medium


def train_with_robust_server(sends, validates=False, dtype=torch.float32, resumes=False, aggregator="auto"):
    """Return the last model. The loss overwrites the network, whose own tensors are passed as `start`."""
    torch.manual_seed(0)
    net = nn.Sequential(nn.Linear(8, 8), nn.BatchNorm1d(8), nn.Linear(8, 1)).to(dtype)
    x = torch.randn(6, 64, 8).to(dtype)

    def measure_error(net, site):
        return (net(x[site])[:, 0] - x[site, :, 0]).square().mean()

    def to_model(value):
        return {name: old[name] + value[name] for name in old} if sends == "differences" else value

    def compute_loss(value):
        net.load_state_dict(to_model(value))
        return measure_error(net.eval(), 5)

    options = {"aggregator": aggregator, "f": 1, "server_loss": compute_loss if validates else None}
    server = byzflow.RobustServer(**options)
    for _ in range(6):
        old, models = deepcopy(net.state_dict()), {}
        for site in range(5):
            local = deepcopy(net).train()
            measure_error(local, site).backward()
            for parameter in local.parameters():
                parameter.data -= (0.03 if site else -0.1) * parameter.grad
            models[site] = local.state_dict()
            if sends == "differences":
                models[site] = {name: models[site][name] - old[name] for name in old}
        before = deepcopy(models)
        outcome = server.aggregate(models, start=net.state_dict() if sends == "start" else None)
        torch.testing.assert_close(models, before, rtol=0, atol=0)
        net.load_state_dict(to_model(outcome.value))
        if resumes:
            state, server = server.state_dict(), byzflow.RobustServer(**options)
            server.load_state_dict(state)
    return net.state_dict()


@pytest.mark.sweep(quick=0, ci=3)
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize("validates", [False, True])
@pytest.mark.parametrize("resumes", [False, True])
def test_models_with_their_start_give_the_result_of_differences(dtype, validates, resumes, caplog):
    model = train_with_robust_server("start", validates, dtype, resumes)
    torch.testing.assert_close(
        model,
        train_with_robust_server("differences", validates, dtype),
        rtol=2 * torch.finfo(dtype).eps,
        atol=torch.finfo(dtype).eps,
    )
    assert model["1.num_batches_tracked"] == 6
    assert "whole models" not in caplog.text


@pytest.mark.parametrize("validates", [False, True])
def test_models_without_their_start_end_near_those_with_it(validates, caplog):
    model = train_with_robust_server("models", validates)
    torch.testing.assert_close(model, train_with_robust_server("start", validates), rtol=0, atol=0.02)
    torch.testing.assert_close(model, train_with_robust_server("models", validates, resumes=True), rtol=0, atol=0)
    assert "whole models" not in caplog.text


def test_a_named_rule_keeps_its_origin_and_warns_once(caplog):
    train_with_robust_server("models", aggregator="clamped_mean")
    assert caplog.text.count("start=model") == 1


def draw_models(random, start, step):
    return start + step + 0.01 * random.normal(size=(10, len(start)))


FORMS = {
    "array": lambda rows: rows,
    "tensors": lambda rows: list(torch.tensor(rows, dtype=torch.float32)),
    "lists": lambda rows: [[row[:50], row[50:]] for row in rows],
    "streamed": lambda rows: byzflow.Streamed(lambda start, stop: rows[:, start:stop], *rows.shape),
}


@pytest.mark.parametrize("form", FORMS.values(), ids=FORMS)
@pytest.mark.parametrize("aggregator", ["auto", "nnm | auto"])
def test_a_single_call_limits_attackers_by_the_spread_of_the_models(form, aggregator):
    random = np.random.default_rng(0)
    models = draw_models(random, random.normal(size=100), 0.0)
    models[:2] += 0.5
    models[2, 7] = np.nan
    before = models.copy()
    result = byzflow.aggregate(aggregator, form(models), f=2)
    flat = np.concatenate(result) if isinstance(result, list) else np.asarray(result)
    assert abs(flat - models[3:].mean(0)).max() < 0.02
    np.testing.assert_array_equal(models, before)


def test_a_single_call_keeps_the_places_of_missing_models():
    models = [None, *(np.full(4, 100.0 + k) for k in (0, 0.1, 0.1, 0.1))]
    result = byzflow.aggregate("auto", models, f=1, nonfinite="vote", sample_weights=torch.tensor([1.0, 0, 1, 1, 1]))
    np.testing.assert_allclose(result, 100.1)


def test_a_stage_that_needs_the_norms_gets_them():
    assert np.linalg.norm(byzflow.aggregate("clipping(c=1) | auto", np.full((5, 4), 9.0), f=1)) == pytest.approx(1)


def test_attackers_that_are_left_as_the_majority_do_not_choose_the_origin():
    honest = np.ones(5000)
    hidden = honest.copy()
    hidden[1] = 1e6  # the sample lacks this coordinate
    updates = [honest, hidden, hidden, None, None]
    assert byzflow.aggregate("auto", updates, f=2, nonfinite="vote").max() < 200
    assert byzflow.RobustServer(f=2).aggregate(dict(enumerate(updates))).value.max() < 200


def test_more_gross_faults_than_f_do_not_hide_the_models():
    random, server = np.random.default_rng(0), byzflow.RobustServer()
    model = random.normal(size=100)
    for _ in range(4):
        models = draw_models(random, model, 0.01)
        models[:4] = random.normal(size=(4, 100))
        model = server.aggregate(dict(enumerate(models))).value
        assert abs(model - models[4:].mean(0)).max() < 0.05


@pytest.mark.parametrize("rounds", [0, 1, 4])
def test_missing_senders_do_not_shrink_whole_models(rounds):
    random, server = np.random.default_rng(0), byzflow.RobustServer(f=2)
    model = random.normal(size=100)
    for _ in range(rounds):
        value = server.aggregate(dict(enumerate(draw_models(random, model, 0.01)))).value
        model = value.copy()
        value[:] = 0  # the app may change it
    few = dict.fromkeys(range(10)) | dict(enumerate(draw_models(random, model, 0.01)[:3]))
    value = server.aggregate(few).value
    assert abs(value - model).max() < 0.05
    if rounds == 4:
        np.testing.assert_array_equal(server.aggregate(dict.fromkeys(range(10))).value, value)
    else:
        with pytest.raises(RowsError, match="start=model"):
            server.aggregate(dict.fromkeys(range(10)))


COURSES = {
    "constant": lambda first, second, round: first,
    "shrinking": lambda first, second, round: 0.9**round * first,
    "turning": lambda first, second, round: np.cos(round / 10) * first + np.sin(round / 10) * second,
    "reversing": lambda first, second, round: first if round < 10 else -first,
}
ATTACKS = {
    "none": lambda own, last, push: own,
    "reversed": lambda own, last, push: -4 * own,
    "stale": lambda own, last, push: last,
    "steady push": lambda own, last, push: own + push * np.linalg.norm(own - last),
}


@pytest.mark.sweep(quick=0, ci=8)
@pytest.mark.parametrize("course", COURSES.values(), ids=COURSES)
@pytest.mark.parametrize("attack", ATTACKS.values(), ids=ATTACKS)
@pytest.mark.parametrize("noise", [0.01, 0.2])
def test_gradients_that_look_like_models_keep_their_mean(course, attack, noise, caplog):
    random, server = np.random.default_rng(0), byzflow.RobustServer()
    first, second, push = random.normal(size=(3, 200))
    last = np.zeros(200)
    for round in range(20):
        gradients = course(first, second, round) * random.normal(1, noise, (10, 200))
        gradients[:2] = attack(gradients[0], last, 2 * push / np.linalg.norm(push))
        outcome = server.aggregate(dict(enumerate(gradients)))
        last, honest = outcome.value, gradients[2:].mean(0)
        if round not in (0, 10):  # there, the last result is far, and so is an attacker that starts from it
            assert np.linalg.norm(last - honest) < (0.05 + noise / 2) * np.linalg.norm(honest)
        assert {*outcome.excluded, *outcome.suspects} <= {0, 1}
    assert "whole models" not in caplog.text


@pytest.mark.parametrize("decay", [1.0, 0.95])
def test_missing_senders_of_gradients_that_agree_count_as_zero(decay):
    random, server = np.random.default_rng(0), byzflow.RobustServer(f=1)
    for round in range(30):
        server.aggregate(dict(enumerate(decay**round * random.normal(1, 0.01, (5, 100)))))
    assert not server.aggregate(dict.fromkeys(range(5))).value.any()


@pytest.mark.parametrize("convert", [np.array, torch.tensor])
def test_masks_flags_and_unsigned_counters_keep_their_values(convert):
    def make_model(weight, count):
        arrays = {"w": [weight] * 3, "mask": [0, -np.inf], "flag": count > 5, "count": np.uint8([count]), "t": weight}
        return {name: convert(array) for name, array in arrays.items()}

    server, start = byzflow.RobustServer(f=1), make_model(1.0, 9)
    models = dict.fromkeys(range(4), make_model(2.0, 3)) | {4: make_model(np.nan, 200), 5: {}, 6: None}
    outcome = server.aggregate(models, start=start)
    torch.testing.assert_close(outcome.value, models[0])
    assert set(outcome.rejected) == {4, 5}
    torch.testing.assert_close(server.aggregate({0: None}, start=start).value, start)


def test_a_wrong_start_is_an_error():
    server, models = byzflow.RobustServer(f=1), dict.fromkeys(range(3), torch.ones(2))
    with pytest.raises(ArgumentError, match="state_dict"):
        server.aggregate(models, start=nn.Linear(1, 1))
    server.aggregate(models, start=torch.zeros(2))
    with pytest.raises(ArgumentError, match="one RobustServer for each"):
        server.aggregate(models, start=torch.zeros(3))


@pytest.mark.parametrize("decay", [1.0, 0.95])
@pytest.mark.parametrize("minority", [2, 3])
def test_a_healthy_minority_beside_gradients_that_agree_keeps_its_share(decay, minority):
    random, server = np.random.default_rng(0), byzflow.RobustServer()
    common, own = random.normal(size=(2, 300))
    for round in range(12):
        gradients = common + 0.01 * random.normal(size=(10, 300))
        gradients[:minority] += 0.5 * own
        outcome = server.aggregate(dict(enumerate(decay**round * gradients)))
    np.testing.assert_allclose(outcome.value, decay**round * gradients.mean(0), atol=0.01)
    assert not byzflow.make_verdict(server).findings


@pytest.mark.parametrize("size", [300, 20_000])
def test_attackers_that_make_models_look_like_gradients_get_one_step(size):
    """Their small pushes alternate, as noise does. Then they pull the model to zero, except on a regular sample."""
    random, server = np.random.default_rng(0), byzflow.RobustServer()
    first, push = random.normal(size=(2, size))
    factors = np.full(size, 0.1)
    if size > SAMPLE_COORDINATES:
        factors[np.arange(SAMPLE_COORDINATES) * size // SAMPLE_COORDINATES] = 1
    model, norms = first, []
    for round in range(14):
        models = draw_models(random, model, 0.0)
        models[:2] = model + (-1) ** round * 0.015 * push if round < 6 else factors * model
        model = server.aggregate(dict(enumerate(models))).value
        norms.append(np.linalg.norm(model) / np.linalg.norm(first))
    assert norms[6] < 0.97  # the known limit
    assert norms[-1] > 0.98 * norms[6] > 0.75


@pytest.mark.parametrize("is_flat", [False, True])
def test_a_small_head_beside_a_frozen_backbone_is_protected(is_flat):
    random, server = np.random.default_rng(0), byzflow.RobustServer()
    backbone, first = random.normal(size=100_000), random.normal(size=40)
    head = first
    for round in range(8):
        heads = draw_models(random, head, 0.01)
        if round >= 4:
            heads[:2] = head - 0.4
        models = [np.concatenate([backbone, own]) if is_flat else [backbone, own] for own in heads]
        outcome = server.aggregate(dict(enumerate(models)))
        head = outcome.value[-40:] if is_flat else outcome.value[1]
    np.testing.assert_allclose(head, first + 0.08, atol=0.04)
    assert set(outcome.excluded) == {0, 1}


def test_drifting_gradients_that_agree_loosely_are_measured_from_zero():
    random = np.random.default_rng(0)
    guessing, knowing = byzflow.RobustServer(), byzflow.RobustServer()
    first, second = random.normal(size=(2, 200))
    biases = 0.4 * random.normal(size=(5, 200))
    for round in range(8):
        gradients = dict(enumerate(COURSES["turning"](first, second, round) + biases - biases.mean(0)))
        expected = knowing.aggregate(gradients, start=np.zeros(200)).value
        np.testing.assert_allclose(guessing.aggregate(gradients).value, expected, atol=1e-12)
    assert not guessing.aggregate(dict.fromkeys(range(5))).value.any()
