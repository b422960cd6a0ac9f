"""`Robust` with an aggregator that chooses by the server's loss."""

import numpy as np
import pytest
from flwr.serverapp.strategy import FedAvg

from byzflow.errors import ByzflowError, ExtraError
from byzflow_flower import Robust
from tests.flower.federation import make_grid_from_update, to_record
from tests.operators.example_plugins import SelectorWithOwnServerLoss

START = {
    "embedding": np.array([0.5, -0.5], np.float32),
    "head": np.array([0.5, -0.5], np.float32),
    "frozen": np.zeros(2, np.float32),
    "norm.running_mean": np.ones(2, np.float32),
    "norm.running_var": np.ones(2, np.float32),
}


def make_honest_or_attack_arrays(sent, place):
    """Return a part of the model. The clients 0 and 1 go the wrong way, and also send arrays that no other sends."""
    if place < 2:
        return {"embedding": sent["embedding"] - 2, **dict.fromkeys(list(START)[1:], np.full(2, 99, np.float32))}
    return {"embedding": sent["embedding"] + 1, "norm.running_mean": sent["norm.running_mean"] + place}


def measure_head_distance_to_ten(model):
    return np.square(model["head"].numpy() - 10).sum()


def train_model(rounds=2, aggregator="loss_selection", **options):
    strategy = Robust(FedAvg(fraction_evaluate=0.0), aggregator, tied={"head": "embedding"}, **options)
    arrays = strategy.start(
        make_grid_from_update(make_honest_or_attack_arrays), to_record(START), num_rounds=rounds
    ).arrays
    return strategy, {name: array.numpy().tolist() for name, array in arrays.items()}


@pytest.mark.parametrize("options", [{}, {"f": 1}, {"buffers": "server"}])
def test_two_of_five_clients_change_no_array_and_the_function_sees_the_next_model(options):
    def record_model_and_compute_loss(model):
        models.append({name: array.numpy().tolist() for name, array in model.items()})
        return measure_head_distance_to_ten(model)

    models = []
    strategy, final = train_model(1, server_loss=record_model_and_compute_loss, **options)
    assert final["embedding"] == final["head"] == pytest.approx([1.5, 0.5])
    assert (final["frozen"], final["norm.running_var"]) == ([0, 0], [1, 1])
    assert sorted(strategy.audit[0].weights.values()) == pytest.approx([0, 0, 1 / 3, 1 / 3, 1 / 3])
    assert all(list(model) == list(START) for model in models)
    assert any(np.allclose(list(model.values()), list(final.values())) for model in models)


def test_a_resumed_run_equals_a_whole_one(tmp_path):
    def fail_in_round_two(model):
        if model["norm.running_mean"].numpy()[0] > 6:
            raise KeyboardInterrupt
        return measure_head_distance_to_ten(model)

    with pytest.raises(KeyboardInterrupt):
        train_model(server_loss=fail_in_round_two, checkpoint=tmp_path)
    resumed, final = train_model(server_loss=measure_head_distance_to_ten, checkpoint=tmp_path)
    assert [audit.server_round for audit in resumed.audit][-1] == 2
    assert final == train_model(server_loss=measure_head_distance_to_ten)[1]


def test_a_loss_that_is_never_finite_keeps_the_model_and_one_that_is_no_number_ends_the_run():
    strategy, final = train_model(1, server_loss=lambda model: np.nan)
    assert "server_loss is NaN" in strategy.audit[0].kept_model
    assert final["embedding"] == [0.5, -0.5]
    with pytest.raises(ExtraError, match="server_loss must return one number"):
        train_model(1, server_loss=lambda model: None)


@pytest.mark.parametrize(
    ("aggregator", "options", "message"),
    [
        ("loss_selection", {}, "pass server_loss="),
        ("loss_selection", {"server_loss": 3}, "server_loss must be a function"),
        ("loss_selection", {"server_loss": measure_head_distance_to_ten, "per_layer": True}, "layerwise.*loss"),
        ("median", {"server_loss": measure_head_distance_to_ten}, "remove server_loss"),
        (SelectorWithOwnServerLoss(), {"server_loss": measure_head_distance_to_ten}, "remove server_loss"),
    ],
)
def test_a_missing_or_ignored_function_is_refused(aggregator, options, message):
    with pytest.raises(ByzflowError, match=message):
        Robust(FedAvg(), aggregator, **options)


def test_a_plugins_own_extra_of_this_name_needs_no_function():
    assert not train_model(1, SelectorWithOwnServerLoss())[0].audit[0].kept_model
