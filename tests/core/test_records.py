"""`byzflow.aggregate` takes what frameworks have: state dicts with counters, Flower's records, lists of arrays."""

from collections.abc import Mapping

import numpy as np
import pytest
import torch
from flwr.app import ArrayRecord
from torch import nn

import byzflow
from byzflow.errors import NonFiniteRows, NotEnoughSenders, RowsError, SpecError


def test_state_dicts_of_a_model_with_batch_norm() -> None:
    models = [nn.Sequential(nn.Linear(3, 2), nn.BatchNorm1d(2)) for _ in range(5)]
    for k, model in enumerate(models):
        for _ in range(k + 1):
            model(torch.randn(4, 3))
    with torch.no_grad():
        models[0][0].weight.fill_(1e30)
    state = byzflow.aggregate("median", [model.state_dict() for model in models], f=1)
    assert state["1.num_batches_tracked"].dtype == torch.int64
    assert int(state["1.num_batches_tracked"]) == 3
    assert float(state["0.weight"].abs().max()) < 10
    models[1].load_state_dict(state)


def test_lists_of_arrays() -> None:
    rows = [[np.full((2, 2), float(k), np.float32), np.array([k, 7])] for k in (1, 2, 3, 900)]
    weight, counter = byzflow.aggregate("trimmed_mean", rows, f=1)
    assert (weight.dtype, weight.shape, weight[0, 0]) == (np.float32, (2, 2), 2.5)
    assert counter.tolist() == [2, 7]


def test_operators_take_lists_of_arrays_too() -> None:
    """So autograd's results can be attacked, and a state can go from round to round."""
    rows = [[torch.full((2, 2), float(k)), torch.full((3,), float(-k))] for k in range(5)]
    malicious = byzflow.attack("sign_flip", rows, f=2)
    assert [[leaf.shape for leaf in update] for update in malicious] == [[(2, 2), (3,)]] * 2
    first = byzflow.parse("momentum | median", f=1).explain([*rows, *malicious])
    second = byzflow.parse("momentum | median", f=1).explain([*rows, *malicious], **first.state)
    assert isinstance(second.value, list)
    assert [leaf.shape for leaf in second.value] == [(2, 2), (3,)]


def test_flower_s_records() -> None:
    from flwr import app

    arrays = [app.ArrayRecord([np.full(3, float(k))]) for k in (1, 2, 3, 1e9)]
    result = byzflow.aggregate("median", arrays)
    assert isinstance(result, app.ArrayRecord)
    assert result.to_numpy_ndarrays()[0].tolist() == [2.5] * 3
    metrics = [app.MetricRecord({"loss": value, "hist": [value, 1.0]}) for value in (0.5, 0.6, 0.7, 1e9)]
    result = byzflow.aggregate("median", metrics)
    assert isinstance(result, app.MetricRecord)
    assert result["loss"] == pytest.approx(0.65)
    assert result["hist"] == pytest.approx([0.65, 1.0])


def test_rows_that_do_not_fit_are_named() -> None:
    with pytest.raises(RowsError, match=r"row 1.*other keys.*row 0"):
        byzflow.aggregate("median", [{"a": torch.ones(1), "n": 3}, {"a": torch.ones(1)}])
    with pytest.raises(RowsError, match="row 1, key 'n' is str"):
        byzflow.aggregate("median", [{"n": 3}, {"n": "3"}])
    with pytest.raises(RowsError, match=r"key 'w'.*integers.*floats"):
        byzflow.aggregate("median", [{"w": torch.tensor([1])}, {"w": torch.tensor([0.5])}])
    with pytest.raises(RowsError, match="several shapes"):
        byzflow.aggregate("median", [[np.arange(2)], [np.arange(3)]])


def make_keras_client_weights(n=10, malicious=2):
    """Return the true kernel, and lists as Keras's `get_weights()`. The first clients reverse the kernel."""
    random = np.random.default_rng(0)
    kernel = 0.1 * random.normal(size=(8, 8))
    clients = []
    for client in range(n):
        honest = client >= malicious
        own = (kernel + 0.03 * random.normal(size=(8, 8))) * (1 if honest else -3)
        mean, variance = 10 + honest * random.normal(0, 2, 8), 48 + honest * random.uniform(-8, 8, 8)
        clients.append([own, np.zeros(8), np.ones(8), np.zeros(8), mean, variance])
    return kernel, clients


def add_keras_names(clients):
    names = ("kernel", "bias", "gamma", "beta", "moving_mean:0", "moving_variance:0")
    return [dict(zip(names, client, strict=True)) for client in clients]


