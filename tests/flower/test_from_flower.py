"""The claims of docs/from_flower.md that no other test here makes."""

import numpy as np
import pytest
from flwr.serverapp.strategy import Bulyan, FedAvg, FedTrimmedAvg, Krum, MultiKrum
from flwr.serverapp.strategy.multikrum import compute_distances, select_multikrum

from byzflow.errors import FederationError
from byzflow_flower import Robust
from tests.flower.faulty_clients import reply_with_far_model
from tests.flower.federation import (
    CLIENTS,
    is_untrained,
    make_client,
    make_grid,
    make_initial_model,
    make_reply,
    make_target_model,
    measure_target_distance,
    run_strategy,
    to_numpy,
    to_record,
)
from tests.flower.krum_selection import select_with_byzflow_krum, select_with_flower_krum


def reply_with_inflated_count(message, arrays, metrics):
    return make_reply(message, arrays, metrics | {"num-examples": 10**12})


def test_trimmed_avg_of_flowers_trims_nobody_of_four() -> None:
    """beta = 0.2 of 4 is 0 after rounding down: one liar owns the mean."""
    hostile = {0: make_client(reply_with_far_model)}
    assert measure_target_distance(run_strategy(FedTrimmedAvg(), make_grid(4, hostile), 1).arrays) > 500
    assert (
        measure_target_distance(run_strategy(Robust(FedAvg(), "trimmed_mean", f=1), make_grid(4, hostile), 3).arrays)
        < 1
    )


def test_multi_krum_of_flowers_weighs_by_what_clients_claim() -> None:
    best = select_with_flower_krum({}, make_initial_model())
    hostile = {best: make_client(reply_with_inflated_count)}
    own = {name: values / 2 for name, values in make_target_model(best).items()}
    flower_result = run_strategy(
        MultiKrum(num_malicious_nodes=1, num_nodes_to_select=5), make_grid(hostile=hostile), 1
    ).arrays
    for name, values in own.items():
        np.testing.assert_allclose(to_numpy(flower_result)[name], values, atol=1e-5)  # it owns the model
    robust = Robust(FedAvg(), "multi_krum", f=1)
    run_strategy(robust, make_grid(hostile=hostile), 1)
    weights = [weight for weight in robust.audit[0].weights.values() if weight]
    assert weights == pytest.approx([1 / len(weights)] * len(weights))


@pytest.mark.slow
def test_bulyan_of_flowers_selects_once() -> None:
    """The paper's Bulyan runs Krum again and again, each time without the one that was chosen before."""
    calls = []

    def record_selection(contents, malicious, keep):
        calls.append((len(contents), keep))
        return select_multikrum(contents, malicious, keep)

    colluding = {name: (values / 2 + 0.05).astype(np.float32) for name, values in make_target_model().items()}
    hostile = dict.fromkeys(
        range(2), make_client(lambda message, arrays, metrics: make_reply(message, colluding, metrics))
    )
    flower_result = run_strategy(
        Bulyan(num_malicious_nodes=2, selection_rule=record_selection), make_grid(11, hostile), 1
    ).arrays
    assert calls == [(11, 7)]
    robust_result = run_strategy(Robust(FedAvg(), "bulyan", f=2), make_grid(11, hostile), 1).arrays
    assert (
        max(np.abs(to_numpy(robust_result)[name] - values).max() for name, values in to_numpy(flower_result).items())
        > 0.01
    )


def test_bulyan_of_flowers_keeps_the_model_for_ever_with_too_few_clients() -> None:
    assert is_untrained(run_strategy(Bulyan(num_malicious_nodes=2), make_grid(), 3))
    with pytest.raises(FederationError, match=r"7 nodes.*bulyan\(f=2\) needs 11"):
        run_strategy(Robust(FedAvg(), "bulyan", f=2), make_grid(), 3)


def test_krum_of_flowers_does_not_compare_n_with_f() -> None:
    assert run_strategy(Krum(num_malicious_nodes=4), make_grid(5), 1).arrays
    with pytest.raises(FederationError, match=r"5 nodes.*krum\(f=4\) needs 11"):
        run_strategy(Robust(FedAvg(), "krum", f=4), make_grid(5), 1)


def test_krum_of_flowers_loses_its_distances_on_weights_far_from_0() -> None:
    offset = {name: values + 3000 for name, values in make_target_model().items()}
    near = [
        to_record({k: v + make_target_model(i)[k] - make_target_model()[k] for k, v in offset.items()})
        for i in range(CLIENTS)
    ]
    flower_result = compute_distances(near)
    exact = np.stack([np.concatenate([v.astype(float).ravel() for v in to_numpy(model).values()]) for model in near])
    true = np.square(exact[:, None] - exact[None]).sum(-1)
    assert np.abs(flower_result - true).max() > 10 * true.max()
    start = to_record(
        to_numpy(make_initial_model())
        | {name: values + 3000 for name, values in to_numpy(make_initial_model()).items()}
    )
    assert select_with_byzflow_krum({}, start) == select_with_byzflow_krum({}, make_initial_model())
