"""`RobustServer` and `aggregate` with whole models, and with differences."""

from copy import deepcopy

import numpy as np
import pytest
import torch
from torch import nn

import byzflow
from byzflow.errors import ArgumentError, RowsError

pytestmark = pytest.mark.medium


def train_with_robust_server(sends, validates=False, dtype=torch.float32, resumes=False):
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

    options = {"f": 1, "server_loss": compute_loss if validates else None}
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
        outcome = server.aggregate(models, start=net.state_dict() if sends == "start" else 0)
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
def test_models_with_their_start_give_the_result_of_differences(dtype, validates, resumes):
    model = train_with_robust_server("start", validates, dtype, resumes)
    torch.testing.assert_close(
        model,
        train_with_robust_server("differences", validates, dtype),
        rtol=2 * torch.finfo(dtype).eps,
        atol=torch.finfo(dtype).eps,
    )
    assert model["1.num_batches_tracked"] == 6


@pytest.mark.parametrize(
    "options", [{}, {"f": 0}, {"aggregator": "nnm | auto"}, {"server_loss": torch.sum}], ids=",".join
)
def test_auto_needs_the_start(options):
    with pytest.raises(ArgumentError, match=r"start=model.*start=0"):
        byzflow.RobustServer(**options).aggregate(dict.fromkeys(range(5), torch.ones(2)))


@pytest.mark.parametrize("fault", [None, torch.full((2,), torch.nan), "text"], ids=["missing", "NaN", "malformed"])
@pytest.mark.parametrize("usable", [0, 1, 2])
def test_a_named_rule_without_the_start_pads_no_round_with_zeros(usable, fault):
    server = byzflow.RobustServer("trimmed_mean")
    models = dict.fromkeys(range(5), torch.ones(2))
    assert server.aggregate(models | {4: fault}).value.tolist() == [1, 1]
    before = server.state_dict()["tree"]
    few = models | dict.fromkeys(range(usable, 6), fault)
    with pytest.raises(RowsError, match=r"start=model.*start=0"):
        server.aggregate(few)
    assert server.state_dict()["tree"] == before
    assert not server.aggregate(few, start=0).value.any()


def test_a_missing_large_site_shrinks_no_model():
    server = byzflow.RobustServer("median", f=1, sizes={0: 100, 1: 10})
    models = dict.fromkeys(range(5), torch.ones(2))
    assert server.aggregate(models | {4: None}).value.tolist() == pytest.approx([1, 1])
    with pytest.raises(RowsError, match=r"large site 0.*start=model"):
        server.aggregate(models | {0: None})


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
    assert byzflow.RobustServer(f=2).aggregate(dict(enumerate(updates)), start=0).value.max() < 200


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
    with pytest.raises(ArgumentError, match="or 0"):
        server.aggregate(models, start=1)
    server.aggregate(models, start=torch.zeros(2))
    with pytest.raises(ArgumentError, match="one RobustServer for each"):
        server.aggregate(models, start=torch.zeros(3))


def test_drifting_gradients_that_agree_closely_are_measured_from_zero():
    random = np.random.default_rng(0)
    with_number, with_array = byzflow.RobustServer(), byzflow.RobustServer()
    first, second = random.normal(size=(2, 200))
    biases = 0.05 * random.normal(size=(5, 200))
    for round in range(8):
        gradients = dict(enumerate(np.cos(round / 10) * first + np.sin(round / 10) * second + biases))
        expected = with_array.aggregate(gradients, start=np.zeros(200)).value
        np.testing.assert_allclose(with_number.aggregate(gradients, start=0).value, expected, atol=1e-12)
    assert not with_number.aggregate(dict.fromkeys(range(5)), start=0).value.any()
