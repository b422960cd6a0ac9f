"""An aggregator's state is kept by node across rounds, and survives a checkpoint."""

from pathlib import Path

import numpy as np
import pytest
from flwr.app import Array, ArrayRecord
from flwr.serverapp.strategy import FedAvg

from byzflow.aggregation.state import ByNode
from byzflow.errors import ByzflowError, FederationError
from byzflow_flower import Robust
from tests.flower.federation import CLIENTS, make_grid, make_initial_model, run_strategy, to_numpy
from tests.flower.unreliable_grids import GridWithLostReplies
from tests.operators.example_plugins import MeanWithoutLastOutlier

STATEFUL_SPECS = [
    "centered_clipping(tau=0.5)",
    "momentum | trimmed_mean",
    "clipped_clustering",
    "bucketing | median",
]


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("spec", STATEFUL_SPECS)
def test_a_resumed_run_goes_on_as_if_it_had_not_stopped(spec: str, tmp_path: Path) -> None:
    whole = Robust(FedAvg(), spec, f=1)
    expected = to_numpy(run_strategy(whole, make_grid(), rounds=4, arrays=make_initial_model()).arrays)

    first = Robust(FedAvg(), spec, f=1)
    middle = run_strategy(first, make_grid(), rounds=2, arrays=make_initial_model()).arrays
    first.save_state(tmp_path / "rule.safetensors")
    second = Robust(FedAvg(), spec, f=1)
    second.load_state(tmp_path / "rule.safetensors")
    resumed_model = to_numpy(run_strategy(second, make_grid(), rounds=2, arrays=middle).arrays)
    for name, values in expected.items():
        np.testing.assert_array_equal(resumed_model[name], values)
    assert [path.name for path in tmp_path.iterdir()] == ["rule.safetensors"]


@pytest.mark.sweep(quick=1)
@pytest.mark.parametrize("spec", STATEFUL_SPECS[:4])
def test_a_run_resumed_without_its_state_differs(spec: str) -> None:
    whole = to_numpy(
        run_strategy(Robust(FedAvg(), spec, f=1), make_grid(), rounds=3, arrays=make_initial_model()).arrays
    )
    middle = run_strategy(Robust(FedAvg(), spec, f=1), make_grid(), rounds=2, arrays=make_initial_model()).arrays
    stateless_model = to_numpy(run_strategy(Robust(FedAvg(), spec, f=1), make_grid(), rounds=1, arrays=middle).arrays)
    assert any(not np.array_equal(whole[name], stateless_model[name]) for name in whole)


def test_momentum_belongs_to_the_node_and_not_to_the_row() -> None:
    robust = Robust(FedAvg(), "momentum | median", f=1)
    nodes = sorted(make_grid().get_node_ids())
    run_strategy(robust, make_grid(), rounds=1, arrays=make_initial_model())
    before = dict(robust.state["momentum"])
    assert isinstance(robust.state["momentum"], ByNode)
    assert sorted(before) == nodes
    run_strategy(robust, GridWithLostReplies(make_grid(), {nodes[0]}), rounds=1, arrays=make_initial_model())
    after = robust.state["momentum"]
    assert sorted(after) == nodes
    assert after[nodes[0]] is before[nodes[0]]
    assert all(after[node] is not before[node] for node in nodes[1:])
    assert len(nodes) == CLIENTS


def test_the_memory_of_another_model_ends_the_run_before_its_first_round(tmp_path: Path) -> None:
    """Else every round would keep the model."""
    first = Robust(FedAvg(), "momentum | median", f=1)
    run_strategy(first, make_grid(), rounds=1, arrays=make_initial_model())
    first.save_state(tmp_path / "memory")
    second = Robust(FedAvg(), "momentum | median", f=1)
    second.load_state(tmp_path / "memory")
    other = ArrayRecord(
        {name: Array(values[..., :1].copy()) for name, values in to_numpy(make_initial_model()).items()}
    )
    with pytest.raises(FederationError, match=r"momentum.*another model"):
        run_strategy(second, make_grid(), rounds=1, arrays=other)


def test_an_invalid_or_foreign_state_file_is_refused(tmp_path: Path) -> None:
    robust = Robust(FedAvg(), "momentum | median", f=1)
    with pytest.raises(ByzflowError, match="is not a checkpoint"):
        robust.load_state(tmp_path / "nothing")
    (tmp_path / "noise").write_bytes(b"\xff" * 100)
    with pytest.raises(ByzflowError, match="is not a checkpoint"):
        robust.load_state(tmp_path / "noise")
    clipping = Robust(FedAvg(), "centered_clipping(tau=1)", f=1)
    run_strategy(clipping, make_grid(), rounds=1, arrays=make_initial_model())
    clipping.save_state(tmp_path / "center")
    with pytest.raises(ByzflowError, match="holds center, which momentum"):
        robust.load_state(tmp_path / "center")


def test_state_per_client_follows_the_node_id(tmp_path: Path) -> None:
    robust, nodes = Robust(FedAvg(), MeanWithoutLastOutlier(), f=1), sorted(make_grid().get_node_ids())
    run_strategy(robust, make_grid(), rounds=1, arrays=make_initial_model())
    (excluded,) = [node for node, out in robust.state["excluded"].items() if out]
    robust.save_state(tmp_path / "memory")
    again = Robust(FedAvg(), MeanWithoutLastOutlier(), f=1)
    again.load_state(tmp_path / "memory")
    lost = next(node for node in nodes if node != excluded)
    run_strategy(again, GridWithLostReplies(make_grid(), {lost}), rounds=1, arrays=make_initial_model())
    assert again.audit[-1].weights[excluded] == 0
    assert set(again.state["excluded"]) == set(nodes)