@pytest.mark.sweep(quick=7)
@pytest.mark.parametrize("aggregator", ["arc | caf", "krum", "geometric_median"])
@pytest.mark.parametrize("kind", ["keras", "tensors", "torch", "record", "decimal keys"])
def test_statistics_in_a_list_are_found_as_those_with_names(aggregator, kind):
    kernel, clients = make_keras_client_weights()
    clients[0][5] = -clients[0][5]  # the first row cannot hide that these are variances
    clients[4][5][3] = 0.0  # a dead unit
    expected = list(byzflow.aggregate(aggregator, add_keras_names(clients), f=2).values())
    convert = {
        "keras": list,
        "tensors": lambda arrays: [torch.from_numpy(array) for array in arrays],
        "torch": lambda arrays: [*arrays, np.array(7)],
        "record": ArrayRecord,
        "decimal keys": lambda arrays: {str(i): array for i, array in enumerate(arrays)},
    }[kind]
    result = byzflow.aggregate(aggregator, [convert(client) for client in clients], f=2)
    arrays = [*result.values()] if isinstance(result, Mapping) else result
    for array, expected_array in zip(arrays, expected, strict=False):
        np.testing.assert_array_equal(array if isinstance(array, np.ndarray) else array.numpy(), expected_array)
    assert np.vdot(expected[0], kernel) > 0.9 * np.linalg.norm(expected[0]) * np.linalg.norm(kernel)


def test_buffer_names_replace_the_guess():
    _, clients = make_keras_client_weights()
    updates = [[*client[:5], client[5] - 48] for client in clients]  # no longer positive
    named = byzflow.aggregate("krum", add_keras_names(updates), f=2)
    np.testing.assert_array_equal(byzflow.aggregate("krum", updates, f=2, buffer_names=[4, 5])[0], named["kernel"])
    as_weights = byzflow.aggregate("krum", clients, f=2, buffer_names=())
    assert any(all(map(np.array_equal, as_weights, client)) for client in clients)
    with pytest.raises(SpecError, match="buffer_names: 6 matches no array"):
        byzflow.aggregate("krum", clients, f=2, buffer_names=[6])
    with pytest.raises(SpecError, match="buffer_names needs"):
        byzflow.aggregate("krum", torch.ones(5, 2), f=1, buffer_names=[0])


def test_the_mean_averages_statistics_and_vectors_alone_are_weights():
    _, clients = make_keras_client_weights()
    np.testing.assert_allclose(byzflow.aggregate("mean", clients)[5], np.mean([client[5] for client in clients], 0))
    vectors = [client[2:] for client in clients]
    assert any(all(map(np.array_equal, byzflow.aggregate("krum", vectors, f=2), client)) for client in vectors)


@pytest.mark.parametrize("convert", [list, lambda client: add_keras_names([client])[0]])
def test_a_centre_has_the_form_of_a_whole_model(convert):
    _, clients = make_keras_client_weights()
    models = [convert(client) for client in clients]
    result = byzflow.aggregate("centered_clipping(tau=1e-9)", models, center=models[5])
    np.testing.assert_allclose(
        next(iter(result.values())) if isinstance(result, dict) else result[0], clients[5][0], 1e-4
    )


@pytest.mark.parametrize("nonfinite", ["reject", "raise", "keep", "vote"])
def test_a_mask_with_inf_is_a_constant(nonfinite):
    """Otherwise all honest rows are rejected, and the one without the mask decides."""
    mask = torch.tensor([0.0, -torch.inf])
    honest = [{"w": torch.tensor([value]), "mask": mask} for value in (0.9, 1.0, 1.0, 1.1)]
    rows = [{"w": torch.tensor([1e6]), "mask": torch.zeros(2)}, *honest]
    result = byzflow.aggregate("median", rows, f=1, nonfinite=nonfinite)
    assert result["w"] == 1
    assert torch.equal(result["mask"], mask)
    assert result["mask"].data_ptr() != mask.data_ptr()


def test_a_statistic_with_nan_follows_the_policy():
    rows = [{"w": torch.ones(1), "running_var": torch.tensor([value])} for value in (1.0, 2.0, torch.nan, 1e6, 1e6)]
    assert byzflow.aggregate("caf", rows, f=2, nonfinite="vote")["running_var"] == 2
    with pytest.raises(NotEnoughSenders):
        byzflow.aggregate("caf", rows, f=2)
    with pytest.raises(NonFiniteRows, match="row 2"):
        byzflow.aggregate("caf", rows, f=2, nonfinite="raise")
